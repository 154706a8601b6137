// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Why this client takes the exclusive lock, and what it does about another holder. No I/O.
//!
//! Each request has its own motive, so one command may have several. `qemu-img snapshot` first reads the
//! image to probe its format: with a journal, it has the lock before its rollback.

/// Why this client wants the lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Motive {
    /// The node has a writer, has become active again, or is asked for block status. The lock protects the
    /// image from a rollback, lets reads use the read-ahead and the object map, and makes the next owner
    /// blocklist this client.
    // DIVERGES: block status breaks no lock. librbd blocklists a VM that is only frozen, for a reader.
    // Test: `rbd_status_leaves_the_lock_to_an_owner_without_a_watch`.
    Use,
    /// A rollback, which would destroy the disk of a live owner.
    Rollback,
    /// A tool's first write, if it is past the end. Only a format such as qcow2 writes there, and its tables
    /// allow one user: the owner has cached them, also as a backing node.
    Growth,
    /// A write, a discard, or an operation that no other client runs for this one.
    Write,
    /// The replay of a journal, which precedes each read and write.
    Replay,
    /// The map option `exclusive`: the node has a writer. No request waits.
    Claim,
}

/// Who has a lock that is not free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holder {
    /// A user, with `rbd lock add`.
    User,
    /// A client that answers.
    Live,
    /// A client that has a watch and doesn't answer: it is frozen, or was killed in the last 30 s.
    Silent,
    /// A client without a watch, although the pool has space for one.
    Dead,
}

/// What this client does about a [`Holder`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// Continue without the lock.
    Skip,
    /// Fail the request.
    Fail,
    /// Look again later.
    Wait,
    /// Ask the holder to release the lock, and wait.
    Request,
    /// Blocklist the holder, and break its lock.
    Break,
}

impl Motive {
    /// The table of acquisitions. Each motive takes a free lock.
    pub(crate) fn step(self, holder: Holder) -> Step {
        use Step::{Break, Fail, Request, Skip, Wait};
        let [user, live, silent, dead] = match self {
            Self::Use => [Skip, Skip, Skip, Skip],
            Self::Rollback => [Fail, Fail, Fail, Break],
            Self::Growth => [Wait, Fail, Wait, Break],
            Self::Write | Self::Replay => [Wait, Request, Request, Break],
            Self::Claim => [Fail, Request, Request, Break],
        };
        match holder {
            Holder::User => user,
            Holder::Live => live,
            Holder::Silent => silent,
            Holder::Dead => dead,
        }
    }

    /// Whether the motive waits while a full pool hides who is alive. Otherwise the attempt fails.
    pub(crate) fn waits_for_space(self, aborts_on_full: bool) -> bool {
        // No request waits for a claim.
        self == Self::Claim
            || !aborts_on_full && matches!(self.step(Holder::Silent), Step::Wait | Step::Request)
    }

    /// Whether the client can do without the lock.
    pub(crate) fn is_optional(self) -> bool {
        self.step(Holder::Live) == Step::Skip
    }

    /// Whether the motive acquires the lock before a replay: it is the replay's own, or must not request the
    /// lock from a live owner, as the replay would.
    pub(crate) fn precedes_replay(self) -> bool {
        self == Self::Replay || self.step(Holder::Live) == Step::Fail
    }
}

/// Why this client gives the lock up. It writes its cache back first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Release {
    /// Another client has requested the lock, or this client can't replay the journal.
    Requested,
    /// The cluster may list this client as the owner, although the client doesn't use the lock.
    Stale,
    /// The node is inactivated or closed, or the process exits.
    Leaving,
}
