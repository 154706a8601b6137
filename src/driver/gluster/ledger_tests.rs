// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

use proptest::prelude::*;

use super::*;

const PHASES: [Phase; 7] =
    [Phase::Ready, Phase::Drop, Phase::Lock, Phase::Measure, Phase::Compare, Phase::Count, Phase::Resend];
const FAULTS: [Fault; 5] = [Fault::Length, Fault::Quorum, Fault::Switch, Fault::Outage, Fault::Sync];

fn fault(fault: Fault) -> Event {
    Event::Fault(fault, Errno::ENOSPC)
}

fn after(mut ledger: Ledger, events: &[Event]) -> Ledger {
    events.iter().for_each(|event| ledger.apply(*event));
    ledger
}

fn claimed(keeps: bool, writing: Writing) -> Ledger {
    let ledger = Ledger::new(keeps);
    let claim = Event::Claimed(ledger.mark(), writing);
    after(ledger, &[Event::Sets(writing), claim, Event::Signed, Event::Holds(writing)])
}

fn changed(ledger: Ledger) -> Ledger {
    after(ledger, &[Event::Changed(512), Event::Acknowledged])
}

fn stepped(ledger: Ledger, outcome: Outcome) -> Ledger {
    after(ledger, &[Event::Stepped(ledger.mark(), outcome)])
}

/// A node with a change at risk, in `phase` after an outage.
fn in_phase(phase: Phase) -> Ledger {
    let mut ledger = after(changed(claimed(true, Writing::Alone)), &[fault(Fault::Outage)]);
    while ledger.phase != phase {
        ledger = stepped(ledger, Outcome::Missing);
    }
    ledger
}

#[test]
fn steps_follow_the_table() {
    for (phase, outcome, next) in [
        (Phase::Drop, Outcome::Done, Phase::Lock),
        (Phase::Lock, Outcome::Done, Phase::Measure),
        (Phase::Measure, Outcome::Done, Phase::Compare),
        (Phase::Compare, Outcome::Done, Phase::Resend),
        (Phase::Compare, Outcome::Missing, Phase::Count),
        (Phase::Compare, Outcome::Lost, Phase::Ended),
        (Phase::Count, Outcome::Done, Phase::Resend),
        (Phase::Resend, Outcome::Done, Phase::Ready),
    ] {
        assert_eq!(stepped(in_phase(phase), outcome).phase, next, "{phase:?} {outcome:?}");
    }
}

#[test]
fn measure_is_the_last_step_without_a_copy_to_compare() {
    let (clean, blind) = (claimed(true, Writing::Alone), changed(claimed(false, Writing::Alone)));
    let inherited = changed(clean).reopened(true, true);
    for (ledger, cause, steps, end) in [
        (changed(clean), Fault::Length, 1, Phase::Ready),
        (clean, Fault::Outage, 3, Phase::Ready),
        (blind, Fault::Outage, 3, Phase::Ready),
        (inherited, Fault::Outage, 3, Phase::Ended),
        (blind, Fault::Sync, 0, Phase::Ended),
    ] {
        let last =
            (0..steps).fold(after(ledger, &[fault(cause)]), |ledger, _| stepped(ledger, Outcome::Done));
        assert_eq!(last.phase, end, "{cause:?} {ledger:?}");
    }
}

#[test]
fn fault_begins_the_recovery_again_and_voids_the_step_in_flight() {
    for phase in PHASES.into_iter().filter(|phase| *phase != Phase::Drop) {
        let ledger = in_phase(phase);
        let late = Event::Stepped(ledger.mark(), Outcome::Done);
        assert_eq!(after(ledger, &[fault(Fault::Quorum), late]).phase, Phase::Drop, "{phase:?}");
    }
}

