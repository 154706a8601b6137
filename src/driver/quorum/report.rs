// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What the operator sees of the children: their states, and messages when these change. Main loop.

use super::error::Hazard;
use super::ledger::{ChildId, Event, Health, Ranges};
use super::metadata::{Metadata, Missing};
use super::mirror::{Mirror, Replica};
use super::roster::Flaw;
use super::superblock::Uuid;
use crate::host::Mutex;
use crate::host::graph::ChildReport;
use crate::host::qemu;
use crate::host::stats::{CHILDREN, ChildState, Gauge};
use crate::range::ByteRange;

/// What the messages so far have said.
#[derive(Debug, Default)]
pub(super) struct Report(Mutex<Said>);

#[derive(Debug, Default)]
struct Said {
    /// The children that are not in sync.
    children: Vec<ChildId>,
    /// The children that can hide a crash of their server.
    hiding: Vec<ChildId>,
    /// The members that were missing at the open.
    missing: Vec<ChildId>,
    is_degraded: bool,
    /// Whether the members are being compared after a crash.
    is_reconciling: bool,
    /// Whether a range has no source.
    has_unknown: bool,
}

/// What the resync adds to the status of a child.
#[derive(Debug, Clone, Copy)]
pub(super) struct Resynced {
    /// Whether the resync has work to do for the child.
    pub(super) has_work: bool,
    /// How many bytes all resyncs have written to the child.
    pub(super) copied_bytes: i64,
}

/// A child's role as reported to the operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shown {
    Plain,
    /// The member in whose place the child is, if any, and whether that member is current.
    Seat(Option<(Uuid, bool)>),
    Unidentified,
    Foreign,
}

fn shown(metadata: &Metadata, replica: &Replica) -> Shown {
    let mirror = metadata.mirror();
    let is_excluded = mirror.ledger().link(replica.id) == Health::Excluded;
    match mirror.role(replica.id).flaw() {
        _ if !mirror.has_superblocks() => Shown::Plain,
        Some(Flaw::Foreign(_)) => Shown::Foreign,
        None if is_excluded => Shown::Unidentified,
        _ => Shown::Seat(metadata.seat(replica.id)),
    }
}

/// The state of each child for the monitor, followed by the missing members, or the removed children that are
/// neither back nor replaced.
pub(super) fn status(metadata: &Metadata, resynced: impl Fn(&Replica) -> Resynced) -> Vec<ChildReport> {
    let (mirror, whole) = (metadata.mirror(), metadata.mirror().whole());
    let unreconciled = unreconciled_bytes(mirror);
    let present = mirror.replicas().iter().map(|replica| {
        let (Resynced { has_work, copied_bytes }, role) = (resynced(replica), shown(metadata, replica));
        let (error, ledger) = (mirror.error(replica.id), mirror.ledger());
        let state = match (role, ledger.health(replica.id, whole)) {
            (Shown::Foreign, _) => "foreign",
            (Shown::Unidentified, _) => "unidentified",
            _ if replica.is_overdue() => "silent",
            // Nothing shows that plain children were equal at the open.
            (Shown::Plain, Health::InSync) => "assumed-equal",
            (Shown::Seat(Some((_, true))), Health::InSync) if unreconciled == 0 => "in-sync",
            (_, Health::InSync) if mirror.bs().is_writable() => "resync",
            (_, Health::Stale) if has_work || unreconciled > 0 => "resync",
            (_, Health::InSync | Health::Stale) => "stale",
            (_, Health::Failed(_) | Health::Excluded) => "failed",
            (_, Health::Silent) => "silent",
            (_, Health::Suspended) => "suspended",
        };
        let is_judged = !matches!(role, Shown::Foreign | Shown::Unidentified);
        ChildReport {
            name: replica.child.name(),
            node: replica.child.node_name(),
            member: if let Shown::Seat(Some((member, _))) = role { Some(member.to_string()) } else { None },
            state,
            missing_bytes: if is_judged {
                ledger.lacking_bytes(replica.id, whole).max(unreconciled)
            } else {
                whole.bytes()
            },
            copied_bytes,
            error: error.filter(|_| is_judged),
        }
    });
    let missing = metadata.missing().into_iter().map(|Missing { id, member, name, node }| ChildReport {
        name,
        node,
        member: member.map(|member| member.to_string()),
        state: if member.is_some() { "missing" } else { "removed" },
        missing_bytes: mirror.ledger().lacking_bytes(id, whole),
        copied_bytes: 0,
        error: None,
    });
    present.chain(missing).collect()
}

/// How many bytes the resync has yet to compare after a crash. A read-only node compares only what it reads.
fn unreconciled_bytes(mirror: &Mirror) -> i64 {
    let bytes = mirror.ledger().unreconciled().bytes_within(ByteRange::ALL);
    if mirror.bs().is_writable() { bytes } else { 0 }
}

