// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The beginning of an encrypted image, as far as a client has to know it: the rest is libcryptsetup's.
//! Source: RBD format document, section 22.6.

/// How many bytes [`Probe::new`] needs.
pub const PROBE_SIZE: usize = 8;

/// The encryption that the first bytes of an image show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    /// The version of LUKS: 1 or 2.
    pub version: u16,
    /// Whether the image is a clone with a passphrase of its own over an encrypted parent.
    pub is_layer: bool,
}

impl Probe {
    /// Looks at the first bytes of an image; `None` if it isn't encrypted in a way that we know.
    #[must_use]
    pub fn new(start: &[u8; PROBE_SIZE]) -> Option<Self> {
        let [magic @ .., high, low] = start;
        let is_layer = match magic {
            b"LUKS\xba\xbe" => false,
            b"RBDL\xba\xbe" => true,
            _ => return None,
        };
        let version = u16::from_be_bytes([*high, *low]);
        (1..=2).contains(&version).then_some(Self { version, is_layer })
    }
}

/// How many bytes [`header_id`] needs.
pub const ID_SIZE: usize = 208;
/// Where both LUKS versions store the UUID, which is generated together with the volume key.
const UUID: std::ops::Range<usize> = 168..ID_SIZE;

/// The magic and UUID that identify a LUKS header, from the first bytes of the image; a new passphrase
/// changes neither. `None` for an image without a header.
#[must_use]
pub fn header_id(start: &[u8]) -> Option<(&[u8], &[u8])> {
    let magic = start.first_chunk::<PROBE_SIZE>()?;
    Probe::new(magic)?;
    Some((magic, start.get(UUID)?))
}

/// Where LUKS1 stores the digest of the volume key, and its salt.
const DIGEST: std::ops::Range<usize> = 112..164;
/// What precedes such a digest in the JSON of LUKS2.
const DIGEST_KEY: &[u8] = br#""digest":""#;

/// Identifies the volume key of a header of [`header_size`] bytes: its UUID and its digests. A new passphrase
/// changes neither, and `cryptsetup reencrypt` keeps the UUID. `None` for an image without a header.
#[must_use]
pub fn key_id(header: &[u8]) -> Option<Vec<u8>> {
    let mut id = header_id(header)?.1.to_vec();
    if Probe::new(header.first_chunk()?)?.version == 1 {
        id.extend_from_slice(header.get(DIGEST)?);
        return Some(id);
    }
    // The second half is a copy.
    let mut rest = header.get(..header.len() / 2)?;
    while let Some(at) = rest.windows(DIGEST_KEY.len()).position(|window| window == DIGEST_KEY) {
        rest = rest.get(at..)?.get(DIGEST_KEY.len()..)?;
        // A library for JSON may or may not escape a slash.
        id.extend(rest.iter().take_while(|byte| **byte != b'"').filter(|byte| **byte != b'\\'));
    }
    Some(id)
}

/// How many bytes [`header_size`] needs.
pub const START_SIZE: usize = 16;
/// The part of a LUKS1 header that isn't key slots, in bytes.
const LUKS1_SIZE: usize = 4096;
/// The sizes that each of the two copies of a LUKS2 header may have, in bytes.
const LUKS2_SIZES: std::ops::RangeInclusive<u64> = (16 << 10)..=(4 << 20);
/// The magics of a header and of the second copy of a LUKS2 header. [`LAYER_MAGIC`] has those of a clone's
/// header.
const MAGIC: [&[u8]; 2] = [b"LUKS", b"SKUL"];
const LAYER_MAGIC: [&[u8]; 2] = [b"RBDL", b"LDBR"];

/// How many bytes a header has without its key slots, by the first bytes of the image; `None` if it is
/// damaged.
#[must_use]
pub fn header_size(probe: Probe, start: &[u8]) -> Option<usize> {
    if probe.version == 1 {
        return Some(LUKS1_SIZE);
    }
    let size = u64::from_be_bytes(start.get(PROBE_SIZE..START_SIZE)?.try_into().ok()?);
    let is_possible = size.is_power_of_two() && LUKS2_SIZES.contains(&size);
    usize::try_from(size).ok().filter(|_| is_possible)?.checked_mul(2)
}

