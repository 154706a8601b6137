// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Votes: which version most children have. Pure logic.
//!
//! On a tie the version that was seen last wins, as in `block/quorum.c`. So with a threshold of 1 the last
//! child wins there.

use sha2::{Digest, Sha256};

use crate::errno::Errno;

/// A version, and the children that have it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version<T> {
    /// The content or error that the children share.
    pub value: T,
    /// The indices of the children, in ascending order.
    pub children: Vec<usize>,
}

/// The versions that children have, in the order in which they were first seen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Votes<T> {
    versions: Vec<Version<T>>,
}

impl<T: PartialEq> Votes<T> {
    /// No child has voted yet.
    #[must_use]
    pub fn new() -> Self {
        Self { versions: Vec::new() }
    }

    /// Counts the vote of a child.
    pub fn count(&mut self, child: usize, value: T) {
        match self.versions.iter_mut().find(|version| version.value == value) {
            Some(version) => version.children.push(child),
            None => self.versions.push(Version { value, children: vec![child] }),
        }
    }

    /// The version with the most votes, or the last such version on a tie; `None` if no child has voted.
    #[must_use]
    pub fn winner(&self) -> Option<&Version<T>> {
        // On a tie `max_by_key` returns the last element.
        self.versions.iter().max_by_key(|version| version.children.len())
    }

    /// Whether another version has as many votes as the winner.
    #[must_use]
    pub fn is_tie(&self) -> bool {
        let most = self.winner().map(|winner| winner.children.len());
        self.versions.iter().filter(|version| Some(version.children.len()) == most).count() > 1
    }

    /// The children that have another version than `winner`, in the order of their versions.
    pub fn bad_children<'a>(&'a self, winner: &'a Version<T>) -> impl Iterator<Item = usize> + 'a {
        self.versions
            .iter()
            .filter(|version| version.value != winner.value)
            .flat_map(|v| v.children.iter().copied())
    }
}

impl<T: PartialEq> Default for Votes<T> {
    fn default() -> Self {
        Self::new()
    }
}

/// The identity of a buffer's content in a vote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// The same bytes as the first child's.
    First,
    /// Other bytes, with this SHA-256.
    Hash([u8; 32]),
}

/// Votes on the content of buffers. Each buffer is compared with the first, and is hashed only if it differs.
pub fn on_content<'a>(mut buffers: impl Iterator<Item = (usize, &'a [u8])>) -> Votes<Content> {
    let mut votes = Votes::new();
    let Some((child, first)) = buffers.next() else { return votes };
    votes.count(child, Content::First);
    for (child, buffer) in buffers {
        let content =
            if buffer == first { Content::First } else { Content::Hash(Sha256::digest(buffer).into()) };
        votes.count(child, content);
    }
    votes
}

/// The error that most children failed with; `None` if no child did.
pub fn on_errors(errors: impl Iterator<Item = (usize, Errno)>) -> Option<Errno> {
    let mut votes = Votes::new();
    for (child, errno) in errors {
        votes.count(child, errno);
    }
    votes.winner().map(|version| version.value)
}

/// Whether all bytes are zeroes.
pub(super) fn is_zero(bytes: &[u8]) -> bool {
    static ZEROES: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROES.len()).all(|piece| ZEROES.starts_with(piece))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn winner_of(buffers: &[&[u8]]) -> Vec<usize> {
        on_content(buffers.iter().copied().enumerate()).winner().unwrap().children.clone()
    }

    #[test]
    fn winner_has_the_majority() {
        assert_eq!(winner_of(&[b"bad", b"good", b"good"]), [1, 2]);
        assert_eq!(winner_of(&[b"good", b"bad", b"good"]), [0, 2]);
        assert_eq!(winner_of(&[b"good", b"good", b"bad"]), [0, 1]);
    }

    #[test]
    fn winner_of_a_tie_is_the_version_seen_last() {
        assert_eq!(winner_of(&[b"one", b"two"]), [1]);
        assert_eq!(winner_of(&[b"one", b"two", b"three"]), [2]);
        assert_eq!(winner_of(&[b"one", b"two", b"one", b"two"]), [1, 3]);
        assert_eq!(winner_of(&[b"one", b"two", b"two", b"one"]), [1, 2]);
    }

    #[test]
    fn losers_are_all_others() {
        let votes = on_content([(0, b"x".as_slice()), (2, b"y"), (3, b"x"), (5, b"z")].into_iter());
        let bad_children: Vec<_> = votes.bad_children(votes.winner().unwrap()).collect();
        assert_eq!(bad_children, [2, 5]);
    }

    #[test]
    fn winner_of_nobody_is_none() {
        assert_eq!(on_content(std::iter::empty()).winner(), None);
        assert_eq!(on_errors(std::iter::empty()), None);
    }

    #[test]
    fn on_errors_gives_the_most_frequent_one_or_of_several_the_last() {
        let vote = |codes: &[i32]| {
            on_errors(codes.iter().map(|code| Errno::from_code(*code)).enumerate()).unwrap().code()
        };
        assert_eq!(vote(&[libc::EIO, libc::ENOSPC, libc::EIO]), libc::EIO);
        assert_eq!(vote(&[libc::EIO, libc::ENOSPC]), libc::ENOSPC);
        assert_eq!(vote(&[libc::ENOSPC, libc::EIO]), libc::EIO);
    }

    proptest! {
        /// Compares with a naive count of all versions.
        #[test]
        fn on_content_agrees_with_counting_every_version(
            contents in proptest::collection::vec(0..4_u8, 1..8),
        ) {
            let buffers: Vec<Vec<u8>> = contents.iter().map(|content| vec![*content; 5]).collect();
            let mut versions: Vec<u8> = Vec::new();
            for content in &contents {
                if !versions.contains(content) {
                    versions.push(*content);
                }
            }
            let votes = |version: &u8| contents.iter().filter(|content| *content == version).count();
            let most = versions.iter().map(votes).max().unwrap();
            let expected = *versions.iter().rev().find(|version| votes(version) == most).unwrap();
            let votes = on_content(buffers.iter().map(Vec::as_slice).enumerate());
            let winner = votes.winner().unwrap();
            prop_assert_eq!(contents[winner.children[0]], expected);
            prop_assert_eq!(winner.children.len(), most);
            prop_assert_eq!(votes.bad_children(winner).count(), contents.len().saturating_sub(most));
        }
    }
}
