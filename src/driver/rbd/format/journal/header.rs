// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The header of a journal: the calls of the object class `journal`, and their replies.

use std::ffi::{CStr, CString};
use std::ops::RangeInclusive;

use super::entry::EntryId;
use crate::driver::rbd::format::calls::Call;
use crate::driver::rbd::format::encoding::{DecodeError, Decoder, Encoder, Reason};
use crate::driver::rbd::format::names::ImageId;
use crate::range::{as_len, as_u64};

/// The sizes that the objects of a journal may have, as powers of two.
pub const ORDERS: RangeInclusive<u8> = 12..=26;
/// How many clients or tags one call lists.
pub const PAGE: usize = 64;
/// Stands for a new class of tags.
const NEW_CLASS: u64 = u64::MAX;

/// How the entries are spread over objects. The entry `n` of a tag is in the object
/// `set * splay_width + n % splay_width`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    /// The size at which an object is full, as a power of two; one of [`ORDERS`].
    pub order: u8,
    /// How many objects a set has; at least 1.
    pub splay_width: u8,
    /// The pool of the objects, if it is not that of the image.
    pub pool: Option<i64>,
}

impl Layout {
    /// The size at which an object is full, in bytes.
    #[must_use]
    pub fn object_size(self) -> usize {
        1_usize.checked_shl(self.order.into()).unwrap_or(usize::MAX)
    }

    /// The splay offset of an entry's or an object's number: the object's place in its set.
    #[must_use]
    pub fn splay_offset(self, number: u64) -> usize {
        as_len(number.checked_rem(self.splay_width.into()).unwrap_or(0))
    }

    /// The set of an object.
    #[must_use]
    pub fn set_of(self, object: u64) -> u64 {
        object.checked_div(self.splay_width.into()).unwrap_or(0)
    }

    /// The number of an object.
    #[must_use]
    pub fn object(self, set: u64, splay_offset: usize) -> u64 {
        set.saturating_mul(self.splay_width.into()).saturating_add(as_u64(splay_offset))
    }
}

/// A commit position: for each splay offset the last entry that a client has applied, and its object. The
/// newest is first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Position(pub Vec<(u64, EntryId)>);

impl Position {
    /// The last entry that was applied.
    #[must_use]
    pub fn last(&self) -> Option<EntryId> {
        self.0.first().map(|(_, id)| *id)
    }

    /// Moves the position behind an entry.
    pub fn advance(&mut self, layout: Layout, object: u64, id: EntryId) {
        self.0.retain(|(other, _)| layout.splay_offset(*other) != layout.splay_offset(object));
        self.0.insert(0, (object, id));
    }
}

/// A reader of the journal: the image itself, or an `rbd-mirror`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Client {
    /// Its name; empty for the image itself.
    pub id: Vec<u8>,
    /// The class of the image's tags, if the client is the image itself.
    pub tag_class: Option<u64>,
    /// What it has applied.
    pub position: Position,
    /// False if the journal does not keep entries for it any more.
    pub is_connected: bool,
}

/// The name of the header.
#[must_use]
pub fn object(image: &ImageId) -> CString {
    CString::new(format!("journal.{}", image.as_str())).unwrap_or_default()
}

/// The name of an object with entries. `pool` is the id of the header's pool.
#[must_use]
pub fn data_object(pool: i64, image: &ImageId, number: u64) -> CString {
    CString::new(format!("journal_data.{pool}.{}.{number}", image.as_str())).unwrap_or_default()
}

fn call(method: &'static CStr, input: Encoder) -> Call {
    Call { class: c"journal", method, input: input.finish() }
}

/// The calls that create a journal for a primary image. Each needs an operation of its own.
#[must_use]
pub fn create(layout: Layout) -> [Call; 3] {
    let image = Encoder::new().versioned(2, 1, |e| e.u32(0).u64(0).bool(false)).finish();
    [
        call(
            c"create",
            Encoder::new().u8(layout.order).u8(layout.splay_width).i64(layout.pool.unwrap_or(-1)),
        ),
        tag_create(0, NEW_CLASS, None),
        call(c"client_register", Encoder::new().bytes(b"").bytes(&image)),
    ]
}

/// The calls for [`layout`], for the minimum set and the active set, and for the id of the next tag; see
/// [`number`].
#[must_use]
pub fn get_all() -> [Call; 6] {
    [
        c"get_order",
        c"get_splay_width",
        c"get_pool_id",
        c"get_minimum_set",
        c"get_active_set",
        c"get_next_tag_tid",
    ]
    .map(|method| call(method, Encoder::new()))
}

