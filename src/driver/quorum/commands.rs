// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The operator's commands: which children may be added and removed, and the values of the property `resync`.
//! Main loop.

use super::error::{Error, Hazard, MEMBER_IS_NEEDED};
use super::ledger::{ChildId, Event, Ranges};
use super::metadata::Metadata;
use super::mirror::{Mirror, Replica};
use super::roster::{Change, Flaw};
use crate::host::Mutex;
use crate::host::graph::Child;
use crate::host::qemu::{self, Bs};

/// What one command leaves for the next.
#[derive(Debug, Default)]
pub(super) struct Commands {
    /// The name of a node that the operator is going to add, and that has to be resynced completely.
    blank_node: Mutex<Option<String>>,
}

impl Commands {
    /// Checks that `node` may become a child, and returns the name for the child.
    // DIVERGES: a shorter child is not added; the C driver adds it, and QEMU aborts when a request goes
    // beyond its end. Test: `add_child_that_is_shorter_is_refused`.
    pub(super) fn check_addition(&self, mirror: &Mirror, node: Bs) -> Result<String, Error> {
        if mirror.options().blkverify {
            return Err(Error::AddToBlkverify);
        }
        // The caller holds the graph lock, so I/O on a child is impossible. Cached lengths suffice, as the
        // block layer checks requests against them.
        let (bytes, wanted) =
            (node.known_length(), mirror.whole().end().saturating_add(mirror.data_offset()));
        // A member that was unreachable during a resize grows when it is identified.
        if bytes < wanted && (!mirror.has_superblocks() || self.blank_node.lock().is_some()) {
            return Err(Error::TooShort { node: node.name(), bytes, wanted });
        }
        let other = self.blank_node.lock().clone().filter(|blank| *blank != node.name());
        if let Some(blank) = other {
            return Err(Error::OtherNodeAnnounced { node: node.name(), blank });
        }
        mirror.children().get().next_name()
    }

    /// Whether the operator has announced the child that was just added as blank.
    pub(super) fn take_is_blank(&self) -> bool {
        self.blank_node.lock().take().is_some()
    }

    /// Carries out a value of the property `resync`. `CHILD` is the name of a child, or of its node.
    ///
    /// - `CHILD`: the resync overwrites the child, except where no other working child has the data.
    /// - `new:NODE`: the node that is added next is blank. `new:` takes that back. In a set it may be a child
    ///   that doesn't work.
    /// - `lost:CHILD`: the child has nothing any more, so it can be removed; plain children continue with
    ///   older data. A removed child is no longer waited for. A member, which may also be named by its UUID,
    ///   leaves the set, unless it has the only copy of flushed data.
    pub(super) fn resync(&self, metadata: &Metadata, value: &str) -> Result<(), Error> {
        let mirror = metadata.mirror();
        if let Some(reason) = mirror.command_refusal() {
            return Err(Error::Resync { child: value.to_owned(), reason });
        }
        let result = match value.split_once(':') {
            Some(("new" | "lost", _)) if mirror.has_superblocks() && !mirror.bs().is_writable() => {
                Err("the quorum is read-only or inactive, so its superblocks can't be changed")
            }
            Some(("new", node)) => self.announce(metadata, node),
            Some(("lost", name)) if mirror.has_superblocks() => retire(metadata, name),
            Some(("lost", name)) => give_up(mirror, name),
            _ => named(mirror, value).and_then(|replica| overwrite(metadata, replica)),
        };
        result.map_err(|reason| Error::Resync { child: value.to_owned(), reason })
    }

    fn announce(&self, metadata: &Metadata, node: &str) -> Result<(), &'static str> {
        let mirror = metadata.mirror();
        let child = named(mirror, node).ok();
        if mirror.has_superblocks() && !node.is_empty() && !metadata.has_room(child.map(|replica| replica.id))
        {
            return Err("the set has its most members; give one up with 'lost:' first");
        }
        match child {
            None => *self.blank_node.lock() = (!node.is_empty()).then(|| node.to_owned()),
            Some(replica) if !mirror.has_superblocks() || replica.works() => {
                return Err("that node is a child already");
            }
            Some(replica) if mirror.role(replica.id).flaw().is_some_and(Flaw::may_be_in_use) => {
                return Err(
                    "a VM may be using that disk; if you are sure that none does, zero its first MiB",
                );
            }
            Some(replica) if metadata.is_needed(replica) => return Err(MEMBER_IS_NEEDED),
            Some(replica) => drop(mirror.note(replica.id, Change::Announced)),
        }
        Ok(())
    }
}

