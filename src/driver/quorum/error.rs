// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The errors of the quorum driver, and their errno values.

use super::options::OptionsError;
use super::superblock::MAX_MEMBERS;
use crate::errno::{Errno, ToErrno};
use crate::host::HostError;
use crate::host::graph::Child;

/// Why a member can't be removed, given up or overwritten, and what the operator can do instead.
pub(super) const MEMBER_IS_NEEDED: &str = "no other member is known to have all its data; keep its server \
    running, or bring it back, and wait for the resync; if the member was yanked, restart QEMU; if its disk \
    is lost, shut the VM down, run 'qemu-block-rs quorum choose', and replace the members that it lists as \
    missing, or add new ones";

/// An option with which a child can lose writes unnoticed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Hazard {
    /// NBD repeats the requests in flight on a new connection, and reports no error.
    #[error(
        "has a reconnect-delay, which hides a crash of its server from the quorum, and with it the loss of \
         unflushed writes; set reconnect-delay=0"
    )]
    ReconnectDelay,
    /// The format's cached tables outlive the server's cache.
    #[error(
        "has an image format above a remote server, and can lose data unnoticed when the server crashes; \
         let the server open the format, or replace the member by a raw one"
    )]
    RemoteFormat,
    /// The block layer drops flushes and FUA.
    #[error(
        "has cache.no-flush, so neither its data nor its superblock is durable; choose another cache mode"
    )]
    NoFlush,
}

impl Hazard {
    /// The first hazard of a member.
    pub(super) fn of(child: Child) -> Option<Self> {
        if child.hides_reconnects() {
            Some(Self::ReconnectDelay)
        } else if child.has_remote_format() {
            Some(Self::RemoteFormat)
        } else {
            child.ignores_flushes().then_some(Self::NoFlush)
        }
    }
}

