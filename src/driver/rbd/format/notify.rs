// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The notifications that the clients of an image send each other through its header, and their responses.
//!
//! Source: RBD format document, section 11. A watcher must acknowledge every notification, even one that it
//! can't decode.

use super::encoding::{DecodeError, Decoder, Encoder};
use super::features::Features;
use super::operation::{Operation, Quiesce, SnapshotName};
use super::records::SnapshotKind;
use super::roll_call::Card;

/// The version of the messages that this client sends. Received messages may have any version.
const VERSION: u8 = 7;
/// The operation of [`Message::RollCall`]: "QBR" and a 1, far from Ceph's numbers.
const ROLL_CALL: u32 = 0x5142_5201;

/// Flags of a request to create a snapshot.
const SKIP_QUIESCE: u64 = 2;
const IGNORE_QUIESCE_ERROR: u64 = 4;

/// A client: its connection and its watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ClientId {
    /// The instance id of the client's connection.
    pub instance: u64,
    /// The handle of its watch.
    pub handle: u64,
}

/// The id of an asynchronous request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RequestId {
    /// The client that has sent the request.
    pub client: ClientId,
    /// A sequence number that the client assigns.
    pub number: u64,
}

/// A notification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// The given client has acquired the exclusive lock.
    AcquiredLock(ClientId),
    /// The given client has released the exclusive lock.
    ReleasedLock(ClientId),
    /// The given client requests the exclusive lock; only the owner responds.
    RequestLock(ClientId),
    /// The header has changed and is to be read again.
    HeaderUpdate,
    /// The progress of an asynchronous request.
    AsyncProgress {
        /// The request.
        request: RequestId,
        /// The amount of work done.
        done: u64,
        /// The total amount of work.
        total: u64,
    },
    /// A request has ended.
    AsyncComplete {
        /// The request.
        request: RequestId,
        /// 0, or a negative errno.
        result: i32,
    },
    /// A snapshot is about to be created: clients are to pause their writes.
    Quiesce(RequestId),
    /// The snapshot is over: clients may resume their writes.
    Unquiesce(RequestId),
    /// Who has the image open, and has a writer? Only this driver knows the message. Other clients
    /// acknowledge it, and do nothing.
    RollCall(Card),
}

/// What a watcher has received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notification {
    /// A message to all watchers.
    Message(Message),
    /// A request that the owner of the lock runs an operation.
    Request(RequestId, Operation),
    /// A request that this driver does not know, or one of a client that is too old to send an id.
    Unsupported,
    /// A request whose arguments are damaged.
    Malformed,
}

/// Reads a client id.
fn decode_client(decoder: &mut Decoder<'_>) -> Result<ClientId, DecodeError> {
    Ok(ClientId { instance: decoder.u64("client id")?, handle: decoder.u64("client handle")? })
}

/// Reads a request id.
fn decode_request(decoder: &mut Decoder<'_>) -> Result<RequestId, DecodeError> {
    Ok(RequestId { client: decode_client(decoder)?, number: decoder.u64("request id")? })
}

/// Writes a client id.
fn encode_client(encoder: Encoder, client: ClientId) -> Encoder {
    encoder.u64(client.instance).u64(client.handle)
}

/// Writes a request id.
fn encode_request(encoder: Encoder, request: RequestId) -> Encoder {
    encode_client(encoder, request.client).u64(request.number)
}

impl Notification {
    /// Decodes a notification; an empty one is a [`Message::HeaderUpdate`].
    ///
    /// # Errors
    /// If the notification is damaged, and is no request.
    pub fn decode(payload: &[u8]) -> Result<Self, DecodeError> {
        if payload.is_empty() {
            return Ok(Self::Message(Message::HeaderUpdate));
        }
        // All versions begin in the same way, whichever version they require of their readers.
        Decoder::new("notification", payload).versioned("notification", u8::MAX, |version, d| {
            Ok(Self::Message(match d.u32("operation")? {
                0 => Message::AcquiredLock(decode_client(d)?),
                1 => Message::ReleasedLock(decode_client(d)?),
                2 => Message::RequestLock(decode_client(d)?),
                3 => Message::HeaderUpdate,
                4 => Message::AsyncProgress {
                    request: decode_request(d)?,
                    done: d.u64("offset")?,
                    total: d.u64("total")?,
                },
                5 => Message::AsyncComplete { request: decode_request(d)?, result: d.i32("result")? },
                18 => Message::Quiesce(decode_request(d)?),
                19 => Message::Unquiesce(decode_request(d)?),
                ROLL_CALL => Message::RollCall(Card::decode(d)?),
                number => return Ok(Self::decode_operation(number, version, d).unwrap_or(Self::Malformed)),
            }))
        })
    }