/// Shows the result of [`status`] in the node's statistics.
pub(super) fn publish(mirror: &Mirror, reports: &[ChildReport]) {
    let (present, missing) = reports.split_at_checked(mirror.replicas().len()).unwrap_or_default();
    let mut missing = missing.iter();
    for row in 0..CHILDREN {
        let own = mirror.replicas().iter().zip(present).find(|(replica, _)| replica.row == row);
        let child = own.map(|(_, report)| report).or_else(|| missing.next()).map(|report| ChildState {
            node: &report.node,
            state: report.state,
            missing_bytes: report.missing_bytes.unsigned_abs(),
        });
        mirror.stats().set_child(row, child);
    }
    let is_degraded = reports.iter().any(|report| !["in-sync", "assumed-equal"].contains(&report.state));
    mirror.stats().set(Gauge::Degraded, is_degraded.into());
    mirror.stats().set_state(if is_degraded { "degraded" } else { "healthy" });
}

/// Why a warning is due for a child; `None` if the child is in sync, or only waits for a flush or for its
/// identification.
fn problem(metadata: &Metadata, replica: &Replica) -> Option<String> {
    let (role, whole) = (shown(metadata, replica), metadata.mirror().whole());
    let (error, ledger) = (metadata.mirror().error(replica.id), metadata.mirror().ledger());
    match (role, ledger.health(replica.id, whole)) {
        (Shown::Foreign, _) => Some("is no member".to_owned()),
        _ if replica.is_overdue() => Some("does not answer".to_owned()),
        (Shown::Unidentified, _) | (_, Health::InSync) => None,
        (_, Health::Stale) => ledger.lacks(replica.id, whole).then(|| "is stale".to_owned()),
        (_, Health::Failed(_) | Health::Excluded) => error.map(|errno| format!("has failed ({errno})")),
        (_, Health::Silent) => Some("does not answer".to_owned()),
        (_, Health::Suspended) => Some("is suspended after repeated timeouts".to_owned()),
    }
}

fn is_in_sync(metadata: &Metadata, replica: &Replica) -> bool {
    let mirror = metadata.mirror();
    matches!(shown(metadata, replica), Shown::Plain | Shown::Seat(Some((_, true))))
        && !replica.is_overdue()
        && mirror.ledger().health(replica.id, mirror.whole()) == Health::InSync
}

/// Warns of each plain child that lacks data when the node is closed or handed over, as the next open won't
/// know that. If that open would take the child for current, the process will exit with status 1.
// DIVERGES: a warning names the children that are stale at a close; the C driver doesn't know of them.
// Test: `close_warns_of_a_stale_child_and_the_next_open_claims_nothing`.
pub(super) fn warn_of_stale_children(mirror: &Mirror) {
    let (name, whole) = (mirror.bs().name(), mirror.whole());
    mirror.apply(Event::HandedOver);
    // An open finds the end of a short child by itself.
    let present = mirror.replicas().iter().map(|replica| {
        (
            replica.id,
            replica.label(),
            whole.truncate(replica.child.known_length()),
            mirror.leads_to_secondary(replica),
        )
    });
    let removed = mirror
        .vacancies()
        .into_iter()
        .map(|vacancy| (vacancy.id, format!("the removed child '{}'", vacancy.node), whole, false));
    for (child, label, range, is_secondary) in present.chain(removed) {
        let advice = if is_secondary {
            "it is a secondary of COLO: unless it has failed over, copy the disk to it before it is used \
             again"
        } else {
            "it has no superblock, so THE NEXT OPEN TAKES ITS OLD DATA FOR CURRENT: copy an up-to-date child \
             over it first"
        };
        let bytes = mirror.ledger().lacking_bytes(child, range);
        if bytes > 0 {
            mirror.stats().warning(&format!(
                "quorum node '{name}': {label} lacks {bytes} bytes at the close; {advice}"
            ));
            if !is_secondary && mirror.replicas().iter().any(|replica| replica.id == child) {
                qemu::fail_exit_status();
            }
        }
    }
}

impl Report {
    /// Whether [`Report::announce_changes`] has something to say about a child.
    pub(super) fn has_news(&self, metadata: &Metadata) -> bool {
        let said = self.0.lock();
        said.is_reconciling != (unreconciled_bytes(metadata.mirror()) > 0)
            || metadata.mirror().replicas().iter().any(|replica| {
                if said.children.contains(&replica.id) {
                    is_in_sync(metadata, replica)
                } else {
                    problem(metadata, replica).is_some()
                }
            })
    }

