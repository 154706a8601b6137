// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The class methods that list the clones of a snapshot, and that detach a clone from its parent.
//!
//! Source: RBD format document, sections 5.2, 5.3 and 19.

use super::calls::Call;
use super::encoding::{DecodeError, Decoder, Encoder};
use super::records::{ChildSpec, ParentSpec};

/// Removes a v2 clone from the children of its parent's snapshot: `ENOENT` if it isn't listed.
#[must_use]
pub fn child_detach(snapshot: u64, child: &ChildSpec) -> Call {
    Call::rbd(c"child_detach", child.encode(Encoder::new().u64(snapshot)))
}

/// The v2 clones of a snapshot: `ENOENT` if there is none.
#[must_use]
pub fn children_list(snapshot: u64) -> Call {
    Call::rbd(c"children_list", Encoder::new().u64(snapshot))
}

/// The reply to `children_list`.
///
/// # Errors
/// If it is damaged.
pub fn children_reply(reply: &[u8]) -> Result<Vec<ChildSpec>, DecodeError> {
    Decoder::new("children_list", reply).list("children", 18, ChildSpec::decode)
}

/// Ends the overlap of a clone, and with deep-flatten that of its snapshots: `ENOENT` without a parent.
#[must_use]
pub fn parent_detach() -> Call {
    Call::rbd(c"parent_detach", Encoder::new())
}

/// Removes a v1 clone from `rbd_children` in the clone's pool: `ENOENT` if it isn't listed.
#[must_use]
pub fn remove_child(parent: &ParentSpec, child: &[u8]) -> Call {
    let parent = Encoder::new().i64(parent.pool).bytes(&parent.image_id).u64(parent.snapshot);
    Call::rbd(c"remove_child", parent.bytes(child))
}

/// For `rbd_children`: the v1 clones of a snapshot in that pool; `ENOENT` if there is none.
#[must_use]
pub fn get_children(parent: &ParentSpec) -> Call {
    Call::rbd(c"get_children", Encoder::new().i64(parent.pool).bytes(&parent.image_id).u64(parent.snapshot))
}

#[cfg(test)]
mod tests {
    use super::super::hex::hex;
    use super::*;

    #[test]
    fn clone_is_taken_off_the_list_of_its_kind() {
        let child = ChildSpec { pool: 2, image_id: b"1122aabbccdd".to_vec(), namespace: b"ns1".to_vec() };
        let expected =
            hex("090000000000000002011f00000002000000000000000c000000313132326161626263636464030000006e7331");
        assert_eq!(child_detach(9, &child).input, expected);
        let listed = [&1_u32.to_le_bytes(), expected.get(8..).unwrap()].concat();
        assert_eq!(children_reply(&listed), Ok(vec![child]));
        let parent =
            ParentSpec { pool: 2, namespace: Vec::new(), image_id: b"10c8d27ba323".to_vec(), snapshot: 10 };
        let key = hex("0200000000000000 0c000000 313063386432376261333233 0a00000000000000 01000000 61");
        assert_eq!(remove_child(&parent, b"a").input, key);
    }
}
