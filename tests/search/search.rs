// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! An exhaustive search over the quorum's real ledger and roster: all sequences of events up to a depth, with
//! no promise that any child is in sync.
//! `world/` has the disks, the events and the properties, and for children with superblocks the crashes and
//! opens.
//!
//! Usage: `search [--long] [PART-OF-NAME]`, or `search CHILDREN THRESHOLD fifo|quorum SECTORS OVERLAP
//!            all|main DEPTH [set]`.

#[expect(dead_code, reason = "the search needs only a part")]
#[path = "../../src/errno.rs"]
mod errno;
#[expect(dead_code, reason = "the search needs only a part")]
#[path = "../../src/range.rs"]
mod range;

#[expect(dead_code, reason = "the search needs only a part")]
#[path = "../../src/driver"]
mod driver {
    pub mod quorum {
        pub mod ledger;
        pub mod roster;
        #[expect(unused_imports, reason = "likewise")]
        pub mod superblock;
        pub mod vote;
    }
}

mod walk;
mod world;

use std::collections::HashSet;
use std::hash::{Hash, Hasher};
use std::process::ExitCode;
use std::sync::{Arc, Mutex};

use stateright::{Checker, HasDiscoveries, Model, Property};

use driver::quorum::ledger::{Ledger, Rules};
use world::{
    Action, COPIES_NEW_DATA, HEALS, IS_AVAILABLE, KEEPS_DATA, KNOWS_ROLES, NEEDS_NO_COMMAND, OPENS, OUTVOTES,
    OldRule, Outside, READS_NEW_DATA, RESTORES_WELL, SPARES_OTHERS, Setup, World,
};

/// A depth at which no search has new states.
const UNLIMITED: usize = 1000;

/// The searches of each threshold and read pattern: children, sectors, overlap, all events, and the depths of
/// the short and the long run.
const SEARCHES: [(usize, usize, usize, bool, [usize; 2]); 9] = [
    (2, 1, 0, false, [6, UNLIMITED]),
    (2, 1, 1, false, [4, 8]),
    (2, 1, 2, false, [3, 6]),
    (2, 2, 0, false, [4, 7]),
    (3, 1, 0, false, [3, 7]),
    (3, 2, 0, false, [3, 5]),
    (2, 1, 1, true, [3, 5]),
    (2, 2, 1, true, [2, 4]),
    (3, 2, 1, true, [2, 3]),
];

/// The searches of children with superblocks: children, threshold, and then as above. One action may write
/// several records.
const SET_SEARCHES: [(usize, usize, usize, usize, bool, [usize; 2]); 9] = [
    (2, 1, 1, 0, false, [3, 4]),
    (2, 1, 2, 1, false, [2, 3]),
    (2, 2, 1, 0, false, [3, 4]),
    (3, 1, 1, 0, false, [2, 3]),
    (3, 2, 1, 0, false, [2, 3]),
    (3, 2, 2, 1, false, [2, 3]),
    (2, 1, 1, 0, true, [3, 4]),
    (2, 1, 2, 0, true, [2, 3]),
    (3, 2, 1, 0, true, [2, 3]),
];

/// The searches of sets whose QEMU lives for ever: children, threshold, sectors, overlap, and the depths.
const IMMORTAL_SEARCHES: [(usize, usize, usize, usize, [usize; 2]); 5] = [
    (2, 1, 1, 0, [5, 8]),
    (2, 1, 1, 2, [4, 6]),
    (2, 1, 2, 1, [3, 5]),
    (3, 2, 1, 0, [4, 6]),
    (3, 2, 2, 1, [3, 4]),
];

/// The depth of the random walks through each of these, and how many states they visit in the short and the
/// long run.
const WALK: usize = 30;
const WALKED_STATES: [usize; 2] = [15_000, 1_500_000];

#[derive(Debug, Clone)]
struct State {
    /// Many states share a ledger, so it is kept once, and its address identifies it.
    ledger: Arc<Ledger>,
    outside: Outside,
    /// The number of events on the shortest way here, as one thread searches breadth first.
    depth: usize,
}

impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (Arc::as_ptr(&self.ledger), &self.outside).hash(hasher);
    }
}

impl PartialEq for State {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.ledger, &other.ledger) && self.outside == other.outside
    }
}

struct Search {
    setup: Setup,
    depth: usize,
    ledgers: Mutex<HashSet<Arc<Ledger>>>,
}

impl Search {
    fn world(&self, state: &State) -> World<'_> {
        World {
            setup: &self.setup,
            ledger: Ledger::clone(&state.ledger),
            outside: state.outside.clone(),
            fault: None,
        }
    }

    fn state(&self, mut world: World<'_>, depth: usize) -> State {
        world.renumber();
        let mut ledgers = self.ledgers.lock().unwrap();
        let ledger = ledgers.get(&world.ledger).cloned().unwrap_or_else(|| {
            let ledger = Arc::new(world.ledger.clone());
            ledgers.insert(Arc::clone(&ledger));
            ledger
        });
        State { ledger, outside: world.outside, depth }
    }
}

