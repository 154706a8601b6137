// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The errors of the rbd driver, and the errno of each.

use super::encryption::EncryptionError;
use super::format::FormatError;
use super::options::OptionsError;
use super::refusal::FeatureError;
use super::restart::{Changed, Restart};
use crate::errno::{Errno, ToErrno};
use crate::host::HostError;
use crate::host::spare::Shortage;

/// The client for whose sake a writer is refused.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Rival {
    /// It owns the lock, and refuses to release it.
    #[error("image '{image}' is locked by {user}, which keeps the lock for itself: {}", Errno::EROFS)]
    Keeper {
        /// The image.
        image: String,
        /// The other client.
        user: String,
    },
    /// It was there first, and the image is to have one writer.
    #[error("image '{image}' is in use by {user}, and is to have one writer")]
    Earlier {
        /// The image.
        image: String,
        /// The other client.
        user: String,
    },
    /// It writes to the image, and one of the two doesn't share it.
    #[error(
        "image '{image}' is in use by {user}, and two writers would corrupt it. To share it on purpose, give \
         all its devices share-rw=on (<shareable/> in libvirt), or run 'rbd config image set IMAGE \
         rbd_default_map_options rw'"
    )]
    Writer {
        /// The image.
        image: String,
        /// The other client.
        user: String,
    },
    /// It may have taken over from another node of this process.
    #[error(
        "image '{image}' may have another writer: another node of it in this process was fenced. Restart the \
         VM, or close all nodes of the image"
    )]
    Successor {
        /// The image.
        image: String,
    },
    /// A tool would allocate clusters in an image, such as qcow2, that the live owner of the lock writes.
    #[error(
        "image '{image}' is in use by {holder}, and can't be grown by a write: two writers would corrupt it"
    )]
    Growth {
        /// The image.
        image: String,
        /// The client that holds the lock.
        holder: String,
    },
}

