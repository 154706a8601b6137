// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Reads the entries after the commit position, in their order.
//!
//! The entries of a tag are spread over the objects of a set in turn. A client that dies may leave later
//! entries without an earlier one. None of those was applied, so a tag ends at its first missing entry; a
//! mirror skips the same ones.

use std::collections::BTreeMap;
use std::ffi::CString;

use super::metadata::{JournalHeader, Metadata};
use crate::backend::rados::{PoolHandle, ReadOp, Replies};
use crate::driver::rbd::error::{Error, unless_gone};
use crate::driver::rbd::format::FormatError;
use crate::driver::rbd::format::allowance::Allowance;
use crate::driver::rbd::format::encoding::{DecodeError, Decoder, Reason};
use crate::driver::rbd::format::journal::entry::{Entry, EntryId};
use crate::driver::rbd::format::journal::event::Event;
use crate::driver::rbd::format::journal::header::Position;
use crate::host::Request;
use crate::range::as_u64;

/// A writer stops when an object is full, but its last append may be as long as a full object, and has
/// padding.
const MAX_OBJECT_FACTOR: usize = 2;
const MAX_PADDING: usize = 1 << 20;
/// How many bytes the lanes keep in memory together, beside one longer entry. The objects of a default
/// journal fit.
const MAX_LOADED: usize = 132 << 20;
/// How many consecutive sets may have no object. A set only ends with a full object, so writers leave none.
const MAX_EMPTY_SETS: u64 = 16;

/// One pass over a journal. It keeps a piece of one object for each splay offset in memory.
pub(crate) struct Player<'a> {
    header: &'a JournalHeader,
    metadata: &'a Metadata,
    pool: PoolHandle,
    lanes: Vec<Lane>,
    /// Behind the last entry that was returned.
    position: Position,
    /// The entry that would continue the current tag.
    next: Option<EntryId>,
    /// The splay offset that was read last. Only its piece may be longer than [`Player::piece_size`].
    current: usize,
    /// How many objects were missing.
    missing: u64,
    begun: Begun,
}

/// The objects of one splay offset.
struct Lane {
    /// The set of the current object.
    set: u64,
    /// `None` until a piece of the object is loaded.
    piece: Option<Piece>,
    /// Where the next entry begins in the object, or its padding.
    at: usize,
}

/// Some bytes of an object.
struct Piece {
    /// Where they begin in the object.
    start: usize,
    /// `None` if the object is missing.
    bytes: Option<Replies>,
    /// Whether the object ends with them.
    is_last: bool,
}

/// An entry in a loaded piece.
#[derive(Clone, Copy)]
struct Found {
    id: EntryId,
    /// The length of the payload.
    length: usize,
    /// Where the entry ends in its object.
    end: usize,
}

/// The operations of the current tag that have begun and not ended. A replay keeps them in memory.
struct Begun {
    tag: u64,
    /// The length of each one's event, by its number.
    lengths: BTreeMap<u64, usize>,
    allowance: Allowance,
}

impl Piece {
    fn bytes(&self) -> &[u8] {
        self.bytes.as_ref().map_or(&[], Replies::last)
    }

    /// Where the piece ends in its object.
    fn end(&self) -> usize {
        self.start.saturating_add(self.bytes().len())
    }

    /// The next entry from the offset `at` of the object on; `None` if the piece only has padding there.
    fn entry_from(&self, at: usize) -> Result<Option<Found>, DecodeError> {
        let mut decoder = Decoder::new("entry", self.bytes());
        let entry =
            decoder.raw("entries", at.saturating_sub(self.start)).and_then(|_| Entry::decode(&mut decoder));
        let entry =
            entry.map_err(|error| DecodeError { at: error.at.saturating_add(self.start), ..error })?;
        let end = self.start.saturating_add(decoder.at());
        Ok(entry.map(|entry| Found { id: entry.id, length: entry.payload.len(), end }))
    }