impl Model for Search {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![self.state(World::new(&self.setup), 0)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.depth < self.depth {
            self.world(state).actions(actions);
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut world = self.world(state);
        world.act(action)?;
        // Many actions change nothing.
        (world.outside != state.outside || world.ledger != *state.ledger)
            .then(|| self.state(world, state.depth + 1))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(KEEPS_DATA, |search: &Self, state| search.world(state).keeps_data()),
            Property::always(COPIES_NEW_DATA, |_, state: &State| {
                state.outside.broken != Some(COPIES_NEW_DATA)
            }),
            Property::always(RESTORES_WELL, |_, state: &State| state.outside.broken != Some(RESTORES_WELL)),
            Property::always(READS_NEW_DATA, |search: &Self, state: &State| {
                state.outside.broken != Some(READS_NEW_DATA) && search.world(state).reads_new_data()
            }),
            Property::always(OPENS, |_, state: &State| state.outside.broken != Some(OPENS)),
            Property::always(SPARES_OTHERS, |_, state: &State| state.outside.broken != Some(SPARES_OTHERS)),
            Property::always(KNOWS_ROLES, |_, state: &State| state.outside.roster.agrees_with(&state.ledger)),
            Property::always(IS_AVAILABLE, |search: &Self, state| search.world(state).is_available()),
            Property::always(OUTVOTES, |search: &Self, state| search.world(state).outvotes()),
            Property::always(NEEDS_NO_COMMAND, |search: &Self, state| search.world(state).needs_no_command()),
            Property::always(HEALS, |search: &Self, state| search.world(state).heals()),
        ]
    }
}

/// One search, and the property that it has to find broken, if any.
struct Case {
    setup: Setup,
    depth: usize,
    /// If set, random walks of that depth visit so many states, in place of the exhaustive search.
    walked_states: Option<usize>,
    breaks: Option<&'static str>,
}

impl Case {
    fn new(
        children: usize,
        threshold: usize,
        is_fifo: bool,
        sectors: usize,
        overlap: usize,
        depth: usize,
    ) -> Self {
        let setup = Setup {
            children,
            sectors,
            rules: Rules { threshold, is_fifo },
            overlap,
            has_forgotten: false,
            has_all_events: true,
            has_superblocks: false,
            is_immortal: false,
            old_rule: None,
        };
        Self { setup, depth, walked_states: None, breaks: None }
    }

    fn with_all_events(mut self, has_all_events: bool) -> Self {
        self.setup.has_all_events = has_all_events;
        self
    }

    fn with_superblocks(mut self, has_superblocks: bool) -> Self {
        self.setup.has_superblocks = has_superblocks;
        self
    }

    fn with_immortal_qemu(mut self) -> Self {
        self.setup.is_immortal = true;
        self.with_all_events(false).with_superblocks(true)
    }

    fn with_forgotten_child(mut self) -> Self {
        self.setup.has_forgotten = true;
        self
    }

    fn with_old_rule(mut self, rule: OldRule, breaks: &'static str) -> Self {
        (self.setup.old_rule, self.breaks) = (Some(rule), Some(breaks));
        self
    }

    fn name(&self) -> String {
        let Setup {
            children,
            sectors,
            rules,
            overlap,
            has_forgotten,
            has_all_events,
            has_superblocks,
            is_immortal,
            old_rule,
        } = self.setup;
        let pattern = if rules.is_fifo { "fifo" } else { "quorum" };
        let forgotten = if has_forgotten { ", a child is stale from an earlier open" } else { "" };
        let events = if has_all_events { "all events" } else { "main events" };
        let events = if is_immortal { "QEMU lives" } else { events };
        let set = if has_superblocks { ", superblocks" } else { "" };
        let set = if self.walked_states.is_some() { ", superblocks, random walks" } else { set };
        let rule = old_rule
            .zip(self.breaks)
            .map(|(rule, property)| format!(", the old rule {rule:?} breaks: {property}"));
        let rule = rule.unwrap_or_default();
        format!(
            "search: {} of {children}, {pattern}, sectors {sectors}, overlap {overlap}, \
             {events}{set}{forgotten}{rule}",
            rules.threshold
        )
    }