    fn decode_operation(number: u32, version: u8, d: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let snapshot = |d: &mut Decoder<'_>| {
            let name = d.text("snap_name")?.to_vec();
            Ok::<_, DecodeError>(SnapshotName { name, kind: SnapshotKind::decode(d)? })
        };
        let (operation, id) = match number {
            6 => (Operation::Flatten, decode_request(d)?),
            7 => {
                let (size, id) = (d.u64("size")?, decode_request(d)?);
                // Older senders could not forbid a shrink.
                (Operation::Resize { size, allow_shrink: version < 4 || d.bool("allow_shrink")? }, id)
            }
            10 => (Operation::RebuildObjectMap, decode_request(d)?),
            16 => (Operation::Migrate, decode_request(d)?),
            17 => {
                let id = decode_request(d)?;
                (Operation::Sparsify(d.u64("sparse_size")?), id)
            }
            _ if version < VERSION => return Ok(Self::Unsupported),
            8 => {
                let (name, id) = (snapshot(d)?, decode_request(d)?);
                let quiesce = match d.u64("flags")? {
                    flags if flags & SKIP_QUIESCE != 0 => Quiesce::Skip,
                    flags if flags & IGNORE_QUIESCE_ERROR != 0 => Quiesce::IgnoreError,
                    _ => Quiesce::Required,
                };
                (Operation::SnapCreate(name, quiesce), id)
            }
            9 => (Operation::SnapRemove(snapshot(d)?), decode_request(d)?),
            11 => {
                let (id, name) = (d.u64("snap_id")?, snapshot(d)?.name);
                (Operation::SnapRename { id, name, old: Vec::new() }, decode_request(d)?)
            }
            12 => (Operation::SnapProtect(snapshot(d)?), decode_request(d)?),
            13 => (Operation::SnapUnprotect(snapshot(d)?), decode_request(d)?),
            14 => (Operation::Rename(d.text("image_name")?.to_vec()), decode_request(d)?),
            15 => {
                let features = Features::from_bits(d.u64("features")?);
                (Operation::UpdateFeatures { features, enable: d.bool("enabled")? }, decode_request(d)?)
            }
            20 => {
                let key = d.bytes("key")?.to_vec();
                let value = d.optional("value", |d| d.bytes("value").map(<[u8]>::to_vec))?;
                (Operation::Metadata { key, value }, decode_request(d)?)
            }
            _ => return Ok(Self::Unsupported),
        };
        Ok(Self::Request(id, operation))
    }
}

impl Message {
    /// Encodes the message.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let members = |e: Encoder| match *self {
            Self::AcquiredLock(client) => encode_client(e.u32(0), client),
            Self::ReleasedLock(client) => encode_client(e.u32(1), client),
            // The flag `force` is never set.
            Self::RequestLock(client) => encode_client(e.u32(2), client).bool(false),
            Self::HeaderUpdate => e.u32(3),
            Self::AsyncProgress { request, done, total } => {
                encode_request(e.u32(4), request).u64(done).u64(total)
            }
            Self::AsyncComplete { request, result } => encode_request(e.u32(5), request).i32(result),
            Self::Quiesce(request) => encode_request(e.u32(18), request),
            Self::Unquiesce(request) => encode_request(e.u32(19), request),
            Self::RollCall(ref card) => card.encode(e.u32(ROLL_CALL)),
        };
        Encoder::new().versioned(VERSION, 1, members).finish()
    }
}

