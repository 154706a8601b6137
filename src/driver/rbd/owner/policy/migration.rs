// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Where the node is in a live migration. No I/O.

/// Whether this process may run the VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Activity {
    /// The node has been active since its open.
    #[default]
    Opened,
    /// Another process may run the VM. With `had_lock` the node has released the lock for that process.
    Inactive { had_lock: bool },
    /// The node is active again, and has yet to get its writer.
    Activating,
    /// The node has been inactive.
    Activated,
}

/// The node's part in migrations.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Migration {
    activity: Activity,
    /// The node is a target whose guest has not run here, so the source may still continue instead.
    is_standby: bool,
    /// The first client that was activated while this node was inactive; until this node has the lock back.
    pub(super) target: Option<u64>,
}

impl Migration {
    /// A node that has never had a writer `is_target`.
    pub(super) fn inactivate(&mut self, had_lock: bool, is_target: bool) {
        self.activity = Activity::Inactive { had_lock };
        self.is_standby |= is_target;
    }

    /// Returns whether the node had the lock; `None` if it is active already.
    pub(super) fn activate(&mut self) -> Option<bool> {
        let Activity::Inactive { had_lock } = self.activity else { return None };
        self.activity = Activity::Activating;
        Some(had_lock)
    }

    /// Records that the node has got its writer.
    pub(super) fn complete(&mut self) {
        if self.is_activating() {
            self.activity = Activity::Activated;
        }
    }

    /// Records that the guest runs, or has written.
    pub(super) fn run(&mut self) {
        self.is_standby &= self.is_inactive();
    }

    /// Records that the node of another client is being activated.
    pub(super) fn hear_activation(&mut self, client: u64) {
        if self.activity == (Activity::Inactive { had_lock: true }) {
            self.target.get_or_insert(client);
        }
    }

    pub(super) fn is_inactive(self) -> bool {
        matches!(self.activity, Activity::Inactive { .. })
    }

    pub(super) fn is_activating(self) -> bool {
        self.activity == Activity::Activating
    }

    pub(super) fn has_been_inactive(self) -> bool {
        self.activity != Activity::Opened
    }

    pub(super) fn is_standby(self) -> bool {
        self.is_standby
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_stands_by_until_its_guest_runs_on_the_active_node() {
        let mut target = Migration::default();
        target.inactivate(false, true);
        target.run();
        assert_eq!(target.activate(), Some(false));
        target.complete();
        assert!(target.is_standby() && !target.is_activating() && target.has_been_inactive());
        target.run();
        assert!(!target.is_standby());
    }

    #[test]
    fn source_knows_only_the_first_activation_after_its_release() {
        let mut source = Migration::default();
        source.hear_activation(1);
        source.inactivate(true, false);
        source.hear_activation(2);
        source.hear_activation(3);
        assert_eq!((source.activate(), source.activate(), source.target), (Some(true), None, Some(2)));
        assert!(!source.is_standby());
    }
}