    /// Searches, and prints the result. Returns whether it is as expected.
    fn run(&self) -> bool {
        let end = self
            .breaks
            .map_or(HasDiscoveries::AnyFailures, |property| HasDiscoveries::AnyOf([property].into()));
        let search = Search { setup: self.setup, depth: self.depth, ledgers: Mutex::default() };
        if let Some(steps) = self.walked_states {
            return walk::run(&search, &self.name(), steps);
        }
        let checker = search.checker().threads(1).finish_when(end).spawn_bfs().join();
        let mut found = checker.discoveries();
        found.retain(|property, _| self.breaks.is_none_or(|expected| expected == *property));
        let is_ok = found.is_empty() == self.breaks.is_none();
        println!("{} - {}", if is_ok { "ok" } else { "not ok" }, self.name());
        let depth = checker.max_depth() - 1;
        let extent = if found.is_empty() && depth < self.depth { ", all that can be reached" } else { "" };
        println!(
            "# depth {depth}, {} states{extent}, {} transitions",
            checker.unique_state_count(),
            checker.state_count()
        );
        for (property, path) in found {
            println!("# broken: {property}");
            path.into_actions().iter().for_each(|action| println!("#   {action:?}"));
        }
        is_ok
    }
}

fn cases(is_long: bool) -> Vec<Case> {
    let after_a_crash = || Case::new(3, 2, false, 1, 0, 2).with_all_events(false).with_superblocks(true);
    let mut cases = vec![
        Case::new(2, 1, true, 1, 0, 10)
            .with_all_events(false)
            .with_old_rule(OldRule::CopiesAreShared, KEEPS_DATA),
        Case::new(3, 2, false, 1, 0, 10)
            .with_forgotten_child()
            .with_old_rule(OldRule::OutdatedChildrenVote, KEEPS_DATA),
        Case::new(2, 1, true, 1, 0, 10)
            .with_all_events(false)
            .with_old_rule(OldRule::OnlyFlushesShowLosses, READS_NEW_DATA),
        Case::new(3, 2, false, 1, 0, 10)
            .with_all_events(false)
            .with_old_rule(OldRule::FailedWritesLeaveNoTrace, HEALS),
        Case::new(2, 1, true, 1, 0, 10).with_old_rule(OldRule::AddedChildrenAreNotRead, SPARES_OTHERS),
        after_a_crash().with_old_rule(OldRule::OnlyTheFirstMemberCounts, OUTVOTES),
        after_a_crash().with_old_rule(OldRule::OnlyTheFirstMemberCounts, IS_AVAILABLE),
        Case::new(3, 2, false, 1, 0, 4)
            .with_immortal_qemu()
            .with_old_rule(OldRule::WritesAreNotKept, NEEDS_NO_COMMAND),
        Case::new(3, 2, false, 1, 0, if is_long { 6 } else { 4 }).with_forgotten_child(),
    ];
    if is_long {
        let case = Case::new(2, 1, true, 1, 0, 4).with_all_events(false).with_superblocks(true);
        cases.push(case.with_old_rule(OldRule::ConnectionsOutliveTheirSession, READS_NEW_DATA));
    }
    for (children, sectors, overlap, has_all_events, depths) in SEARCHES {
        for (threshold, is_fifo) in
            (1..=children).flat_map(|threshold| [(threshold, true), (threshold, false)])
        {
            let case =
                Case::new(children, threshold, is_fifo, sectors, overlap, depths[usize::from(is_long)]);
            cases.push(case.with_all_events(has_all_events));
        }
    }
    let of_set = |children, threshold, sectors, overlap, depths: [usize; 2]| {
        Case::new(children, threshold, threshold == 1, sectors, overlap, depths[usize::from(is_long)])
    };
    let mortal = SET_SEARCHES.map(|(children, threshold, sectors, overlap, has_all_events, depths)| {
        of_set(children, threshold, sectors, overlap, depths)
            .with_all_events(has_all_events)
            .with_superblocks(true)
    });
    let immortal = IMMORTAL_SEARCHES.map(|(children, threshold, sectors, overlap, depths)| {
        of_set(children, threshold, sectors, overlap, depths).with_immortal_qemu()
    });
    for case in mortal.into_iter().chain(immortal) {
        cases.push(Case { depth: WALK, walked_states: Some(WALKED_STATES[usize::from(is_long)]), ..case });
        cases.push(case);
    }
    cases
}

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let number = |word: &String| word.parse().expect("a number");
    let cases =
        if let [children, threshold, pattern, sectors, overlap, events, depth, set @ ..] = words.as_slice() {
            vec![
                Case::new(
                    number(children),
                    number(threshold),
                    pattern == "fifo",
                    number(sectors),
                    number(overlap),
                    number(depth),
                )
                .with_all_events(events == "all")
                .with_superblocks(set == ["set"]),
            ]
        } else {
            let (options, parts): (Vec<_>, Vec<_>) = words.iter().partition(|word| *word == "--long");
            let is_named = |case: &Case| parts.iter().all(|part| case.name().contains(*part));
            cases(!options.is_empty()).into_iter().filter(is_named).collect()
        };
    ExitCode::from(u8::from(cases.iter().filter(|case| !case.run()).count() > 0))
}
