// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What the clients with this driver tell each other in a roll call. Source: RBD format document, section
//! 12.10.

use super::encoding::{DecodeError, Decoder, Encoder};

/// The most bytes of [`Card::process`].
const MAX_PROCESS: usize = 200;

/// What a client does with the image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Role {
    /// The client is not this driver, or doesn't say.
    #[default]
    Unknown,
    /// It writes nothing.
    Reader,
    /// Its node is inactive, and its VM may continue at any time.
    Inactive,
    /// It has a writer that has yet to be admitted.
    Idle,
    /// It has a writer that tolerates others.
    Writer,
    /// It tolerates no other writer.
    Alone,
    /// A guest writes to an overlay of it.
    Base,
    /// It has a writer, and keeps the lock.
    Keeper,
}

/// Each role with its result, and with the number that tells the roles of one result apart.
const ROLES: [(Role, i32, u8); 7] = [
    (Role::Reader, 0, 0),
    (Role::Inactive, 0, 1),
    (Role::Idle, 0, 2),
    (Role::Writer, -libc::EBUSY, 0),
    (Role::Alone, -libc::ETXTBSY, 0),
    (Role::Base, -libc::ETXTBSY, 1),
    (Role::Keeper, -libc::EROFS, 0),
];

/// What a client says of itself, as the caller or in its answer.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Card {
    /// The caller has the role for which it wants to be admitted.
    pub role: Role,
    /// The client has written nothing, and gives way to a writer that was admitted before.
    pub yields: bool,
    /// The client waits for its first admission, or may have missed a successor since its last one.
    pub is_unsure: bool,
    /// The client has acknowledged writes that are not durable.
    pub is_dirty: bool,
    /// The caller's node is being activated.
    pub is_activating: bool,
    /// The client's VM, process and host, for messages.
    pub process: String,
}

impl Card {
    /// The card of a client with this role, and nothing else to say.
    #[must_use]
    pub fn of(role: Role) -> Self {
        Self { role, ..Self::default() }
    }

    /// Encodes the members. [`Role::Unknown`] has none.
    #[must_use]
    pub fn encode(&self, encoder: Encoder) -> Encoder {
        let Some((_, result, number)) = ROLES.into_iter().find(|(role, ..)| *role == self.role) else {
            return encoder;
        };
        let flags = [self.yields, self.is_unsure, self.is_dirty, self.is_activating];
        flags.into_iter().fold(encoder.i32(result).u8(number), Encoder::bool).bytes(self.process.as_bytes())
    }

    /// Decodes the members, which may end at once, or after the result.
    ///
    /// # Errors
    /// If they are damaged.
    pub fn decode(decoder: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        if decoder.left() == 0 {
            return Ok(Self::default());
        }
        let result = decoder.i32("result")?;
        let role = |number| ROLES.iter().find(|row| (row.1, row.2) == (result, number)).map(|row| row.0);
        if decoder.left() == 0 {
            return Ok(Self::of(role(0).unwrap_or_default()));
        }
        Ok(Self {
            role: role(decoder.u8("role")?).unwrap_or_default(),
            yields: decoder.bool("yields")?,
            is_unsure: decoder.bool("is_unsure")?,
            is_dirty: decoder.bool("is_dirty")?,
            is_activating: decoder.bool("is_activating")?,
            process: shorten(decoder.bytes("process")?),
        })
    }

    /// The payload of an acknowledgement. It is a `ResponseMessage` with further members.
    #[must_use]
    pub fn to_answer(&self) -> Vec<u8> {
        Encoder::new().versioned(1, 1, |encoder| self.encode(encoder)).finish()
    }

    /// Decodes an acknowledgement. Any other client's has [`Role::Unknown`].
    #[must_use]
    pub fn from_answer(payload: &[u8]) -> Self {
        Decoder::new("answer", payload).versioned("answer", 1, |_, d| Self::decode(d)).unwrap_or_default()
    }
}

/// The beginning of a process's name, as text.
fn shorten(process: &[u8]) -> String {
    String::from_utf8_lossy(process.get(..MAX_PROCESS).unwrap_or(process)).into_owned()
}

#[cfg(test)]
mod tests {
    use super::super::notify::{decode_response, encode_response};
    use super::*;

    #[test]
    fn answer_is_decoded_as_it_was_encoded_and_begins_as_a_response() {
        for (role, result, _) in ROLES {
            let card =
                Card { role, yields: true, is_dirty: true, process: "VM 'a'".into(), ..Card::default() };
            assert_eq!(Card::from_answer(&card.to_answer()), card);
            assert_eq!(decode_response(&card.to_answer()), Ok(Some(result)));
        }
    }

    #[test]
    fn plain_response_has_the_role_of_its_result() {
        assert_eq!(Card::from_answer(&encode_response(-libc::ETXTBSY)), Card::of(Role::Alone));
        assert_eq!(Card::from_answer(&encode_response(-libc::EOPNOTSUPP)), Card::of(Role::Unknown));
        assert_eq!(Card::from_answer(&[]), Card::of(Role::Unknown));
    }

    #[test]
    fn long_name_of_a_process_is_cut() {
        let card = Card { process: "x".repeat(5000), ..Card::of(Role::Alone) };
        assert_eq!(Card::from_answer(&card.to_answer()).process.len(), MAX_PROCESS);
    }
}