    /// Warns of each child that is no longer in sync, and tells when it is again. The node is not whole while
    /// a removed child is neither back nor replaced. While the resync `is_searching` for bad sectors, no
    /// child counts as back.
    // DIVERGES: a quorum says when it becomes degraded and when it is whole again; the C driver only sends an
    // event for each failed request. Test: `quorum_says_when_it_is_degraded_and_when_it_is_whole_again`.
    pub(super) fn announce_changes(&self, metadata: &Metadata, is_searching: bool) {
        let (mirror, missing) = (metadata.mirror(), metadata.missing());
        let (name, whole) = (mirror.bs().name(), mirror.whole());
        let (is_back, are_back) = if mirror.has_superblocks() {
            ("is in sync again", "are in sync")
        } else {
            ("has all writes since the open again", "have all writes since the open")
        };
        let mut said = self.0.lock();
        for Missing { id, node, .. } in missing.iter().filter(|missing| missing.name.is_empty()) {
            if !said.missing.contains(id) {
                said.missing.push(*id);
                mirror.stats().warning(&format!(
                    "quorum node '{name}' is degraded: the member {node} is missing; bring it back, or give \
                     it up with 'qom-set /quorum/{name} resync lost:{node}'"
                ));
            }
        }
        for replica in mirror.replicas() {
            // A member may have been identified since its failure.
            let error = replica.take_error().filter(|_| mirror.has_superblocks() && replica.works());
            if said.children.contains(&replica.id) {
                if is_in_sync(metadata, replica) && !is_searching {
                    said.children.retain(|child| *child != replica.id);
                    mirror.stats().info(&format!("quorum node '{name}': {} {is_back}", replica.label()));
                }
            } else if let Some(problem) = problem(metadata, replica) {
                said.children.push(replica.id);
                let problem = error.map_or(problem, |errno| format!("has failed ({errno})"));
                let bytes = mirror.ledger().lacking_bytes(replica.id, whole);
                mirror.stats().warning(&format!(
                    "quorum node '{name}' is degraded: {} {problem}, and lacks {bytes} bytes so far",
                    replica.label()
                ));
            }
        }
        let bytes = unreconciled_bytes(mirror);
        if !std::mem::replace(&mut said.is_reconciling, bytes > 0) && bytes > 0 {
            mirror.stats().warning(&format!(
                "quorum node '{name}' is degraded: after a crash the members may differ in {bytes} bytes, \
                 which the resync compares"
            ));
        }
        let are_in_sync = mirror.replicas().iter().all(|replica| is_in_sync(metadata, replica));
        let is_degraded = !said.children.is_empty() || !missing.is_empty() || said.is_reconciling;
        if said.is_degraded && !is_degraded && are_in_sync {
            mirror.stats().info(&format!("quorum node '{name}' is whole again: all children {are_back}"));
            said.is_degraded = false;
        }
        said.is_degraded |= is_degraded;
        drop(said);
        self.announce_unknown(metadata);
    }

    /// Warns once when a set can't restore ranges that have no source, and says what the operator can do.
    fn announce_unknown(&self, metadata: &Metadata) {
        let mirror = metadata.mirror();
        if !mirror.has_superblocks() {
            return;
        }
        let mut unknown = {
            let ledger = mirror.ledger();
            if ledger.with_flushed_data().is_empty() {
                ledger.unknown(mirror.whole())
            } else {
                Ranges::default()
            }
        };
        if !unknown.is_empty() {
            unknown.subtract(&metadata.kept().ranges());
        }
        let (name, bytes) = (mirror.bs().name(), unknown.bytes_within(ByteRange::ALL));
        if std::mem::replace(&mut self.0.lock().has_unknown, bytes > 0) || bytes == 0 {
            return;
        }
        mirror.stats().log_events();
        mirror.stats().warning(&format!(
            "quorum node '{name}': no child is known to have the newest data of {bytes} bytes; reads of them \
             and all flushes fail until you stop the VM, and choose a member with 'qemu-block-rs quorum \
             choose'; flushed data was lost with a member"
        ));
    }

    /// Tells of the removal of a child that is not in sync. That of a healthy child is as quiet as with the C
    /// driver.
    pub(super) fn announce_removal(&self, metadata: &Metadata, replica: &Replica) {
        self.0.lock().children.retain(|child| *child != replica.id);
        if problem(metadata, replica).is_some() {
            let (mirror, name) = (metadata.mirror(), metadata.mirror().bs().name());
            mirror.stats().info(&format!(
                "quorum node '{name}': {} was removed, and is stale from now on",
                replica.label()
            ));
        }
    }

    /// Warns once of a child that can hide a crash of its server: a plain child, or a member whose node a
    /// block job or a reopen has changed.
    pub(super) fn warn_of_hidden_losses(&self, mirror: &Mirror, replica: &Replica) {
        let problem = match Hazard::of(replica.child) {
            Some(hazard) if mirror.has_superblocks() && mirror.bs().is_writable() => hazard,
            Some(hazard @ Hazard::ReconnectDelay) if !replica.child.is_replication() => hazard,
            _ => return,
        };
        let mut said = self.0.lock();
        if !said.hiding.contains(&replica.id) {
            said.hiding.push(replica.id);
            mirror.stats().warning(&format!(
                "quorum node '{}': {} {problem}",
                mirror.bs().name(),
                replica.label()
            ));
        }
    }
}
