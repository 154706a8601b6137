// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The journal of an image, which a mirror follows and the next owner of the lock replays. Source: RBD format
//! document, section 22.4.
//!
//! A change is appended before it is applied to the image. The *commit position* is the entry up to which all
//! entries were applied. This layer knows nothing of the image's data: `image/objects` records the guest's
//! changes, `image/operations` records maintenance and does the replay.
//!
//! | file | job |
//! | --- | --- |
//! | [`metadata`] | the journal's header: clients, tags and sets; creating and trimming |
//! | [`player`] | reads the entries after the commit position, in their order |
//! | [`queue`] | the entries that wait to be appended or applied; no I/O |
//! | [`recorder`] | appends them, and commits the position |
//!
//! An entry whose append or change has failed may be in the journal and not in the image. So every failure
//! *abandons* the recorder, and the next request replays the journal first. Image and mirror then agree
//! again.

mod metadata;
mod player;
mod queue;
mod recorder;

pub(super) use metadata::{JournalHeader, check_primary, create, remove_new};
pub(super) use player::Player;
pub(super) use recorder::{Journal, OpRecord};