/// Decodes the first three replies to [`get_all`].
///
/// # Errors
/// If they are damaged, or no journal has such a layout.
pub fn layout([order, splay_width, pool]: [&[u8]; 3]) -> Result<Layout, DecodeError> {
    let decoder = |reply| Decoder::new("journal header", reply);
    let (order, width) = (decoder(order).u8("order")?, decoder(splay_width).u8("splay_width")?);
    if !ORDERS.contains(&order) || width == 0 {
        return Err(
            decoder(splay_width).error("layout", Reason::Value(if width == 0 { 0 } else { order.into() }))
        );
    }
    Ok(Layout { order, splay_width: width, pool: Some(decoder(pool).i64("pool_id")?).filter(|id| *id >= 0) })
}

/// Decodes a reply that is one number.
///
/// # Errors
/// If it is too short.
pub fn number(reply: &[u8]) -> Result<u64, DecodeError> {
    Decoder::new("journal header", reply).u64("number")
}

/// A [`PAGE`] of the clients behind the one named `after`; with an empty name, from the first one on.
#[must_use]
pub fn client_list(after: &[u8]) -> Call {
    call(c"client_list", Encoder::new().bytes(after).u64(as_u64(PAGE)))
}

/// Decodes the reply to [`client_list`].
///
/// # Errors
/// If it is damaged.
pub fn clients(reply: &[u8]) -> Result<Vec<Client>, DecodeError> {
    let entry = |_, d: &mut Decoder<'_>| {
        Ok((d.u64("object_number")?, EntryId { tag: d.u64("tag_tid")?, number: d.u64("entry_tid")? }))
    };
    let client = |_, d: &mut Decoder<'_>| {
        let (id, data) = (d.bytes("id")?.to_vec(), d.bytes("data")?);
        let class = |_, d: &mut Decoder<'_>| {
            if d.u32("type")? == 0 { d.u64("tag_class").map(Some) } else { Ok(None) }
        };
        let tag_class = if id.is_empty() {
            Decoder::new("client", data).versioned("ClientData", 2, class)?
        } else {
            None
        };
        let entries =
            |_, d: &mut Decoder<'_>| d.list("positions", 30, |d| d.versioned("ObjectPosition", 1, entry));
        let position = Position(d.versioned("ObjectSetPosition", 1, entries)?);
        Ok(Client { id, tag_class, position, is_connected: d.u8("state")? == 0 })
    };
    Decoder::new("client_list", reply).list("clients", 25, |d| d.versioned("Client", 1, client))
}

/// A [`PAGE`] of the image's tags behind the tag `after`; with 0, from the first one on.
#[must_use]
pub fn tag_list(after: u64, class: u64) -> Call {
    let input = Encoder::new().u64(after).u64(as_u64(PAGE)).bytes(b"");
    call(c"tag_list", input.optional(Some(class), Encoder::u64))
}

/// Decodes the reply to [`tag_list`]: the id of each tag, and whether it says that the image is primary.
///
/// # Errors
/// If it is damaged.
pub fn tags(reply: &[u8]) -> Result<Vec<(u64, bool)>, DecodeError> {
    let tag = |_, d: &mut Decoder<'_>| {
        let (id, _class, data) = (d.u64("tid")?, d.u64("tag_class")?, d.bytes("data")?);
        Ok((id, Decoder::new("TagData", data).bytes("mirror_uuid")?.is_empty()))
    };
    Decoder::new("tag_list", reply).list("tags", 26, |d| d.versioned("Tag", 1, tag))
}

/// Begins a tag of a primary image behind the entry `last`: `ESTALE` or `EEXIST` unless `id` is the next one.
#[must_use]
pub fn tag_create(id: u64, class: u64, last: Option<EntryId>) -> Call {
    let EntryId { tag, number } = last.unwrap_or(EntryId { tag: 0, number: 0 });
    let data = Encoder::new().bytes(b"").bytes(b"").bool(last.is_some()).u64(tag).u64(number).finish();
    call(c"tag_create", Encoder::new().u64(id).u64(class).bytes(&data))
}

/// Sets the commit position of the image.
#[must_use]
pub fn commit(position: &Position) -> Call {
    let entry = |e: Encoder, (object, id): &(u64, EntryId)| {
        e.versioned(1, 1, |e| e.u64(*object).u64(id.tag).u64(id.number))
    };
    let entries = |e: Encoder| position.0.iter().fold(e.count(position.0.len()), entry);
    call(c"client_commit", Encoder::new().bytes(b"").versioned(1, 1, entries))
}

/// Disconnects a client, so that the journal keeps no entries for it.
#[must_use]
pub fn disconnect(client: &[u8]) -> Call {
    call(c"client_update_state", Encoder::new().bytes(client).u8(1))
}

/// Sets the set that takes new entries.
#[must_use]
pub fn set_active_set(set: u64) -> Call {
    call(c"set_active_set", Encoder::new().u64(set))
}

/// Sets the oldest set that exists: `ESTALE` if that is a newer one already.
#[must_use]
pub fn set_minimum_set(set: u64) -> Call {
    call(c"set_minimum_set", Encoder::new().u64(set))
}