/// A failure, with what its user needs to know.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A second connection has the options of the first one, but its files or monitors have changed.
    #[error("its configuration now leads to another cluster")]
    OtherCluster,
    /// The start of a backup has got no answer in time.
    #[error(
        "image '{0}' may be in use, as one of its clients or the cluster doesn't answer. Try again later"
    )]
    MayBeInUse(String),
    /// The options are wrong.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// Metadata from the cluster can't be decoded, or is invalid.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The image's features rule out the requested access or operation.
    #[error(transparent)]
    Feature(#[from] FeatureError),
    /// The secret with the key is not there.
    #[error("{0}")]
    Secret(HostError),
    /// The image can't be decrypted.
    #[error("cannot use the encryption of image '{image}': {source}")]
    Encryption {
        /// The image.
        image: String,
        /// What is wrong.
        source: EncryptionError,
    },
    /// The configuration file can't be used.
    #[error("cannot read the configuration file '{file}': {errno}{}", appended(*cause))]
    Conf {
        /// The file.
        file: String,
        /// The library's answer, or the system's.
        errno: Errno,
        /// What the errno doesn't say.
        cause: Option<&'static str>,
    },
    /// A setting that the library refuses.
    #[error("cannot set the Ceph option '{key}': {errno}")]
    Setting {
        /// The setting; never its value, which may be a key.
        key: String,
        /// The library's answer.
        errno: Errno,
    },
    /// No connection to the cluster.
    // QEMU's own tests match the message of the case that they try.
    #[error("error connecting{}: {errno}{}", as_user(user, *errno), appended(cause.as_deref()))]
    Connect {
        /// The Ceph user.
        user: String,
        /// The library's answer.
        errno: Errno,
        /// What the errno doesn't say.
        cause: Option<String>,
    },
    /// The secret with this id has a key in base64 as its content.
    #[error(
        "the secret '{0}' holds the base64 text of a key, and not the key itself. Give the secret object \
         format=base64; with libvirt, run 'virsh secret-set-value' without --plain"
    )]
    KeyIsText(String),
    /// The secret with this id has no content.
    #[error(
        "the secret '{0}' is empty, and no keyring can be read. With libvirt, run 'virsh secret-set-value'"
    )]
    KeyIsEmpty(String),
    /// The process is at a limit.
    #[error("cannot connect to Ceph: {0}")]
    Shortage(#[from] Shortage),
    /// No such pool.
    #[error("cannot open pool '{pool}': {errno}")]
    Pool {
        /// The pool.
        pool: String,
        /// The cluster's answer.
        errno: Errno,
    },
    /// No such namespace.
    #[error("cannot open namespace '{namespace}' of pool '{pool}': {errno}")]
    Namespace {
        /// The pool.
        pool: String,
        /// The namespace.
        namespace: String,
        /// The cluster's answer.
        errno: Errno,
    },
    /// The image can't be opened.
    #[error("cannot open image '{image}': {what}: {errno}")]
    Open {
        /// The image.
        image: String,
        /// What was tried.
        what: &'static str,
        /// The cluster's answer.
        errno: Errno,
    },
    /// The image was replaced since it was opened, and can't be reopened.
    #[error("cannot reopen image '{image}': {what}; close the node and open it to use what is there now")]
    Replaced {
        /// The image.
        image: String,
        /// What has happened to it.
        what: &'static str,
    },
    /// A parent of the image can't be used.
    #[error("cannot use the parent image {parent}: {reason}")]
    Parent {
        /// Its name, and where it is.
        parent: String,
        /// What is wrong.
        reason: String,
        /// The errno for `reason`.
        errno: Errno,
    },
    /// A parent is its own ancestor. [`Error::Parent`] names it.
    #[error("the chain of parents and sources of migrations leads back to it")]
    ParentLoop,
    /// A chain that is longer than this limit. [`Error::Parent`] names the first parent beyond it.
    #[error("the chain has more than {0} parents")]
    TooManyParents(usize),
    /// No such snapshot.
    #[error("image '{image}' has no snapshot '{snapshot}'")]
    NoSnapshot {
        /// The image.
        image: String,
        /// The snapshot.
        snapshot: String,
    },
    /// A snapshot is to be written.
    #[error("snapshot '{0}' can only be opened read-only: rbd snapshots are read-only")]
    SnapshotIsReadOnly(String),
    /// The image can't be created.
    #[error("cannot create image '{image}': {what}: {errno}")]
    Create {
        /// The image.
        image: String,
        /// What was tried.
        what: &'static str,
        /// The cluster's answer.
        errno: Errno,
    },
    /// A snapshot can't be made, used or removed.
    #[error("cannot {what} snapshot '{snapshot}': {errno}")]
    Snapshot {
        /// What was tried.
        what: &'static str,
        /// The snapshot.
        snapshot: String,
        /// The reason.
        errno: Errno,
    },
    /// A snapshot that this node could not decrypt.
    #[error(
        "cannot go to snapshot '{0}': the image was not encrypted then as it is now, and could not be read \
         any more"
    )]
    SnapshotEncryption(String),
    /// The size can't be changed.
    #[error("cannot change the size to {size} bytes: {errno}")]
    Resize {
        /// The size that was wanted.
        size: u64,
        /// The cluster's answer.
        errno: Errno,
    },
    /// A user has locked the image by hand.
    #[error(
        "image '{image}' is locked by {holder}: end the lock with 'rbd lock remove' when you know that \
         nobody uses the image"
    )]
    LockHeld {
        /// The image.
        image: String,
        /// The client that holds the lock.
        holder: String,
    },
    /// Another client was there first.
    #[error(transparent)]
    Rival(#[from] Rival),
    /// A rollback would replace the data under the live owner of the lock.
    #[error("image '{image}' is in use by {holder}, and can't be rolled back")]
    RollbackInUse {
        /// The image.
        image: String,
        /// The client that holds the lock.
        holder: String,
    },
    /// The owner of the lock is dead, and can't be blocklisted.
    #[error(
        "image '{image}' is still locked by {holder}, which is gone and can't be blocklisted: {errno}; the \
         capability 'profile rbd' for monitors allows that"
    )]
    Blocklist {
        /// The image.
        image: String,
        /// The client that holds the lock.
        holder: String,
        /// The monitor's answer.
        errno: Errno,
    },
    /// Another client has blocklisted this client.
    #[error(
        "rbd image '{0}': this client was blocklisted, and nothing was written since. 'rbd lock ls' shows \
         whether another client has taken over. If it was a mistake, remove the entry ('ceph osd blocklist \
         ls' and 'rm'), and continue the VM"
    )]
    Blocklisted(String),
    /// A blocklisting has ended, or the lock was broken. Another client may have written meanwhile.
    #[error(
        "rbd image '{image}': this client {cause}, so another client may have written meanwhile. To write, \
         make sure that the VM runs on no other host; then shut it down and start it again"
    )]
    Fenced {
        /// The image.
        image: String,
        /// What has happened.
        cause: &'static str,
    },
    /// The pool has no space, and the user has chosen not to wait.
    #[error(
        "rbd image '{0}': its pool is full or has reached its quota, so writes fail with ENOSPC. Make space, \
         and continue the VM; it loses nothing unless it is ended first"
    )]
    Full(String),
    /// No failure: the request starts again, if it can.
    #[error(transparent)]
    Restart(#[from] Restart),
    /// The journal is damaged, or its pool is gone.
    #[error(
        "rbd image '{image}' can't be written, as its journal can't be replayed: {what}. No entry was \
         applied. {remedy}"
    )]
    Journal {
        /// The image.
        image: String,
        /// What is damaged.
        what: String,
        /// How to get a writable image.
        remedy: &'static str,
    },
    /// A flatten would copy the parent's data without encrypting it with the clone's key.
    #[error(
        "the clone has an encryption key of its own, and the node was opened without it; run 'rbd flatten' \
         with the passphrase when the image is closed"
    )]
    FlattenWithoutKey,
    /// An errno without further context.
    #[error("{0}")]
    Errno(Errno),
}

