// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Random walks, which get much deeper than the exhaustive search. A walk that breaks a property is shortened
//! before it is printed.

use stateright::Model;

use crate::world::Action;
use crate::{Search, State};

/// Walks until it has taken `steps` steps, and prints the result. Returns whether all properties hold.
pub fn run(search: &Search, name: &str, steps: usize) -> bool {
    let mut seed = 0_u64;
    let mut below = |limit: usize| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) as usize % limit
    };
    for _ in 0..steps / search.depth {
        search.ledgers.lock().unwrap().clear();
        let (mut state, mut path) = (search.init_states().remove(0), Vec::new());
        while let Some((action, next)) = step(search, &state, &mut below) {
            path.push(action);
            state = next;
            if let Some(property) = broken(search, &state) {
                println!("not ok - {name}\n# broken: {property}");
                shortened(search, path, property).iter().for_each(|action| println!("#   {action:?}"));
                return false;
            }
        }
    }
    println!("ok - {name}\n# {} walks of up to {} steps", steps / search.depth, search.depth);
    true
}

/// One random step that changes the state. Most actions have a fault, so the kind of action is chosen first.
fn step(search: &Search, state: &State, below: &mut impl FnMut(usize) -> usize) -> Option<(Action, State)> {
    let mut actions = Vec::new();
    search.actions(state, &mut actions);
    while !actions.is_empty() {
        let mut kinds: Vec<u8> = actions.iter().map(Action::kind).collect();
        kinds.sort_unstable();
        kinds.dedup();
        let kind = kinds[below(kinds.len())];
        let of_kind: Vec<usize> = (0..actions.len()).filter(|index| actions[*index].kind() == kind).collect();
        let action = actions.swap_remove(of_kind[below(of_kind.len())]);
        if let Some(next) = search.next_state(state, action) {
            return Some((action, next));
        }
    }
    None
}

fn broken(search: &Search, state: &State) -> Option<&'static str> {
    search
        .properties()
        .into_iter()
        .find(|property| !(property.condition)(search, state))
        .map(|property| property.name)
}

/// Leaves out one or two actions at a time, as long as the rest breaks the property.
fn shortened(search: &Search, mut path: Vec<Action>, property: &str) -> Vec<Action> {
    let breaks = |path: &Vec<Action>| {
        let take = |state: State, action: &Action| {
            let mut possible = Vec::new();
            search.actions(&state, &mut possible);
            search.next_state(&state, *possible.iter().find(|other| *other == action)?)
        };
        path.iter()
            .try_fold(search.init_states().remove(0), take)
            .is_some_and(|end| broken(search, &end) == Some(property))
    };
    loop {
        let pairs = (0..path.len()).flat_map(|one| (one..path.len()).map(move |other| [one, other]));
        let without = |pair: [usize; 2]| {
            (0..path.len()).filter(|index| !pair.contains(index)).map(|index| path[index]).collect()
        };
        match pairs.map(without).find(breaks) {
            Some(shorter) => path = shorter,
            None => return path,
        }
    }
}
