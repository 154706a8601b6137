// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What the operator sees of the children: their states, and messages when these change. Main loop.

use std::sync::{Mutex, MutexGuard, PoisonError};

use super::ledger::{ChildId, Health};
use super::mirror::{Member, Mirror};
use crate::host::graph::ChildReport;
use crate::host::qemu::{report_info, report_warning};
use crate::range::ByteRange;

/// What the messages so far have said.
#[derive(Debug, Default)]
pub(super) struct Report(Mutex<Said>);

#[derive(Debug, Default)]
struct Said {
    /// The children that are not in sync.
    children: Vec<ChildId>,
    /// The children that have a `reconnect-delay`.
    reconnecting: Vec<ChildId>,
    is_degraded: bool,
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

/// The state of each child for the monitor, followed by the removed children that are neither back nor replaced.
pub(super) fn status(mirror: &Mirror, resynced: impl Fn(&Member) -> Resynced) -> Vec<ChildReport> {
    let whole = mirror.bs().whole();
    let present = mirror.members().iter().map(|member| {
        let Resynced { has_work, copied_bytes } = resynced(member);
        let ledger = mirror.ledger();
        let state = match ledger.health(member.id, whole) {
            Health::InSync => "in-sync",
            Health::Stale if has_work => "resync",
            Health::Stale => "stale",
            Health::Failed(_) => "failed",
            Health::Silent => "silent",
            Health::Suspended => "suspended",
        };
        let (missing_bytes, error) = (ledger.lacking_bytes(member.id, whole), ledger.error(member.id));
        ChildReport {
            name: member.child.name(),
            node: member.child.node_name(),
            state,
            missing_bytes,
            copied_bytes,
            error,
        }
    });
    let removed = mirror.vacancies().into_iter().map(|vacancy| ChildReport {
        missing_bytes: mirror.ledger().lacking_bytes(vacancy.id, whole),
        name: vacancy.name,
        node: vacancy.node,
        state: "removed",
        copied_bytes: 0,
        error: None,
    });
    present.chain(removed).collect()
}

/// Why a warning is due for a child; `None` if the child is in sync, or only waits for a flush.
fn problem(mirror: &Mirror, member: &Member) -> Option<String> {
    let (whole, ledger) = (mirror.bs().whole(), mirror.ledger());
    match ledger.health(member.id, whole) {
        Health::InSync => None,
        Health::Stale => ledger.lacks(member.id, whole).then(|| "is stale".to_owned()),
        Health::Failed(errno) => Some(format!("has failed ({errno})")),
        Health::Silent => Some("does not answer".to_owned()),
        Health::Suspended => Some("is suspended after repeated timeouts".to_owned()),
    }
}

fn is_in_sync(mirror: &Mirror, member: &Member) -> bool {
    mirror.ledger().health(member.id, mirror.bs().whole()) == Health::InSync
}

impl Report {
    /// Whether [`Report::announce_changes`] has something to say about a child.
    pub(super) fn has_news(&self, mirror: &Mirror) -> bool {
        let said = self.lock();
        mirror.members().iter().any(|member| {
            if said.children.contains(&member.id) {
                is_in_sync(mirror, member)
            } else {
                problem(mirror, member).is_some()
            }
        })
    }

    /// Warns of each child that is no longer in sync, and tells when it is again. The node is not whole while a removed child is
    /// neither back nor replaced. While the resync `is_searching` for bad sectors, no child counts as back. Returns whether all
    /// present children are in sync.
    // DIVERGES: a quorum says when it becomes degraded and when it is whole again; the C driver only sends an event for each failed
    // request.
    pub(super) fn announce_changes(&self, mirror: &Mirror, is_searching: bool) -> bool {
        let (name, whole) = (mirror.bs().name(), mirror.bs().whole());
        let mut said = self.lock();
        for member in mirror.members() {
            if said.children.contains(&member.id) {
                if is_in_sync(mirror, member) && !is_searching {
                    said.children.retain(|child| *child != member.id);
                    report_info(&format!("quorum node '{name}': {} is in sync again", member.label()));
                }
            } else if let Some(problem) = problem(mirror, member) {
                said.children.push(member.id);
                let bytes = mirror.ledger().lacking_bytes(member.id, whole);
                report_warning(&format!(
                    "quorum node '{name}' is degraded: {} {problem}, and lacks {bytes} bytes so far",
                    member.label()
                ));
            }
        }
        let are_in_sync = mirror.members().iter().all(|member| is_in_sync(mirror, member));
        let is_degraded = !said.children.is_empty() || !mirror.vacancies().is_empty();
        if said.is_degraded && !is_degraded && are_in_sync {
            report_info(&format!("quorum node '{name}' is whole again: all children are in sync"));
            said.is_degraded = false;
        }
        said.is_degraded |= is_degraded;
        drop(said);
        self.announce_unknown(mirror, whole);
        are_in_sync
    }

    /// Warns once when ranges of the node, `whole`, have no source, and names the command that decides.
    pub(super) fn announce_unknown(&self, mirror: &Mirror, whole: ByteRange) {
        let bytes = mirror.ledger().unknown(whole).bytes_within(whole);
        if std::mem::replace(&mut self.lock().has_unknown, bytes > 0) || bytes == 0 {
            return;
        }
        let (name, safe) = (mirror.bs().name(), mirror.ledger().with_flushed_data());
        let safe = mirror.members().iter().filter(|member| safe.contains(&member.id));
        let safe: Vec<String> = safe.map(|member| member.child.node_name()).collect();
        let advice = if safe.is_empty() {
            "no child is known to have all flushed data, so save the images first".to_owned()
        } else {
            format!("all flushed data is on: {}", safe.join(", "))
        };
        report_warning(&format!(
            "quorum node '{name}': no child is known to have the newest data of {bytes} bytes; reads of them and all flushes fail until \
             you choose a child with 'qom-set /quorum/{name} resync source:CHILD'; {advice}"
        ));
    }

    /// Tells of the removal of a child that is not in sync. That of a healthy child is as quiet as with the C driver.
    pub(super) fn announce_removal(&self, mirror: &Mirror, member: &Member) {
        self.lock().children.retain(|child| *child != member.id);
        if problem(mirror, member).is_some() {
            let name = mirror.bs().name();
            report_info(&format!(
                "quorum node '{name}': {} was removed, and is stale from now on",
                member.label()
            ));
        }
    }

    /// Warns once of a child that reconnects without failing a request.
    pub(super) fn warn_of_reconnects(&self, mirror: &Mirror, member: &Member) {
        let mut said = self.lock();
        if member.child.hides_reconnects()
            && !member.child.is_replication()
            && !said.reconnecting.contains(&member.id)
        {
            said.reconnecting.push(member.id);
            report_warning(&format!(
                "quorum node '{}': {} has a reconnect-delay, which hides a crash of its server from the quorum, and with it the loss of \
                 unflushed writes; set reconnect-delay=0",
                mirror.bs().name(),
                member.label()
            ));
        }
    }

    fn lock(&self) -> MutexGuard<'_, Said> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