#[test]
fn first_fsync_counts_only_after_a_single_change_of_a_quorum() {
    for first in FAULTS {
        for second in FAULTS.map(Some).into_iter().chain([None]) {
            let faults: Vec<_> = [Some(first), second].into_iter().flatten().collect();
            let events: Vec<_> = faults.iter().copied().map(fault).collect();
            let ledger = after(changed(claimed(true, Writing::Alone)), &events);
            let serious: Vec<_> = faults.into_iter().filter(|fault| *fault != Fault::Length).collect();
            let counts = serious.is_empty() || serious == [Fault::Quorum];
            assert_eq!(ledger.would_count(ledger.mark()), counts, "{first:?} {second:?}");
        }
    }
}

#[test]
fn company_begins_the_comparison_again_and_ends_a_node_whose_brick_has_failed_an_fsync() {
    for (cause, end) in [(Fault::Outage, Phase::Compare), (Fault::Sync, Phase::Ended)] {
        let mut ledger = after(changed(claimed(true, Writing::Shared)), &[fault(cause)]);
        while ledger.phase != Phase::Resend {
            ledger = stepped(ledger, Outcome::Done);
        }
        let ledger = after(ledger, &[Event::Company, Event::Stepped(ledger.mark(), Outcome::Done)]);
        assert_eq!((ledger.phase, stepped(ledger, Outcome::Done).phase), (Phase::Measure, end));
    }
}

#[test]
fn only_a_request_replaces_data() {
    let ledger = in_phase(Phase::Count);
    assert_eq!(
        [Actor::Keeper, Actor::Read].map(|actor| ledger.step(actor)),
        [Step::Go, Step::Recover(Phase::Count)]
    );
}

#[test]
fn treatment_depends_on_the_claim_and_on_whether_the_change_has_left_the_client() {
    use Treatment::{Restore, Skip, Verify};
    for (writing, has_company, is_confirmed, after_outage, after_switch) in [
        (Writing::Alone, false, false, Restore, Restore),
        (Writing::Alone, false, true, Restore, Restore),
        (Writing::Shared, false, false, Restore, Restore),
        (Writing::Shared, false, true, Verify, Skip),
        (Writing::Shared, true, false, Verify, Verify),
        (Writing::Shared, true, true, Verify, Skip),
    ] {
        let ledger = changed(claimed(true, writing));
        let events =
            [has_company.then_some(Event::Company), is_confirmed.then_some(Event::Confirmed(ledger.mark()))];
        let ledger = after(ledger, &events.into_iter().flatten().collect::<Vec<_>>());
        let found = [Fault::Outage, Fault::Switch]
            .map(|cause| after(ledger, &[fault(cause)]).treatment(ledger.changed));
        assert_eq!(found, [after_outage, after_switch], "{writing:?} {has_company} {is_confirmed}");
    }
}

#[test]
fn checksums_replace_copies_up_to_a_limit() {
    let ledger = claimed(true, Writing::Shared);
    let chores = [1, SYNC_BYTES, MAX_BYTES].map(|bytes| {
        let ledger = after(ledger, &[Event::Changed(bytes), Event::Acknowledged]);
        (ledger.chore(true), ledger.chore_for_room())
    });
    let [confirm, sync] = [Chore::Confirm, Chore::Sync];
    assert_eq!(chores, [(Some(confirm), confirm), (Some(sync), confirm), (Some(sync), sync)]);
}

#[test]
fn changes_that_a_wider_claim_may_not_restore_are_synced_at_once() {
    let found = [&[][..], &[Event::Company]].map(|events| {
        let ledger = after(changed(claimed(true, Writing::Shared)), events);
        let wider = after(ledger, &[Event::Claimed(ledger.mark(), Writing::Alone)]);
        (wider.treatment(wider.changed), wider.chore(false))
    });
    assert_eq!(found, [(Treatment::Restore, None), (Treatment::Verify, Some(Chore::SyncPatiently))]);
}