/// An error of the quorum driver.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The options are wrong.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// A child can't be opened or attached.
    #[error("{0}")]
    Child(HostError),
    /// The children's superblocks don't allow an open; the text says why, and who can decide.
    #[error("Cannot open the quorum: {0}")]
    Assembly(String),
    /// Plain children differ in their length; the texts name two children and their lengths.
    #[error("The children of a quorum must have the same length: {0}, and {1}")]
    Lengths(String, String),
    /// The first records of a session could not be written.
    #[error(
        "Cannot write the superblocks of enough members: {0}; bring the others back, or go on without them \
         with 'qemu-block-rs quorum choose'"
    )]
    Start(Errno),
    /// An action needs another mode of the node.
    #[error(
        "'superblock=create' and 'superblock=choose' need a writable node, and 'superblock=examine' a \
         read-only one"
    )]
    WrongMode,
    /// A member has an option that can hide a loss.
    #[error("Cannot use node '{node}' as a member: it {option}")]
    Hazard {
        /// The name of the member's node.
        node: String,
        /// The option.
        option: Hazard,
    },
    /// The format has no room for another member.
    #[error("A set has at most {MAX_MEMBERS} members")]
    TooManyMembers,
    /// The VM, or the next open, couldn't continue without the member to remove.
    #[error("Cannot remove {0}: {MEMBER_IS_NEEDED}")]
    LastCurrent(String),
    /// blkverify needs exactly two children.
    #[error("Cannot add a child to a quorum in blkverify mode")]
    AddToBlkverify,
    /// A child to be added is too short for the data of the quorum.
    #[error("Cannot add node '{node}' of {bytes} bytes to a quorum of {wanted} bytes")]
    TooShort {
        /// The name of the node.
        node: String,
        /// The node's length in bytes.
        bytes: i64,
        /// The length of the quorum.
        wanted: i64,
    },
    /// The operator has announced a blank node, and adds another one. A misspelt name must not let a blank
    /// disk count as in sync.
    #[error(
        "Cannot add node '{node}', as 'new:{blank}' was named for a resync; name 'new:{node}', or 'new:' for \
         none"
    )]
    OtherNodeAnnounced {
        /// The name of the node that is being added.
        node: String,
        /// The name that was announced.
        blank: String,
    },
    /// There is no name for another child.
    #[error("the quorum has had too many children")]
    TooManyChildren,
    /// With fewer children no vote could reach the threshold.
    #[error("The number of children cannot be lower than the vote threshold {0}")]
    TooFewChildren(usize),
    /// The plain child to remove has data that the remaining children lack.
    #[error(
        "Cannot remove {child}: no other child that works has {bytes} bytes of its data; wait for the \
         resync, or, if that data is lost for good, give it up with 'qom-set /quorum/{quorum} resync \
         lost:{node}'"
    )]
    LastSource {
        /// The child's name and node.
        child: String,
        /// The name of the child's node.
        node: String,
        /// The name of the quorum's node.
        quorum: String,
        /// How much data only that child has.
        bytes: i64,
    },
    /// A speed of the resync that is too low to be kept.
    #[error("The speed of a resync must be at least {0} bytes per second, or 0 for the default")]
    SpeedTooLow(u64),
    /// Not a child of this node.
    #[error("the node to remove is not a child of this quorum")]
    NoSuchChild,
    /// A quorum has no base directory for relative file names.
    #[error("Cannot generate a base directory for quorum nodes")]
    NoDirectory,
    /// Not all children could be resized.
    #[error("cannot resize all children to {bytes} bytes: {reason}; {outcome}")]
    Resize {
        /// The new length.
        bytes: i64,
        /// Which child failed, and why.
        reason: String,
        /// The state in which the children were left.
        outcome: String,
        /// The failed child's errno.
        errno: Errno,
    },
    /// A start of COLO with a secondary that lacks writes; the text names the child.
    #[error(
        "Block replication can't start as primary: the secondary has missed writes: {0}; wait for its \
         resync, or remove that child from the quorum, copy the disk to the secondary, and add the child \
         again"
    )]
    StartWithMissedWrites(String),
    /// A start of COLO with a child that is not known to be plain; the text names the child.
    #[error(
        "Block replication can't start as primary: {0} could not be read, or has a superblock; wait until \
         that child works, or remove it"
    )]
    StartWithUnreadChild(String),
    /// A checkpoint of COLO with a secondary that lacks writes; the text names the child and the cause.
    #[error("Block replication can't make a checkpoint, as the secondary has missed writes: {0}")]
    CheckpointWithMissedWrites(String),
    /// The operator asks for a resync that is not possible.
    #[error("Cannot resync '{child}': {reason}")]
    Resync {
        /// The name that the operator has given.
        child: String,
        /// Why not.
        reason: &'static str,
    },
    /// The operator asks for a scrub that is not possible.
    #[error("Cannot set scrub to '{value}': {reason}")]
    Scrub {
        /// The value that the operator has given.
        value: String,
        /// Why not.
        reason: &'static str,
    },
    /// A plain error number.
    #[error("{0}")]
    Errno(Errno),
}

impl From<Errno> for Error {
    fn from(errno: Errno) -> Self {
        Self::Errno(errno)
    }
}

impl ToErrno for Error {
    fn errno(&self) -> Errno {
        match self {
            Self::Options(error) => error.errno(),
            Self::Child(_)
            | Self::Assembly(_)
            | Self::WrongMode
            | Self::Hazard { .. }
            | Self::TooManyMembers
            | Self::LastCurrent(_)
            | Self::AddToBlkverify
            | Self::TooShort { .. }
            | Self::OtherNodeAnnounced { .. }
            | Self::TooManyChildren
            | Self::TooFewChildren(_)
            | Self::LastSource { .. }
            | Self::SpeedTooLow(_)
            | Self::Resync { .. }
            | Self::Scrub { .. }
            | Self::NoSuchChild => Errno::EINVAL,
            Self::Lengths(..)
            | Self::StartWithMissedWrites(_)
            | Self::StartWithUnreadChild(_)
            | Self::CheckpointWithMissedWrites(_) => Errno::EIO,
            Self::NoDirectory => Errno::ENOTSUP,
            Self::Resize { errno, .. } | Self::Start(errno) | Self::Errno(errno) => *errno,
        }
    }
}