impl ToErrno for Error {
    fn errno(&self) -> Errno {
        match self {
            Self::Options(error) => error.errno(),
            Self::Format(error) => error.errno(),
            Self::Feature(error) => error.errno(),
            Self::Restart(restart) => restart.errno(),
            Self::Shortage(shortage) => shortage.errno(),
            Self::Secret(_) => Errno::EIO,
            Self::Journal { .. } => Errno::from_code(libc::EBADMSG),
            Self::Encryption { source, .. } => source.errno(),
            Self::Conf { errno, .. }
            | Self::Setting { errno, .. }
            | Self::Connect { errno, .. }
            | Self::Pool { errno, .. }
            | Self::Namespace { errno, .. }
            | Self::Open { errno, .. }
            | Self::Parent { errno, .. }
            | Self::Create { errno, .. }
            | Self::Snapshot { errno, .. }
            | Self::Resize { errno, .. }
            | Self::Blocklist { errno, .. }
            | Self::Errno(errno) => *errno,
            Self::ParentLoop | Self::TooManyParents(_) => Errno::from_code(libc::ELOOP),
            Self::NoSnapshot { .. } => Errno::ENOENT,
            Self::Rival(_) | Self::RollbackInUse { .. } => Errno::EROFS,
            Self::LockHeld { .. } | Self::MayBeInUse(_) => Errno::EBUSY,
            Self::FlattenWithoutKey => Errno::from_code(libc::EPERM),
            Self::Replaced { .. } | Self::OtherCluster => Errno::from_code(libc::ESTALE),
            Self::Blocklisted(_) | Self::Fenced { .. } => Errno::from_code(libc::ESHUTDOWN),
            Self::Full(_) => Errno::ENOSPC,
            Self::SnapshotIsReadOnly(_) => Errno::EACCES,
            Self::SnapshotEncryption(_) | Self::KeyIsText(_) | Self::KeyIsEmpty(_) => Errno::EINVAL,
        }
    }
}

impl From<Errno> for Error {
    fn from(errno: Errno) -> Self {
        // A callback of the library has only an errno for this restart, and no OSD answers with it.
        if errno == Restart::LockLost.errno() {
            return Restart::LockLost.into();
        }
        Self::Errno(errno)
    }
}

impl From<Changed> for Error {
    fn from(changed: Changed) -> Self {
        Restart::Again(changed).into()
    }
}

impl From<HostError> for Error {
    fn from(error: HostError) -> Self {
        Self::Secret(error)
    }
}

/// Converts the errors of the format's modules to [`Error::Format`].
macro_rules! from_format {
    ($($part:ty),*) => {
        $(impl From<$part> for Error {
            fn from(error: $part) -> Self {
                Self::Format(error.into())
            }
        })*
    };
}

from_format!(
    super::format::encoding::DecodeError,
    super::format::features::ConfiguredFeatureError,
    super::format::format1::HeaderError,
    super::format::names::NameError,
    super::format::striping::LayoutError
);

impl Error {
    /// Whether this is no failure, but asks the dispatcher to start the request again.
    pub(super) fn is_restart(&self) -> bool {
        matches!(self, Self::Restart(_))
    }