/// Encodes the request that the owner of the lock runs an operation. `None` for an operation that this client
/// never forwards.
#[must_use]
pub fn encode_operation(request: RequestId, operation: &Operation) -> Option<Vec<u8>> {
    let snapshot = |number, SnapshotName { kind, name }: &SnapshotName| {
        encode_request(kind.encode(Encoder::new().u32(number).bytes(name)), request)
    };
    let members = match operation {
        Operation::Resize { size, allow_shrink } => {
            encode_request(Encoder::new().u32(7).u64(*size), request).bool(*allow_shrink)
        }
        Operation::SnapCreate(name, Quiesce::Required) => snapshot(8, name).u64(0),
        Operation::SnapRemove(name) => snapshot(9, name),
        _ => return None,
    };
    Some(Encoder::new().versioned(VERSION, 1, |e| e.raw(&members.finish())).finish())
}

/// Encodes the payload of an acknowledgement; `result` is 0 or a negative errno.
#[must_use]
pub fn encode_response(result: i32) -> Vec<u8> {
    Encoder::new().versioned(1, 1, |e| e.i32(result)).finish()
}

/// Decodes the payload of an acknowledgement: 0 or a negative errno, or `None` if the payload is empty.
///
/// # Errors
/// If it is damaged.
pub fn decode_response(payload: &[u8]) -> Result<Option<i32>, DecodeError> {
    if payload.is_empty() {
        return Ok(None);
    }
    Decoder::new("response", payload).versioned("response", 1, |_, d| d.i32("result").map(Some))
}

/// The reply that the sender of a notification gets, even if some watchers have timed out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply<'a> {
    /// The watchers that have acknowledged, each with its payload.
    pub acks: Vec<(ClientId, &'a [u8])>,
    /// The watchers that have timed out.
    pub timeouts: Vec<ClientId>,
}

impl<'a> Reply<'a> {
    /// Decodes a reply; an empty reply means that there was no watcher.
    ///
    /// # Errors
    /// If it is damaged.
    pub fn decode(reply: &'a [u8]) -> Result<Self, DecodeError> {
        if reply.is_empty() {
            return Ok(Self { acks: Vec::new(), timeouts: Vec::new() });
        }
        let mut decoder = Decoder::new("notify reply", reply);
        let acks = decoder.list("acks", 20, |d| Ok((decode_client(d)?, d.bytes("payload")?)))?;
        let timeouts = decoder.list("timeouts", 16, decode_client)?;
        Ok(Self { acks, timeouts })
    }

    /// Whether `client` was watching, whether it has acknowledged or timed out.
    #[must_use]
    pub fn was_watching(&self, client: ClientId) -> bool {
        self.acks.iter().any(|(who, _)| *who == client) || self.timeouts.contains(&client)
    }

