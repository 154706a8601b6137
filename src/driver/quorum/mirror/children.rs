// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The list of children and their names.

use super::replica::Replica;
use crate::abi::{
    QBR_REQ_FUA, QBR_REQ_MAY_UNMAP, QBR_REQ_NO_FALLBACK, QBR_REQ_WRITE_UNCHANGED, QBR_REQ_ZERO_WRITE,
};
use crate::driver::quorum::error::Error;
use crate::host::Flags;
use crate::host::graph::Child;

/// The children of a node, in the order in which they vote.
#[derive(Debug, Default)]
pub struct Children {
    list: Vec<Child>,
    /// The state of each child of `list`, at the same index.
    replicas: Vec<Replica>,
    /// The number in the name of the next child.
    next_index: u32,
}

/// A child that has left the list, and is still attached.
#[derive(Debug)]
pub struct Removed(pub(crate) Replica);

impl Children {
    /// All children.
    #[must_use]
    pub fn list(&self) -> &[Child] {
        &self.list
    }

    /// The state of all children.
    #[inline]
    pub(super) fn replicas(&self) -> &[Replica] {
        &self.replicas
    }

    /// The name for the next child.
    ///
    /// # Errors
    /// If all numbers are used up.
    pub fn next_name(&self) -> Result<String, Error> {
        if self.next_index == u32::MAX {
            return Err(Error::TooManyChildren);
        }
        Ok(format!("children.{}", self.next_index))
    }

    /// Adds a child that was attached under [`Children::next_name`].
    pub fn add(&mut self, child: Child) {
        self.list.push(child);
        let row =
            (0..=self.replicas.len()).find(|row| self.replicas.iter().all(|replica| replica.row != *row));
        self.replicas.push(Replica::new(child, row.unwrap_or_default()));
        self.next_index = self.next_index.saturating_add(1);
    }

    /// Passes over the name of a child that could not be opened.
    pub fn skip_name(&mut self) {
        self.next_index = self.next_index.saturating_add(1);
    }

    /// Removes the child called `name`. Its number is reused only if it was the highest.
    pub fn remove(&mut self, child: Child, name: &str) -> Option<Removed> {
        let index = self.list.iter().position(|other| *other == child)?;
        self.list.remove(index);
        if Some(name) == self.next_index.checked_sub(1).map(|last| format!("children.{last}")).as_deref() {
            self.next_index = self.next_index.saturating_sub(1);
        }
        Some(Removed(self.replicas.remove(index)))
    }

    /// The request flags that the node supports, which depend on the flags of all children.
    #[must_use]
    pub fn flags(&self) -> Flags {
        let all = Flags {
            write: 0,
            zero: QBR_REQ_FUA | QBR_REQ_MAY_UNMAP | QBR_REQ_NO_FALLBACK,
            truncate: QBR_REQ_ZERO_WRITE,
        };
        let common = self.list.iter().fold(all, |common, child| {
            let flags = child.flags();
            Flags { write: 0, zero: common.zero & flags.zero, truncate: common.truncate & flags.truncate }
        });
        Flags {
            write: QBR_REQ_WRITE_UNCHANGED,
            zero: common.zero | QBR_REQ_WRITE_UNCHANGED,
            truncate: common.truncate,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_name_ends_with_the_numbers() {
        let full = Children { next_index: u32::MAX, ..Children::default() };
        assert!(matches!(full.next_name(), Err(Error::TooManyChildren)));
        assert_eq!(Children::default().next_name().unwrap(), "children.0");
    }
}
