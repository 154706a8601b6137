// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The protocol of `ceph-immutable-object-cache`. Source: RBD format document, section 14.5.

use std::ffi::CString;

use super::encoding::{DecodeError, Decoder, Encoder, Reason};

/// The bytes at the beginning of a message that tell its length.
pub const HEADER_SIZE: usize = 6;
/// The most bytes of a reply behind its header: a path, and a few numbers.
const MAX_BODY: u32 = 8192;
const VERSION: u8 = 2;

const REGISTER: u16 = 0x11;
const READ: u16 = 0x12;
const REGISTER_REPLY: u16 = 0x13;
const READ_REPLY: u16 = 0x14;
const READ_RADOS: u16 = 0x15;

/// An object of a snapshot, as the daemon knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Object {
    /// The id of the data pool.
    pub pool: i64,
    /// The namespace in that pool.
    pub namespace: CString,
    /// The id of the snapshot.
    pub snapshot: u64,
    /// The object's name.
    pub name: CString,
    /// The most bytes that the object can have.
    pub size: u64,
}

/// What the daemon answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The answer to [`register`].
    Registered,
    /// The file with the object's bytes. Empty if the daemon has found no object.
    Path(Vec<u8>),
    /// The client has to read from the cluster.
    NotCached,
}

/// The first message of a connection.
#[must_use]
pub fn register() -> Vec<u8> {
    message(REGISTER, |out| out.bytes(concat!("qemu-block-rs ", env!("CARGO_PKG_VERSION")).as_bytes()))
}

/// A connection has one request in flight at most, so the sequence number tells nothing.
fn message(kind: u16, members: impl FnOnce(Encoder) -> Encoder) -> Vec<u8> {
    Encoder::new().versioned(VERSION, 1, |out| members(out.u16(kind).u64(0))).finish()
}

impl Object {
    /// The request for the file of this object.
    #[must_use]
    pub fn request(&self) -> Vec<u8> {
        message(READ, |out| {
            let out = out.u64(0).u64(self.size).i64(self.pool).u64(self.snapshot);
            out.bytes(self.name.to_bytes()).bytes(self.namespace.to_bytes()).u64(self.size)
        })
    }

    /// Whether a path is absolute, and ends with the name that the daemon gives the file of this object.
    #[must_use]
    pub fn is_its_path(&self, path: &[u8]) -> bool {
        let ids = format!(":{}:{}:", self.pool, self.snapshot);
        let name = [b"/", self.namespace.to_bytes(), ids.as_bytes(), self.name.to_bytes()].concat();
        path.starts_with(b"/") && path.ends_with(&name)
    }
}

impl Reply {
    /// The length of a whole reply in bytes, from its first [`HEADER_SIZE`] bytes.
    ///
    /// # Errors
    /// If no reply is that long.
    pub fn size(header: &[u8]) -> Result<usize, DecodeError> {
        let mut input = Decoder::new("reply of the parent cache", header);
        input.raw("version", 2)?;
        let length = input.u32("length")?;
        let body = usize::try_from(length).ok().filter(|_| length <= MAX_BODY);
        Ok(body
            .ok_or_else(|| input.error("length", Reason::Value(length.into())))?
            .saturating_add(HEADER_SIZE))
    }

    /// Decodes a whole reply.
    ///
    /// # Errors
    /// If it is malformed, or of an unknown type.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let what = "reply of the parent cache";
        Decoder::new(what, bytes).versioned(what, VERSION, |_, input| {
            let kind = input.u16("type")?;
            input.u64("sequence number")?;
            match kind {
                REGISTER_REPLY => Ok(Self::Registered),
                READ_REPLY => Ok(Self::Path(input.text("path")?.to_vec())),
                READ_RADOS => Ok(Self::NotCached),
                other => Err(input.error("type", Reason::Value(other.into()))),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_objects_own_file_is_its_path() {
        let object = Object {
            pool: 2,
            namespace: c"ns".into(),
            snapshot: 4,
            name: c"rbd_data.a.01".into(),
            size: 4096,
        };
        assert!(object.is_its_path(b"/var/cache/17/ns:2:4:rbd_data.a.01"));
        for other in [
            "17/ns:2:4:rbd_data.a.01",
            "/17/xns:2:4:rbd_data.a.01",
            "/17/ns:2:5:rbd_data.a.01",
            "/etc/shadow",
        ] {
            assert!(!object.is_its_path(other.as_bytes()), "{other}");
        }
    }

    #[test]
    fn reply_that_is_too_long_is_refused_by_its_header() {
        assert_eq!(Reply::size(&[2, 1, 10, 0, 0, 0]), Ok(16));
        assert!(Reply::size(&[2, 1, 0, 0, 0, 1]).is_err());
    }

    #[test]
    fn reply_that_is_cut_short_is_an_error() {
        let reply = message(READ_REPLY, |out| out.bytes(b"/a"));
        assert_eq!(Reply::decode(&reply), Ok(Reply::Path(b"/a".to_vec())));
        assert!((0..reply.len()).all(|length| Reply::decode(&reply[..length]).is_err()));
    }
}