    /// The response of the lock's owner: the only payload that isn't empty. `None` if there is no such
    /// payload, or more than one.
    #[must_use]
    pub fn owner_answer(&self) -> Option<&'a [u8]> {
        let mut answers = self.acks.iter().map(|(_, payload)| *payload).filter(|payload| !payload.is_empty());
        answers.next().filter(|_| answers.next().is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::super::hex::hex;
    use super::*;
    use proptest::prelude::*;

    fn client(instance: u64, handle: u64) -> ClientId {
        ClientId { instance, handle }
    }

    fn request(instance: u64, handle: u64) -> RequestId {
        RequestId { client: client(instance, handle), number: 1 }
    }

    #[test]
    fn forwarded_operation_is_decoded_as_it_was_encoded() {
        let request = RequestId { client: ClientId { instance: 1, handle: 2 }, number: 3 };
        for operation in [
            Operation::Resize { size: 4096, allow_shrink: true },
            Operation::SnapCreate(SnapshotName::user(b"s"), Quiesce::Required),
            Operation::SnapRemove(SnapshotName::user(b"s")),
        ] {
            let encoded = encode_operation(request, &operation).unwrap();
            assert_eq!(Notification::decode(&encoded).unwrap(), Notification::Request(request, operation));
        }
    }

    #[test]
    fn messages_are_those_that_librbd_sends() {
        let resizer = request(0x1217, 0x7f61_ec00_16d0);
        for (bytes, message) in [
            (
                "0701 14000000 01000000 1512000000000000 20440080b17f0000",
                Message::ReleasedLock(client(0x1215, 0x7fb1_8000_4420)),
            ),
            (
                "0701 15000000 02000000 1312000000000000 e0ee1a2e00000000 00",
                Message::RequestLock(client(0x1213, 0x2e1a_eee0)),
            ),
            ("0701 04000000 03000000", Message::HeaderUpdate),
            (
                "0701 2c000000 04000000 1912000000000000 e02e0194147f0000 0100000000000000 0100000000000000 \
                 0a00000000000000",
                Message::AsyncProgress { request: request(0x1219, 0x7f14_9401_2ee0), done: 1, total: 10 },
            ),
            (
                "0701 20000000 05000000 1712000000000000 d01600ec617f0000 0100000000000000 00000000",
                Message::AsyncComplete { request: resizer, result: 0 },
            ),
            (
                "0701 20000000 05000000 1712000000000000 d01600ec617f0000 0100000000000000 e5ffffff",
                Message::AsyncComplete { request: resizer, result: -27 },
            ),
            (
                "0701 1c000000 12000000 1512000000000000 20440080b17f0000 0100000000000000",
                Message::Quiesce(request(0x1215, 0x7fb1_8000_4420)),
            ),
            (
                "0701 1c000000 13000000 1512000000000000 20440080b17f0000 0100000000000000",
                Message::Unquiesce(request(0x1215, 0x7fb1_8000_4420)),
            ),
            (
                "0701 14000000 00000000 1512000000000000 20440080b17f0000",
                Message::AcquiredLock(client(0x1215, 0x7fb1_8000_4420)),
            ),
        ] {
            assert_eq!(
                Notification::decode(&hex(bytes)),
                Ok(Notification::Message(message.clone())),
                "{bytes}"
            );
            assert_eq!(message.encode(), hex(bytes), "{message:?}");
        }
    }

    /// Requests as librbd has sent them.
    fn requests() -> Vec<(Vec<u8>, Operation)> {
        let (features, user) = (Features::from_bits, SnapshotName::user);
        let (key, value) = (b"conf_rbd_cache".to_vec(), Some(b"false".to_vec()));
        let all = [
            ("0701 1c000000 06000000 2f12000000000000 b046013ca97f0000 0100000000000000", Operation::Flatten),
            (
                "0701 25000000 07000000 0000c00300000000 1712000000000000 d01600ec617f0000 0100000000000000 \
                 00",
                Operation::Resize { size: 60 << 20, allow_shrink: false },
            ),
            (
                "0701 25000000 07000000 0000800000000000 2112000000000000 d0160020247f0000 0100000000000000 \
                 01",
                Operation::Resize { size: 8 << 20, allow_shrink: true },
            ),
            (
                "0701 33000000 08000000 01000000 61 0101 04000000 00000000 1912000000000000 e02e0194147f0000
                 0100000000000000 0000000000000000",
                Operation::SnapCreate(user(b"a"), Quiesce::Required),
            ),
            (
                "0701 2b000000 09000000 01000000 61 0101 04000000 00000000 1f12000000000000 e00f0054797f0000
                 0100000000000000",
                Operation::SnapRemove(user(b"a")),
            ),
            (
                "0701 1c000000 0a000000 2b12000000000000 b014004cb47f0000 0100000000000000",
                Operation::RebuildObjectMap,
            ),
            (
                "0701 25000000 0f000000 1000000000000000 00 2712000000000000 90150090757f0000 \
                 0100000000000000",
                Operation::UpdateFeatures { features: features(0x10), enable: false },
            ),
            (
                "0701 25000000 0f000000 1800000000000000 01 2912000000000000 901500a8717f0000 \
                 0100000000000000",
                Operation::UpdateFeatures { features: features(0x18), enable: true },
            ),
            (
                "0701 24000000 11000000 2d12000000000000 901500b0527f0000 0100000000000000 0010000000000000",
                Operation::Sparsify(4096),
            ),
            (
                "0701 38000000 14000000 0e000000 636f6e665f7262645f6361636865 01 05000000 66616c7365
                 2512000000000000 e0150028237f0000 0100000000000000",
                Operation::Metadata { key, value },
            ),
        ];
        all.into_iter().map(|(bytes, operation)| (hex(bytes), operation)).collect()
    }

    #[test]
    fn requests_are_those_that_librbd_sends() {
        for (bytes, expected) in requests() {
            let Ok(Notification::Request(id, operation)) = Notification::decode(&bytes) else {
                panic!("{expected}")
            };
            assert_eq!((id.number, id.client.instance >> 8, operation), (1, 0x12, expected));
        }
    }

    #[test]
    fn request_that_ends_early_is_malformed() {
        for (mut bytes, operation) in requests() {
            while bytes[2] > 4 {
                bytes.pop();
                bytes[2] = bytes[2].saturating_sub(1);
                assert_eq!(Notification::decode(&bytes), Ok(Notification::Malformed), "{operation}");
            }
        }
    }

    #[test]
    fn messages_of_older_and_newer_peers_are_read() {
        let decode = |bytes| Notification::decode(&hex(bytes));
        assert_eq!(decode(""), Ok(Notification::Message(Message::HeaderUpdate)));
        let released = Notification::Message(Message::ReleasedLock(client(0x1215, 0x7fb1_8000_4420)));
        assert_eq!(decode("0201 14000000 01000000 1512000000000000 20440080b17f0000"), Ok(released));
        let old = decode(
            "0201 24000000 07000000 0000800000000000 2112000000000000 d0160020247f0000 0100000000000000",
        );
        assert!(matches!(old, Ok(Notification::Request(_, Operation::Resize { allow_shrink: true, .. }))));
        assert_eq!(
            decode("0601 13000000 08000000 01000000 61 0101 04000000 00000000"),
            Ok(Notification::Unsupported)
        );
        assert_eq!(decode("0901 05000000 63000000 aa"), Ok(Notification::Unsupported));
        assert!(decode("0701 04000000 00000000").is_err());
    }

    #[test]
    fn responses_are_ten_bytes_or_nothing() {
        for (result, bytes) in
            [(0, "01010400000000000000"), (-95, "010104000000a1ffffff"), (-30, "010104000000e2ffffff")]
        {
            assert_eq!(encode_response(result), hex(bytes));
            assert_eq!(decode_response(&hex(bytes)), Ok(Some(result)));
        }
        assert_eq!(decode_response(b""), Ok(None));
        assert!(decode_response(b"ok").is_err());
    }

    #[test]
    fn reply_of_a_real_cluster() {
        let bytes = hex("01000000 7f12000000000000 60ce9d1f00000000 02000000 6f6b 00000000");
        let reply = Reply::decode(&bytes).unwrap();
        let peer = client(4735, 0x1f9d_ce60);
        assert_eq!((reply.acks.as_slice(), reply.timeouts.len()), ([(peer, b"ok".as_slice())].as_slice(), 0));
        assert!(reply.was_watching(peer) && !reply.was_watching(client(1, 1)));
        assert_eq!(reply.owner_answer(), Some(b"ok".as_slice()));
    }

    #[test]
    fn reply_with_two_answers_has_no_owner() {
        let two =
            Reply { acks: vec![(client(1, 1), b"a"), (client(2, 2), b"b")], timeouts: vec![client(3, 3)] };
        assert_eq!(two.owner_answer(), None);
        assert!(two.was_watching(client(3, 3)));
        assert_eq!(Reply::decode(b"").unwrap().owner_answer(), None);
    }

    proptest! {
        #[test]
        fn request_with_changed_bytes_is_decoded_or_refused(
            index: prop::sample::Index,
            changes: Vec<(prop::sample::Index, u8)>,
        ) {
            let mut bytes = index.get(&requests()).0.clone();
            for (at, byte) in changes.into_iter().take(3) {
                *at.get_mut(&mut bytes) = byte;
            }
            if let Ok(Notification::Request(_, operation)) = Notification::decode(&bytes) {
                prop_assert!(!operation.to_string().contains(char::is_control));
            }
        }

        #[test]
        fn any_payload_is_a_message_or_an_error(payload: Vec<u8>) {
            if let Ok(Notification::Message(message)) = Notification::decode(&payload) {
                prop_assert_eq!(Notification::decode(&message.encode()), Ok(Notification::Message(message)));
            }
            drop((Reply::decode(&payload), decode_response(&payload)));
        }
    }
}
