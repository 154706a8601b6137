// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What the operator sees of the children: their states, and messages when these change. Main loop.

use std::sync::atomic::Ordering;

use super::error::Error;
use super::member::Member;
use super::state::Quorum;
use crate::host::graph::ChildReport;
use crate::host::qemu::{report_info, report_warning, Bs};

/// The state of a child. A quorum is *degraded* unless all children are in sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    /// It works, and lacks nothing.
    InSync,
    /// It works, and lacks data or a flush of the data that the resync has written.
    Stale,
    /// It has failed a change or a flush, and the resync has not found it working since.
    Failed,
    /// It has an operation in flight that has timed out.
    Silent,
}

impl Quorum {
    /// The state of a child.
    pub(super) fn health(&self, bs: Bs, member: &Member) -> Health {
        if member.is_silent() {
            return Health::Silent;
        }
        if member.error().is_some() {
            return Health::Failed;
        }
        let needs_flush = member.history().needs_flush;
        if needs_flush || self.missed.lacks(member.child, bs.whole()) {
            Health::Stale
        } else {
            Health::InSync
        }
    }

    /// The state of each child, for the monitor.
    #[must_use]
    pub fn report(&self, bs: Bs) -> Vec<ChildReport> {
        let report = |(index, member): (usize, &Member)| {
            let state = match self.health(bs, member) {
                Health::InSync => "in-sync",
                Health::Stale if self.needs_resync(bs, index) => "resync",
                Health::Stale => "stale",
                Health::Failed => "failed",
                Health::Silent => "silent",
            };
            let copied_bytes = member.history().copied;
            ChildReport {
                name: member.child.name(),
                node: member.child.node_name(),
                state,
                missing_bytes: self.missed.lacking_bytes(member.child, bs.whole()),
                copied_bytes,
                error: member.error(),
            }
        };
        self.members().iter().enumerate().map(report).collect()
    }

    /// Whether [`Quorum::announce_changes`] has something to say about a child.
    pub(super) fn has_changed(&self, bs: Bs, member: &Member) -> bool {
        let is_reported = member.history().is_reported;
        is_reported != (self.health(bs, member) != Health::InSync)
    }

    /// Warns of each child that is no longer in sync, and tells when it is again. The node is not whole while a removed child is
    /// neither back nor replaced. Returns whether all present children are in sync.
    // DIVERGES: a quorum says when it becomes degraded and when it is whole again; the C driver only sends an event for each failed
    // request.
    pub(super) fn announce_changes(&self, bs: Bs) -> bool {
        let name = bs.name();
        let mut is_degraded = false;
        for member in self.members() {
            let health = self.health(bs, member);
            let was_reported = std::mem::replace(&mut member.history().is_reported, health != Health::InSync);
            is_degraded |= health != Health::InSync;
            let problem = match (health, was_reported) {
                (Health::InSync, true) => {
                    report_info(&format!("quorum node '{name}': {} is in sync again", member.label()));
                    continue;
                }
                (Health::InSync, false) | (_, true) => continue,
                (Health::Stale, false) => "is stale".to_owned(),
                (Health::Silent, false) => "does not answer".to_owned(),
                (Health::Failed, false) => {
                    format!(
                        "has failed{}",
                        member.error().map(|errno| format!(" ({errno})")).unwrap_or_default()
                    )
                }
            };
            let bytes = self.missed.lacking_bytes(member.child, bs.whole());
            report_warning(&format!(
                "quorum node '{name}' is degraded: {} {problem}, and lacks {bytes} bytes so far",
                member.label()
            ));
        }
        if self.missed.take_may_differ() {
            report_warning(&format!(
                "quorum node '{name}': all children that have the latest writes have failed to flush them, so the children may differ; \
                 if the host of one has crashed, name that child with 'qom-set /quorum/{name} resync CHILD'"
            ));
        }
        let are_in_sync = !is_degraded;
        is_degraded |= self.missed.awaits_child();
        if self.is_degraded.swap(is_degraded, Ordering::Relaxed) && !is_degraded {
            report_info(&format!("quorum node '{name}' is whole again: all children are in sync"));
        }
        are_in_sync
    }

    /// Marks all of a child as missed, so that the resync overwrites it. `name` is that of the child, or of its node. Ranges in
    /// which only that child is in sync stay as they are. Ranges that all children lack are copied once all but one were named.
    ///
    /// `new:NODE` names the node that is added next, which then never counts as in sync before its resync. `new:` takes that back.
    ///
    /// # Errors
    /// If there is no such child, or the child can't be resynced.
    pub fn request_resync(&self, bs: Bs, name: &str) -> Result<(), Error> {
        if let Some(node) = name.strip_prefix("new:") {
            if self.list().iter().any(|child| child.node_name() == node) {
                return Err(Error::Resync { child: name.to_owned(), reason: "that node is a child already" });
            }
            *self.blank_node() = (!node.is_empty()).then(|| node.to_owned());
            return Ok(());
        }
        let refused = |reason| Error::Resync { child: name.to_owned(), reason };
        let is_named =
            |(_, member): &(usize, &Member)| member.child.name() == name || member.child.node_name() == name;
        let (index, member) = self
            .members()
            .iter()
            .enumerate()
            .find(is_named)
            .ok_or_else(|| refused("the quorum has no such child"))?;
        if self.leads_to_secondary(index) {
            return Err(refused("it leads to a secondary of COLO, which may have failed over"));
        }
        let others = self.working_children_besides(index);
        if others.is_empty() {
            return Err(refused("no other child works"));
        }
        self.missed.rule_out(self.list(), member.child, bs.whole());
        self.missed.distrust(self.list(), member.child, &others, std::iter::once(bs.whole()));
        self.wake_resync();
        Ok(())
    }
}
