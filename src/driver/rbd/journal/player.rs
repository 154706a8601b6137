// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Reads the entries behind the commit position, in their order.
//!
//! The entries of a tag are spread over the objects of a set in turn. A client that dies may leave later entries without an earlier one. None
//! of those was applied, so a tag ends at its first missing entry; a mirror skips the same ones.

use super::metadata::{JournalHeader, Metadata};
use crate::backend::rados::{PoolHandle, ReadOp, Replies};
use crate::driver::rbd::error::{unless_gone, Error};
use crate::driver::rbd::format::encoding::Decoder;
use crate::driver::rbd::format::journal::entry::{Entry, EntryId};
use crate::driver::rbd::format::journal::event::Event;
use crate::driver::rbd::format::journal::header::Position;
use crate::host::Request;

/// A writer stops when an object is full, but its last append may be as long as a full object, and has padding.
const MAX_OBJECT_FACTOR: usize = 2;
const MAX_PADDING: usize = 1 << 20;

/// One pass over a journal. It keeps one object of each splay offset in memory.
pub(crate) struct Player<'a> {
    header: &'a JournalHeader,
    metadata: &'a Metadata,
    pool: PoolHandle,
    lanes: Vec<Lane>,
    /// Behind the last entry that was returned.
    position: Position,
    /// The entry that would continue the current tag.
    next: Option<EntryId>,
}

/// The objects of one splay offset.
struct Lane {
    /// The set of the object that is loaded, or is loaded first.
    set: u64,
    /// `None` until the object is loaded; the inner `None` is a missing object.
    object: Option<Option<Replies>>,
    /// Where the next entry begins in the object, or its padding.
    at: usize,
}

/// An entry in a loaded object.
#[derive(Clone, Copy)]
struct Found {
    id: EntryId,
    /// The length of the payload.
    length: usize,
    /// Where the entry ends in its object.
    end: usize,
}

impl Lane {
    fn bytes(&self) -> &[u8] {
        self.object.iter().flatten().next().map_or(&[], Replies::last)
    }
}

impl<'a> Player<'a> {
    /// A player at the commit position. Blocks on a monitor if the journal's pool isn't known.
    ///
    /// # Errors
    /// As [`JournalHeader::data_pool`].
    pub(crate) fn new(header: &'a JournalHeader, metadata: &'a Metadata) -> Result<Self, Error> {
        let (layout, position) = (metadata.layout, metadata.position.clone());
        let lane = |offset| {
            let last = position.0.iter().find(|(object, _)| layout.splay_offset(*object) == offset);
            let set = last.map_or(0, |(object, _)| layout.set_of(*object));
            Lane { set: set.max(metadata.minimum_set).min(metadata.active_set), object: None, at: 0 }
        };
        let lanes = (0..layout.splay_width.into()).map(lane).collect();
        let next = position.last().map(following);
        Ok(Self { header, metadata, pool: header.data_pool(layout)?, lanes, position, next })
    }

    /// The commit position behind the last entry that was returned.
    pub(crate) fn position(&self) -> &Position {
        &self.position
    }

    /// The next event and its tag; `None` at the end of the journal.
    ///
    /// # Errors
    /// [`Error::Journal`] for a damaged entry or event; the cluster's.
    pub(crate) async fn next(&mut self, rq: &Request) -> Result<Option<(u64, Event<'_>)>, Error> {
        let Some(found) = self.find_next(rq).await? else { return Ok(None) };
        let (layout, id) = (self.metadata.layout, found.id);
        let offset = layout.splay_offset(id.number);
        let Some(lane) = self.lanes.get_mut(offset) else { return Ok(None) };
        lane.at = found.end;
        self.position.advance(layout, layout.object(lane.set, offset), id);
        self.next = Some(following(id));
        let end = found.end.saturating_sub(size_of::<u32>());
        let event =
            Event::decode(lane.bytes().get(end.saturating_sub(found.length)..end).unwrap_or_default());
        let damaged =
            |error| self.header.damaged(format_args!("entry {} of tag {}: {error}", id.number, id.tag));
        Ok(Some((id.tag, event.map_err(damaged)?)))
    }

    async fn find_next(&mut self, rq: &Request) -> Result<Option<Found>, Error> {
        if let Some(next) = self.next {
            match self.first_from(rq, self.metadata.layout.splay_offset(next.number), next).await? {
                Some(found) if found.id == next => return Ok(Some(found)),
                // Appends to one object are in order, so no crash leaves such a gap.
                Some(found) if found.id.tag == next.tag => {
                    return Err(self
                        .header
                        .damaged(format_args!("entry {} of tag {} is missing", next.number, next.tag)));
                }
                _ => {}
            }
        }
        let mut tag = self.next.map_or(0, |next| next.tag.saturating_add(1));
        loop {
            match self.first_from(rq, 0, EntryId { tag, number: 0 }).await? {
                Some(found) if found.id.number > 0 && found.id.tag < u64::MAX => {
                    tag = found.id.tag.saturating_add(1)
                }
                found => return Ok(found.filter(|found| found.id.number == 0)),
            }
        }
    }

    /// The first entry of a splay offset that is not older than `least`. Skips the older ones for good.
    async fn first_from(
        &mut self,
        rq: &Request,
        offset: usize,
        least: EntryId,
    ) -> Result<Option<Found>, Error> {
        let (layout, active_set) = (self.metadata.layout, self.metadata.active_set);
        let Some(lane) = self.lanes.get_mut(offset) else { return Ok(None) };
        loop {
            let name = || self.header.data_object(layout.object(lane.set, offset));
            if lane.object.is_none() {
                let limit =
                    layout.object_size().saturating_mul(MAX_OBJECT_FACTOR).saturating_add(MAX_PADDING);
                // In order, as an append of this client that has timed out may still be on its way.
                let read = self.pool.ask(rq, &name(), ReadOp::new()?.in_order().read(limit)).await;
                lane.object = Some(unless_gone(read)?);
                continue;
            }
            let mut decoder = Decoder::new("entry", lane.bytes());
            let entry = decoder.raw("entries", lane.at).and_then(|_| Entry::decode(&mut decoder));
            let entry = entry.map_err(|error| {
                self.header.damaged(format_args!("object {}: {error}", name().to_string_lossy()))
            })?;
            match entry.map(|entry| Found { id: entry.id, length: entry.payload.len(), end: decoder.at() }) {
                Some(found) if found.id >= least => return Ok(Some(found)),
                Some(found) => lane.at = found.end,
                None if lane.set >= active_set => return Ok(None),
                None => *lane = Lane { set: lane.set.saturating_add(1), object: None, at: 0 },
            }
        }
    }

    /// Skips all further entries, and returns the sizes of the objects in the active set, in bytes.
    ///
    /// # Errors
    /// As [`Player::next`].
    pub(crate) async fn active_sizes(&mut self, rq: &Request) -> Result<Vec<usize>, Error> {
        for offset in 0..self.lanes.len() {
            self.first_from(rq, offset, EntryId { tag: u64::MAX, number: u64::MAX }).await?;
        }
        Ok(self.lanes.iter().map(|lane| lane.bytes().len()).collect())
    }
}

fn following(id: EntryId) -> EntryId {
    EntryId { number: id.number.saturating_add(1), ..id }
}
