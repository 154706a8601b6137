// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Notices that the exclusive lock goes back and forth between two writers. No I/O.

use crate::host::Mutex;

/// How often the same client has to hand the lock over. A migration and the way back take fewer turns, and a
/// tool releases the lock unasked.
const TURNS: u32 = 3;

/// The client that has last handed the lock over, and how often it has done so. The count stays once it has
/// reached [`TURNS`].
#[derive(Debug, Default)]
pub(super) struct Turns(Mutex<(u64, u32)>);

impl Turns {
    /// Counts that the client with this instance id hands the lock over on request. True once at most: when
    /// the user has to be warned.
    pub(super) fn count(&self, instance: u64) -> bool {
        let mut last = self.0.lock();
        let (other, turns) = *last;
        if turns >= TURNS {
            return false;
        }
        *last = (instance, if other == instance { turns.saturating_add(1) } else { 1 });
        last.1 == TURNS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_third_turn_of_one_client_gives_a_warning() {
        let turns = Turns::default();
        let warnings = [1, 1, 2, 1, 1, 1, 1, 2, 2, 2].map(|instance| turns.count(instance));
        assert_eq!(warnings.iter().position(|warns| *warns), Some(5));
        assert_eq!(warnings.iter().filter(|warns| **warns).count(), 1);
    }
}