    /// What to add to the message.
    #[must_use]
    pub fn hint(&self) -> Option<&str> {
        match self {
            Self::Connect { errno, .. } if errno.code() == libc::ETIMEDOUT => {
                Some("No monitor has answered. The Ceph option 'client_mount_timeout' says how long to wait.")
            }
            Self::Rival(Rival::Keeper { .. }) => {
                Some("Is a VM on the host with that address using the image?")
            }
            Self::Rival(Rival::Earlier { .. }) => {
                Some("'rbd status' lists the clients that have the image open.")
            }
            _ => None,
        }
    }
}

/// The part of a connect error that names the Ceph user. Empty for `ENOENT`: without a configuration or a key
/// the user doesn't matter yet.
fn as_user(user: &str, errno: Errno) -> String {
    if errno == Errno::ENOENT { String::new() } else { format!(" to Ceph as '{user}'") }
}

/// A cause as the end of a message.
fn appended(cause: Option<&str>) -> String {
    cause.map(|cause| format!("; {cause}")).unwrap_or_default()
}

/// Drops the result of a best-effort step, whose failure changes nothing for the caller.
pub(super) fn ignore(_: Result<(), Errno>) {}

/// `ENOSPC` instead of the `ECANCELED` of a change that [never
/// waits](crate::backend::rados::PoolHandle::never_waiting).
pub(super) fn cancelled_as_full(errno: Errno) -> Errno {
    if errno.code() == libc::ECANCELED { Errno::ENOSPC } else { errno }
}

/// Whether an error says that the pool is full or over its quota. A change of metadata has changed nothing
/// then; a change of data may have.
pub(super) fn is_full(errno: Errno) -> bool {
    [libc::ENOSPC, libc::EDQUOT].contains(&errno.code())
}

/// Whether the cluster has refused a change, so that it was surely not made.
pub(super) fn is_refusal(errno: Errno) -> bool {
    const REFUSALS: [i32; 9] = [
        libc::EEXIST,
        libc::ESTALE,
        libc::EDQUOT,
        libc::EINVAL,
        libc::ENOENT,
        libc::EPERM,
        libc::EACCES,
        libc::EROFS,
        libc::EOPNOTSUPP,
    ];
    REFUSALS.contains(&errno.code())
}

/// Whether an object does not exist, or its pool was deleted. That says nothing about the object's data.
pub(super) fn is_object_or_pool_gone(errno: Errno) -> bool {
    [Errno::ENOENT, Errno::ENODEV].contains(&errno)
}

/// `None` instead of `ENOENT` and of `ENODEV`, for a step that has nothing left to do in a deleted pool.
pub(super) fn unless_object_or_pool_gone<T>(result: Result<T, Errno>) -> Result<Option<T>, Errno> {
    result.map(Some).or_else(|errno| if is_object_or_pool_gone(errno) { Ok(None) } else { Err(errno) })
}

/// `None` instead of `ENOENT`, for a step that an earlier attempt or another client may have done.
pub(super) fn unless_gone<T>(result: Result<T, Errno>) -> Result<Option<T>, Errno> {
    match result {
        Err(errno) if errno == Errno::ENOENT => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::super::format::striping::LayoutError;
    use super::*;

    #[test]
    fn every_error_keeps_the_words_and_the_number_of_its_cause() {
        let size = LayoutError::Size(1 << 63);
        let error = Error::from(size);
        assert_eq!((error.to_string(), error.errno()), (size.to_string(), Errno::EFBIG));
        let error = Error::from(FeatureError::NonPrimary);
        assert_eq!((error.to_string(), error.errno()), (FeatureError::NonPrimary.to_string(), Errno::EROFS));
        assert_eq!(Error::from(OptionsError::Size(1)).errno(), Errno::EFBIG);
    }

    #[test]
    fn failed_connection_says_what_to_look_at() {
        let failed =
            |code| Error::Connect { user: "client.vm".into(), errno: Errno::from_code(code), cause: None };
        assert!(failed(libc::ETIMEDOUT).hint().is_some());
        assert!(failed(libc::ENOENT).hint().is_none());
        let words = |code| failed(code).to_string();
        assert_eq!(words(libc::EACCES), "error connecting to Ceph as 'client.vm': Permission denied");
        assert_eq!(words(libc::ENOENT), "error connecting: No such file or directory");
    }
}