/// Checks that no option of a member can hide a loss of writes. A node that never writes needs no check.
pub(super) fn check_member(mirror: &Mirror, child: Child) -> Result<(), Error> {
    if !mirror.bs().is_writable() && !mirror.bs().is_inactive() {
        return Ok(());
    }
    // `qemu-img convert` opens its target with `cache.no-flush`, unless it is told otherwise.
    if qemu::is_qemu_img() {
        child.allow_flushes();
    }
    Hazard::of(child).map_or(Ok(()), |option| Err(Error::Hazard { node: child.node_name(), option }))
}

/// Checks that the node can do without `child`.
// DIVERGES: the only child that has a write is not removed; the C driver removes it, and reads give the old
// data. Test: `only_source_of_a_child_that_is_being_filled_is_not_removed`.
pub(super) fn check_removal(metadata: &Metadata, child: Child) -> Result<(), Error> {
    let mirror = metadata.mirror();
    let replica = mirror.replica(child).ok_or(Error::NoSuchChild)?;
    let (threshold, whole) = (mirror.options().threshold, mirror.whole());
    if mirror.replicas().len() <= threshold {
        return Err(Error::TooFewChildren(threshold));
    }
    if metadata.is_needed(replica) {
        return Err(Error::LastCurrent(replica.label()));
    }
    let bytes = mirror.ledger().irreplaceable(replica.id, whole).bytes_within(whole);
    if bytes > 0 {
        return Err(Error::LastSource {
            child: replica.label(),
            node: child.node_name(),
            quorum: mirror.bs().name(),
            bytes,
        });
    }
    Ok(())
}

fn retire(metadata: &Metadata, name: &str) -> Result<(), &'static str> {
    let is_named =
        |child: &&Replica| metadata.seat(child.id).is_some_and(|(member, _)| member.to_string() == name);
    let mirror = metadata.mirror();
    let attached = named(mirror, name).ok().or_else(|| mirror.replicas().iter().find(is_named));
    let missing = metadata.missing().into_iter().find(|missing| {
        missing.node == name || missing.member.is_some_and(|member| member.to_string() == name)
    });
    // A mistaken name would cost a complete resync, and until then a copy.
    let can_be_removed =
        |replica: &Replica| replica.works() && check_removal(metadata, replica.child).is_ok();
    if missing.is_none() && attached.is_some_and(can_be_removed) {
        return Err("that member works; remove it with x-blockdev-change first");
    }
    let child = missing.map(|missing| missing.id).or(attached.map(|replica| replica.id));
    let child = child.ok_or("the set has no such member")?;
    if has_only_flushed_copy(metadata, child) {
        return Err(MEMBER_IS_NEEDED);
    }
    metadata.retire(child)
}

/// Whether the other members and the kept writes can't restore the member's data. The VM couldn't continue
/// without the member, and giving it up would also make the next start fail.
fn has_only_flushed_copy(metadata: &Metadata, child: ChildId) -> bool {
    let (kept, whole) = (metadata.kept().ranges::<Ranges>(), metadata.mirror().whole());
    let ledger = metadata.mirror().ledger();
    ledger.with_flushed_data().iter().all(|other| *other == child)
        && !ledger.irreplaceable(child, whole).without(&kept).is_empty()
}

fn named<'a>(mirror: &'a Mirror, name: &str) -> Result<&'a Replica, &'static str> {
    let is_named = |replica: &&Replica| replica.child.name() == name || replica.child.node_name() == name;
    mirror.replicas().iter().find(is_named).ok_or("the quorum has no such child")
}

fn overwrite(metadata: &Metadata, replica: &Replica) -> Result<(), &'static str> {
    let (mirror, whole) = (metadata.mirror(), metadata.mirror().whole());
    if matches!(mirror.role(replica.id).flaw(), Some(Flaw::Foreign(_))) {
        return Err("it is no member; name it with 'new:' to overwrite it");
    }
    if mirror.leads_to_secondary(replica) {
        return Err("it leads to a secondary of COLO, which may have failed over");
    }
    if !mirror.ledger().unknown(whole).is_empty() {
        return Err("no child is known to have the newest data; bring the others back first");
    }
    let others = mirror.replicas().iter().filter(|other| other.id != replica.id && other.works());
    let witnesses: Vec<ChildId> = others.map(|other| other.id).collect();
    if witnesses.is_empty() {
        return Err("no other child works");
    }
    mirror.apply(Event::Distrusted {
        child: replica.id,
        ranges: &Ranges::from_iter([whole]),
        witnesses: &witnesses,
    });
    Ok(())
}

fn give_up(mirror: &Mirror, name: &str) -> Result<(), &'static str> {
    match named(mirror, name) {
        Ok(replica) => {
            mirror.note_lack(replica.id, mirror.whole());
            Ok(())
        }
        Err(_) if mirror.close_vacancy(name) => Ok(()),
        Err(reason) => Err(reason),
    }
}