/// Replaces the magics of a clone's header with the standard magics, which libcryptsetup understands. Any
/// other header stays as it is.
pub fn restore_magic(header: &mut [u8]) {
    if !header.starts_with(LAYER_MAGIC[0]) {
        return;
    }
    let second = header.len() / 2;
    for (at, old, new) in [(0, LAYER_MAGIC[0], MAGIC[0]), (second, LAYER_MAGIC[1], MAGIC[1])] {
        let place = header.get_mut(at..).and_then(|rest| rest.get_mut(..old.len()));
        if let Some(magic) = place.filter(|magic| **magic == *old) {
            magic.copy_from_slice(new);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn four_beginnings_are_known() {
        for (start, version, is_layer) in [
            (b"LUKS\xba\xbe\0\x01", 1, false),
            (b"LUKS\xba\xbe\0\x02", 2, false),
            (b"RBDL\xba\xbe\0\x01", 1, true),
            (b"RBDL\xba\xbe\0\x02", 2, true),
        ] {
            assert_eq!(Probe::new(start), Some(Probe { version, is_layer }));
        }
    }

    #[test]
    fn header_id_is_the_version_and_the_uuid() {
        let mut start = [0; ID_SIZE];
        assert_eq!(header_id(&start), None);
        start[..8].copy_from_slice(b"LUKS\xba\xbe\0\x01");
        let before = start;
        start[100] = 1;
        assert_eq!(header_id(&start), header_id(&before));
        assert!(header_id(&start).is_some());
        for place in [7, 168, 207] {
            let mut other = start;
            other[place] = 2;
            assert_ne!(header_id(&other), header_id(&start), "{place}");
        }
        assert_eq!(header_id(&start[..207]), None);
    }

    #[test]
    fn key_id_follows_the_digest_and_no_key_slot() {
        let luks2 = |json: &str| {
            let mut header = [&b"LUKS\xba\xbe\0\x02"[..], &[0; 4088], json.as_bytes()].concat();
            header.resize(32 << 10, 0);
            key_id(&header).unwrap()
        };
        let old = luks2(r#"{"digests":{"0":{"keyslots":["0"],"digest":"a\/b="}}}"#);
        assert_eq!(old, luks2(r#"{"digests":{"1":{"keyslots":["1","2"],"digest":"a/b="}}}"#));
        assert_ne!(old, luks2(r#"{"digests":{"0":{"keyslots":["0"],"digest":"c/d="}}}"#));
        let luks1 = |changed: usize| {
            let mut header = [&b"LUKS\xba\xbe\0\x01"[..], &[0; 4088]].concat();
            header[changed] = 1;
            key_id(&header).unwrap()
        };
        assert!(luks1(300) == luks1(400) && luks1(300) != luks1(112));
    }

    #[test]
    fn header_size_is_bounded() {
        let two = Probe { version: 2, is_layer: false };
        let size = |bytes: u64| header_size(two, &[&[0; 8][..], &bytes.to_be_bytes()].concat());
        assert_eq!((size(16 << 10), size(4 << 20)), (Some(32 << 10), Some(8 << 20)));
        for bytes in [0, 4096, 20 << 10, 8 << 20, u64::MAX] {
            assert_eq!(size(bytes), None, "{bytes}");
        }
        assert_eq!(header_size(two, b"LUKS\xba\xbe\0\x02"), None);
        assert_eq!(header_size(Probe { version: 1, is_layer: true }, &[]), Some(4096));
    }

    #[test]
    fn restore_magic_changes_both_copies_of_a_layer_alone() {
        let mut header = *b"RBDL\xba\xbe\0\x02LDBR\xba\xbe\0\x02";
        restore_magic(&mut header);
        assert_eq!(&header, b"LUKS\xba\xbe\0\x02SKUL\xba\xbe\0\x02");
        let before = header;
        restore_magic(&mut header);
        restore_magic(&mut []);
        assert_eq!(header, before);
    }

    #[test]
    fn other_beginnings_are_not_encrypted() {
        for start in [
            b"LUKS\xba\xbe\0\x03",
            b"LUKS\xba\xbe\x01\0",
            b"LUKS\xba\xbf\0\x01",
            b"QFI\xfb\0\0\0\x03",
            &[0; 8],
        ] {
            assert_eq!(Probe::new(start), None, "{start:?}");
        }
    }
}
