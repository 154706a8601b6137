// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The plain children that were removed, and whether others have taken their places.

use crate::driver::quorum::ledger::ChildId;

/// How many removed children are remembered. Each costs a little time in each write.
const REMEMBERED: usize = 8;

/// A removed child.
#[derive(Debug, Clone)]
pub(crate) struct Vacancy {
    pub(crate) id: ChildId,
    /// The file name of the child's image.
    pub(super) key: String,
    /// The name that the child had, such as "children.0".
    pub(crate) name: String,
    /// The name of its node.
    pub(crate) node: String,
}

/// The removed children of a node.
#[derive(Debug, Default)]
pub(super) struct Vacancies {
    /// The latest comes last. The flag tells whether the node waits for the child or for a replacement.
    removed: Vec<(Vacancy, bool)>,
    /// The children that were added while the node waited for none. Each replaces the next older child that
    /// is removed.
    spares: Vec<ChildId>,
}

impl Vacancies {
    /// The removed children that are neither back nor replaced.
    pub(super) fn open(&self) -> impl Iterator<Item = &Vacancy> {
        self.removed.iter().filter(|(_, is_open)| *is_open).map(|(vacancy, _)| vacancy)
    }

    /// Records a removal. Returns a child that is forgotten for it: an earlier one with the same key, or the
    /// oldest.
    pub(super) fn note_removal(&mut self, vacancy: Vacancy) -> Option<ChildId> {
        self.spares.retain(|spare| *spare != vacancy.id);
        let spare =
            self.spares.iter().position(|spare| *spare > vacancy.id).map(|index| self.spares.remove(index));
        let same = self.removed.iter().position(|(other, _)| other.key == vacancy.key);
        let forgotten = same.or((self.removed.len() >= REMEMBERED).then_some(0));
        self.removed.push((vacancy, spare.is_none()));
        forgotten.map(|index| self.removed.remove(index).0.id)
    }

    /// Records that `child` was added. Returns the removed child that had the same `key`.
    pub(super) fn note_addition(&mut self, child: ChildId, key: &str) -> Option<ChildId> {
        let same = self
            .removed
            .iter()
            .position(|(vacancy, _)| vacancy.key == key)
            .map(|index| self.removed.remove(index));
        if !same.as_ref().is_some_and(|(_, was_open)| *was_open) {
            let mut open = self.removed.iter_mut().filter(|(_, is_open)| *is_open);
            match (open.next(), open.next()) {
                (None, _) => self.spares.push(child),
                (Some((_, is_open)), None) => *is_open = false,
                // Don't guess which one is replaced.
                (Some(_), Some(_)) => {}
            }
        }
        same.map(|(vacancy, _)| vacancy.id)
    }

    /// Stops waiting for the removed child whose node was called `node`. Returns whether there is one.
    pub(super) fn close(&mut self, node: &str) -> bool {
        let found = self.removed.iter_mut().find(|(vacancy, is_open)| *is_open && vacancy.node == node);
        found.map(|(_, is_open)| *is_open = false).is_some()
    }
}