    fn payload(&self, entry: Found) -> &[u8] {
        let end = entry.end.saturating_sub(self.start).saturating_sub(size_of::<u32>());
        self.bytes().get(end.saturating_sub(entry.length)..end).unwrap_or_default()
    }
}

impl Begun {
    fn new(tag: u64) -> Self {
        Self { tag, lengths: BTreeMap::new(), allowance: Allowance::new("operations without a result") }
    }

    /// Counts the event of an entry.
    fn count(&mut self, entry: Found, event: &Event<'_>) -> Result<(), FormatError> {
        if entry.id.tag != self.tag {
            *self = Self::new(entry.id.tag);
        }
        let (Event::OpStart(number, _) | Event::OpFinish(number, _)) = event else { return Ok(()) };
        if let Some(length) = self.lengths.remove(number) {
            self.allowance.give_back(1, length);
        }
        if let Event::OpStart(..) = event {
            self.lengths.insert(*number, entry.length);
            self.allowance.take(1, entry.length)?;
        }
        Ok(())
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
            Lane { set: set.max(metadata.minimum_set).min(metadata.active_set), piece: None, at: 0 }
        };
        let lanes = (0..layout.splay_width.into()).map(lane).collect();
        let next = position.last().map(following);
        let (pool, begun) = (header.data_pool(layout)?, Begun::new(0));
        Ok(Self { header, metadata, pool, lanes, position, next, current: 0, missing: 0, begun })
    }

    /// The commit position behind the last entry that was returned.
    pub(crate) fn position(&self) -> &Position {
        &self.position
    }

    /// The next event and its entry; `None` at the end of the journal.
    ///
    /// # Errors
    /// [`Error::Journal`] for a damaged entry or event; the librados error.
    pub(crate) async fn next(&mut self, rq: &Request) -> Result<Option<(EntryId, Event<'_>)>, Error> {
        let Some(found) = self.find_next(rq).await? else { return Ok(None) };
        let (layout, id) = (self.metadata.layout, found.id);
        let offset = layout.splay_offset(id.number);
        let Some(lane) = self.lanes.get_mut(offset) else { return Ok(None) };
        lane.at = found.end;
        self.position.advance(layout, layout.object(lane.set, offset), id);
        self.next = Some(following(id));
        let event = Event::decode(lane.piece.as_ref().map_or(&[], |piece| piece.payload(found)));
        let counted = event
            .map_err(FormatError::from)
            .and_then(|event| self.begun.count(found, &event).map(|()| event));
        let damaged =
            |error| self.header.damaged(format_args!("entry {} of tag {}: {error}", id.number, id.tag));
        Ok(Some((id, counted.map_err(damaged)?)))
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
        let (piece_size, before) = (self.piece_size(), std::mem::replace(&mut self.current, offset));
        if let Some(lane) = self.lanes.get_mut(before).filter(|_| before != offset) {
            lane.piece.take_if(|piece| piece.bytes().len() > piece_size);
        }
        loop {
            let Some(lane) = self.lanes.get_mut(offset) else { return Ok(None) };
            let Some(piece) = &lane.piece else {
                self.load(rq, offset, piece_size).await?;
                continue;
            };
            match piece.entry_from(lane.at) {
                Ok(Some(found)) if found.id >= least => return Ok(Some(found)),
                Ok(Some(found)) => lane.at = found.end,
                Ok(None) if !piece.is_last => *lane = Lane { set: lane.set, at: piece.end(), piece: None },
                Ok(None) if lane.set >= self.metadata.active_set => return Ok(None),
                Ok(None) => {
                    let is_missing = piece.bytes.is_none();
                    *lane = Lane { set: lane.set.saturating_add(1), piece: None, at: 0 };
                    self.missing = self.missing.saturating_add(is_missing.into());
                    if is_missing && self.missing == MAX_EMPTY_SETS {
                        self.skip_trimmed_sets(rq).await?;
                    }
                }
                Err(DecodeError { reason: Reason::Truncated { .. }, .. }) if !piece.is_last => {
                    let length = piece.end().saturating_sub(lane.at).saturating_mul(2);
                    self.load(rq, offset, length.max(piece_size)).await?;
                }
                Err(error) => {
                    let name = self.object(offset);
                    return Err(self
                        .header
                        .damaged(format_args!("object {}: {error}", name.to_string_lossy())));
                }
            }
        }
    }

    /// How many bytes of an object a lane loads at a time.
    fn piece_size(&self) -> usize {
        MAX_LOADED.checked_div(self.lanes.len()).unwrap_or(MAX_LOADED)
    }

    /// The name of the current object of a splay offset.
    fn object(&self, offset: usize) -> CString {
        let set = self.lanes.get(offset).map_or(0, |lane| lane.set);
        self.header.data_object(self.metadata.layout.object(set, offset))
    }

    /// Loads up to `length` bytes of the current object of a splay offset, from its next entry on.
    async fn load(&mut self, rq: &Request, offset: usize, length: usize) -> Result<(), Error> {
        let (name, full) = (self.object(offset), self.metadata.layout.object_size());
        let Some(lane) = self.lanes.get_mut(offset) else { return Ok(()) };
        let left = full.saturating_mul(MAX_OBJECT_FACTOR).saturating_add(MAX_PADDING).saturating_sub(lane.at);
        // A length of 0 would read the whole object.
        let length = length.min(left).max(1);
        lane.piece = None;
        // In order, as an append of this client that has timed out may still be on its way.
        let read = ReadOp::new()?.in_order().read_from(as_u64(lane.at), length);
        let bytes = unless_gone(self.pool.ask(rq, &name, read).await)?;
        let is_last = length >= left || bytes.as_ref().is_none_or(|bytes| bytes.last().len() < length);
        lane.piece = Some(Piece { start: lane.at, bytes, is_last });
        Ok(())
    }

    /// Moves all lanes behind the newest gap of [`MAX_EMPTY_SETS`] sets, which an interrupted trim leaves.
    /// The time of the pass then depends on the objects that exist, and not on the numbers in the header.
    ///
    /// # Errors
    /// [`Error::Journal`] if the gap is behind the commit position.
    async fn skip_trimmed_sets(&mut self, rq: &Request) -> Result<(), Error> {
        let Metadata { layout, active_set, ref position, .. } = *self.metadata;
        let (mut oldest, lowest) = (active_set, self.lanes.iter().map(|lane| lane.set).min().unwrap_or(0));
        for set in (lowest..active_set).rev() {
            if self
                .header
                .is_any_found(rq, layout, set..set.saturating_add(1), |name| self.pool.exists(rq, name))
                .await?
            {
                oldest = set;
            } else if oldest.saturating_sub(set) >= MAX_EMPTY_SETS {
                if position.0.first().is_none_or(|(object, _)| layout.set_of(*object) < oldest) {
                    return Err(self.header.damaged(format_args!(
                        "its active set is {active_set}, but the {MAX_EMPTY_SETS} sets before set {oldest} \
                         have no object"
                    )));
                }
                for lane in self.lanes.iter_mut().filter(|lane| lane.set < oldest) {
                    *lane = Lane { set: oldest, piece: None, at: 0 };
                }
                break;
            }
        }
        Ok(())
    }

    /// Skips all further entries, and returns the sizes of the objects in the active set, in bytes.
    ///
    /// # Errors
    /// As [`Player::next`].
    pub(crate) async fn active_sizes(&mut self, rq: &Request) -> Result<Vec<usize>, Error> {
        let mut sizes = Vec::new();
        for offset in 0..self.lanes.len() {
            self.first_from(rq, offset, EntryId { tag: u64::MAX, number: u64::MAX }).await?;
            sizes.push(self.lanes.get(offset).and_then(|lane| lane.piece.as_ref()).map_or(0, Piece::end));
        }
        Ok(sizes)
    }
}

fn following(id: EntryId) -> EntryId {
    EntryId { number: id.number.saturating_add(1), ..id }
}