#[test]
fn wider_claim_cancels_no_renewal() {
    let ledger = after(claimed(true, Writing::Shared), &[Event::LocksUnsure, Event::Sets(Writing::Alone)]);
    let events = [Event::Claimed(ledger.mark(), Writing::Alone), Event::Signed, Event::Holds(Writing::Alone)];
    assert_eq!(after(ledger, &events).step(Actor::Keeper), Step::Renew);
}

#[test]
fn locks_that_a_recovery_took_before_a_wider_claim_do_not_count() {
    let ledger = in_phase(Phase::Lock);
    let events =
        [Event::Claimed(ledger.mark(), Writing::Alone), Event::Stepped(ledger.mark(), Outcome::Done)];
    assert_eq!(after(ledger, &events).step(Actor::Keeper), Step::Recover(Phase::Lock));
}

#[test]
fn keeper_pauses_longer_after_each_failure_until_the_connections_change() {
    let mut ledger = in_phase(Phase::Lock);
    let pauses = [(); 7].map(|()| {
        ledger.apply(Event::KeeperFailed);
        let ticks = std::iter::from_fn(|| {
            (ledger.step(Actor::Keeper) == Step::Go).then(|| ledger.apply(Event::Tick(false)))
        });
        ticks.count()
    });
    assert_eq!(pauses, [1, 2, 4, 8, 16, 20, 20]);
    let ledger = after(ledger, &[Event::KeeperFailed, Event::LocksUnsure]);
    assert_eq!(ledger.step(Actor::Keeper), Step::Recover(Phase::Lock));
}

/// Performs the step of `actor`, which succeeds.
fn perform(ledger: &mut Ledger, actor: Actor) {
    let mark = ledger.mark();
    match (ledger.step(actor), actor) {
        (Step::Claim(writing), _) => {
            *ledger = after(*ledger, &[Event::Sets(writing), Event::Claimed(mark, writing)])
        }
        (Step::Sign, _) => ledger.apply(Event::Signed),
        (Step::Hold, _) => ledger.apply(Event::Holds(ledger.form().unwrap())),
        (Step::Renew, _) => ledger.apply(Event::Renewed),
        (Step::Recover(phase), _) => {
            if phase == Phase::Resend {
                ledger.apply(Event::Synced(mark));
            }
            ledger.apply(Event::Stepped(mark, Outcome::Done));
        }
        (Step::Go, Actor::Change) => *ledger = changed(*ledger),
        (Step::Go, Actor::Flush) => ledger.apply(Event::Synced(mark)),
        (Step::Go | Step::Fail(_), _) => {}
    }
}

proptest! {
    #[test]
    fn changes_have_a_checked_claim_and_the_node_recovers(
        choices in prop::collection::vec(0..16_usize, 0..60),
    ) {
        let (mut ledger, mut is_checked) = (Ledger::new(true), true);
        for choice in choices {
            let before = ledger;
            match choice {
                0..5 => ledger.apply(fault(FAULTS[choice])),
                5..8 => {
                    ledger.apply(Event::Sets([Writing::None, Writing::Shared, Writing::Alone][choice % 3]));
                }
                8 => ledger.apply(Event::Tick(true)),
                _ => {
                    let actors = [Actor::Change, Actor::Keeper, Actor::Flush, Actor::Read];
                    perform(&mut ledger, actors[choice % 4]);
                }
            }
            let has_claimed = before.held() == Writing::None && ledger.held() != Writing::None;
            is_checked &= !(1..5).contains(&choice);
            is_checked |= has_claimed || before.phase == Phase::Lock && ledger.phase == Phase::Measure;
            let may_change = ledger.step(Actor::Change) == Step::Go;
            let has_claim = ledger.held() != Writing::None && ledger.claim.is_signed;
            prop_assert!(!may_change || is_checked && has_claim);
            prop_assert!(!ledger.is_at_risk() || ledger.held() != Writing::None);
        }
        (0..10).for_each(|_| perform(&mut ledger, Actor::Change));
        prop_assert_eq!(ledger.step(Actor::Change), Step::Go);
    }
}
