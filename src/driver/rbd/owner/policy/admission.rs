// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Whether the node may change data, as far as other writers are concerned. No I/O.
//!
//! [`Admission::after`] has all transitions, and [`decide`] judges the answers to a roll call.
//!
//! Two candidates can't both pass. Each one's call reaches the other, which either has been admitted and
//! refuses it, or has not, and then has to call again.

use std::time::Duration;

use super::motive::Holder;
use crate::driver::rbd::format::notify::ClientId;
use crate::driver::rbd::format::roll_call::{Card, Role};
use crate::driver::rbd::jobs::RETRY;

/// The pause in which another client ends a roll call or a write-back.
const MOMENT: Duration = Duration::from_millis(50);
/// The same for a roll call that waits for a silent client.
const SLOW_CALL: Duration = Duration::from_millis(1200);
/// The pause between two looks at a dead owner, whose lock only a write would break.
const DEAD_OWNER: Duration = Duration::from_secs(10);

/// The state of the node's writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Admission {
    /// The node has not had a writer.
    Absent,
    /// An export or a tool has not written yet. It refuses nobody.
    Idle,
    /// Writes wait for a roll call. The node refuses nobody.
    Candidate,
    /// A roll call has found no rival, but the owner of the lock has not answered. The node refuses
    /// newcomers.
    Waiting,
    /// The node may write. So may an image that is open for no node.
    #[default]
    Admitted,
    /// The node was admitted, but a successor may have started without seeing it. Writes wait for a roll
    /// call.
    Lapsed,
    /// The node never writes again: what its writer knows of the disk is outdated.
    Refused,
}

/// What happens to the node's writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    /// An export or a tool gets the node, or one of its writes is refused.
    Offer,
    /// A device gets the disk or is activated; an export or a tool begins to write.
    Ask,
    /// The roll call has to wait for the owner of the lock.
    Wait,
    /// The roll call has found no rival.
    Pass,
    /// Without the lock, the node has lost its watch, or may have answered a rival too late.
    Miss,
    /// The roll call has found a rival.
    Refuse,
    /// The writer has never come, as QEMU has got its refusal; a refused job ends; or a new device comes.
    Withdraw,
}

impl Admission {
    /// The state after an event.
    pub(super) fn after(self, event: Event) -> Self {
        match (self, event) {
            (_, Event::Withdraw) => Self::Absent,
            (Self::Refused, _) => Self::Refused,
            (_, Event::Offer) => Self::Idle,
            (_, Event::Ask) => Self::Candidate,
            (Self::Absent, _) => Self::Absent,
            (_, Event::Refuse) => Self::Refused,
            (Self::Candidate, Event::Wait) => Self::Waiting,
            (Self::Candidate | Self::Waiting | Self::Lapsed, Event::Pass) => Self::Admitted,
            (Self::Admitted, Event::Miss) => Self::Lapsed,
            (state, Event::Wait | Event::Pass | Event::Miss) => state,
        }
    }

    pub(super) fn allows_writes(self) -> bool {
        matches!(self, Self::Absent | Self::Admitted)
    }

    /// Whether the next roll call decides.
    pub(super) fn is_pending(self) -> bool {
        matches!(self, Self::Candidate | Self::Waiting | Self::Lapsed)
    }
}

/// What a roll call is made for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Occasion {
    /// A change of data waits for the admission.
    pub(crate) is_for_write: bool,
    /// In a full pool the caller waits, instead of failing.
    pub(crate) waits_for_space: bool,
}

impl Occasion {
    /// No request waits.
    pub(crate) const BACKGROUND: Self = Self { is_for_write: false, waits_for_space: true };
}

/// The answer of another client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(crate) client: u64,
    pub(crate) card: Card,
    /// The client is another node of this process.
    pub(crate) is_local: bool,
}

/// All that one roll call has found.
#[derive(Debug, Clone, Default)]
pub(crate) struct Roll {
    /// The role with which this client has called.
    pub(crate) claim: Role,
    /// The calls that it had heard by then.
    pub(crate) heard: Heard,
    /// The other client that had the lock before the call.
    pub(crate) owner: Option<(ClientId, Holder)>,
    pub(crate) answers: Vec<Answer>,
    pub(crate) silent: Vec<u64>,
    /// Each live client had the chance to renew its watch.
    pub(crate) is_complete: bool,
}

impl Roll {
    pub(crate) fn is_owner(&self, client: u64) -> bool {
        self.owner.is_some_and(|(owner, _)| owner.instance == client)
    }
}

/// Counts the calls of other clients. A lost watch counts in both numbers, as it may hide a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Heard {
    pub(super) writers: u64,
    /// The calls of writers that can't be admitted together with this node's.
    pub(super) rivals: u64,
    pub(super) last_rival: u64,
}

/// The client that has made a roll call, at the time of the decision.
#[derive(Debug, Clone, Default)]
pub(super) struct Caller {
    pub(super) instance: u64,
    pub(super) heard: Heard,
    /// A rival would refuse the node.
    pub(super) is_judged: bool,
    /// Its writer tolerates no other.
    pub(super) is_alone: bool,
    /// Its writer was admitted before.
    pub(super) is_veteran: bool,
    /// Its writer begins to change the base of a guest.
    pub(super) is_commit: bool,
    /// Its guest runs already: it waits for the owner of the lock, or has been activated without a verdict.
    pub(super) is_running: bool,
    /// Its guest is migrating here, or is being restored.
    pub(super) is_target: bool,
    /// See [`Card::is_unsure`].
    pub(super) is_unsure: bool,
    /// Its writer is a guest that may be moving here from another node of this process. A block job is a
    /// second writer: it would copy the image onto itself, and overwrite the guest's new data with old.
    pub(super) has_guest: bool,
    /// The map option `exclusive` is set.
    pub(super) is_exclusive: bool,
    /// With that option, the node takes the image from no writer that was there first.
    pub(super) is_newcomer: bool,
    /// The newcomer has seen that no client with librbd had the lock.
    pub(super) has_found_no_owner: bool,
    /// It breaks the lock of a dead owner.
    pub(super) breaks: bool,
    /// It is about to write to an image without a lock, whose handover would empty the others' caches.
    pub(super) awaits_caches: bool,
    /// The target of the node's own migration.
    pub(super) target: Option<u64>,
    /// The writers beside which the node was admitted on purpose.
    pub(super) companions: Vec<u64>,
}

/// What follows from a roll call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    Admit,
    Refuse(Answer),
    /// Another client is about to change its answer. Call again after this pause.
    Repeat(Duration),
    /// The owner of the lock doesn't answer. Call again after this pause.
    Wait(Duration),
    /// A missing watch proves nothing yet. Decide again when the roll [is complete](Roll::is_complete).
    Verify,
    /// Blocklist the owner, break its lock, and call again.
    Break,
}

impl Caller {
    /// The rule of QEMU's locks on files: a second writer is refused unless both share the image.
    fn is_refused_by(&self, answer: &Answer, roll: &Roll) -> bool {
        let is_moving = answer.is_local && self.has_guest && !self.is_exclusive;
        if is_moving || answer.card.yields && self.is_veteran || self.companions.contains(&answer.client) {
            return false;
        }
        match answer.card.role {
            Role::Reader | Role::Inactive | Role::Idle => false,
            // A target that can't say that it yields shares its disks until its VM runs.
            Role::Writer => (self.is_alone || self.is_newcomer) && self.target != Some(answer.client),
            Role::Alone | Role::Keeper => true,
            // A guest that was there first continues.
            Role::Base => {
                // An inactive node yields unless it has had the guest.
                let is_source = |it: &Answer| it.card.role == Role::Inactive && !it.card.yields;
                let has_source = self.is_target && roll.answers.iter().any(is_source);
                let was_first = self.is_running && !roll.is_owner(answer.client);
                self.is_commit || !(self.is_veteran || was_first || has_source)
            }
            // librbd may be a backup. It may also have taken the lock while this client waited for space, as
            // `rbd snap purge` does.
            Role::Unknown => self.is_newcomer && roll.is_owner(answer.client) && !self.has_found_no_owner,
        }
    }

    /// Of two writers that are both unsure, the one with the later connection continues.
    fn outlasts(&self, rival: &Answer) -> bool {
        // A veteran would pass a newcomer that waits, and so would never be refused.
        let refuses_rival = self.is_veteran || rival.card.yields;
        self.is_unsure && rival.card.is_unsure && refuses_rival && rival.client < self.instance
    }
}

/// Judges a roll call.
pub(super) fn decide(caller: &Caller, roll: &Roll) -> Verdict {
    if caller.is_judged {
        let rivals = roll.answers.iter().filter(|it| caller.is_refused_by(it, roll));
        // The owner comes first, as the lock has its address.
        match rivals.min_by_key(|rival| (caller.outlasts(rival), !roll.is_owner(rival.client))) {
            Some(rival) if caller.outlasts(rival) => return Verdict::Repeat(RETRY),
            Some(rival) => return Verdict::Refuse(rival.clone()),
            None if caller.heard.rivals == roll.heard.rivals => {}
            // One of two candidates has to pause, or each would interrupt the other again.
            None if caller.instance < caller.heard.last_rival => return Verdict::Repeat(Duration::ZERO),
            None => return Verdict::Repeat(if roll.silent.is_empty() { MOMENT } else { SLOW_CALL }),
        }
    }
    if caller.awaits_caches && roll.answers.iter().any(|answer| answer.card.is_dirty) {
        return Verdict::Repeat(MOMENT);
    }
    let needs_lock = caller.breaks || caller.is_exclusive;
    match roll.owner {
        Some((owner, Holder::Silent)) if caller.breaks && caller.target == Some(owner.instance) => {
            Verdict::Break
        }
        Some((_, Holder::Silent)) if needs_lock || caller.is_judged => Verdict::Wait(RETRY),
        Some((_, Holder::Dead)) if needs_lock && !roll.is_complete => Verdict::Verify,
        Some((_, Holder::Dead)) if caller.breaks => Verdict::Break,
        // The owner may be a frozen VM that doesn't share. With `exclusive` the claim breaks the lock.
        Some((_, Holder::Dead)) if caller.is_judged && !needs_lock => Verdict::Wait(DEAD_OWNER),
        _ if caller.is_newcomer && caller.is_judged && !roll.is_complete => Verdict::Verify,
        _ => Verdict::Admit,
    }
}

#[cfg(test)]
mod tests {
    use super::Admission::{Absent, Admitted, Candidate, Idle, Lapsed, Refused, Waiting};
    use super::*;

    const OTHER: u64 = 7;

    #[test]
    fn each_event_leads_from_each_state_as_the_table_says() {
        let states = [Absent, Idle, Candidate, Waiting, Admitted, Lapsed, Refused];
        for (event, expected) in [
            (Event::Offer, [Idle, Idle, Idle, Idle, Idle, Idle, Refused]),
            (Event::Ask, [Candidate, Candidate, Candidate, Candidate, Candidate, Candidate, Refused]),
            (Event::Wait, [Absent, Idle, Waiting, Waiting, Admitted, Lapsed, Refused]),
            (Event::Pass, [Absent, Idle, Admitted, Admitted, Admitted, Admitted, Refused]),
            (Event::Miss, [Absent, Idle, Candidate, Waiting, Lapsed, Lapsed, Refused]),
            (Event::Refuse, [Absent, Refused, Refused, Refused, Refused, Refused, Refused]),
            (Event::Withdraw, [Absent; 7]),
        ] {
            assert_eq!(states.map(|state| state.after(event)), expected, "{event:?}");
        }
    }

    fn sharing() -> Caller {
        Caller { instance: 5, is_judged: true, ..Caller::default() }
    }

    fn alone() -> Caller {
        Caller { is_alone: true, breaks: true, ..sharing() }
    }

    fn newcomer() -> Caller {
        Caller { is_exclusive: true, is_newcomer: true, ..sharing() }
    }

    fn answered(card: Card) -> Roll {
        Roll { answers: vec![Answer { client: OTHER, card, is_local: false }], ..Roll::default() }
    }

    fn owned(holder: Holder, roll: Roll) -> Roll {
        Roll { owner: Some((ClientId { instance: OTHER, handle: 1 }, holder)), ..roll }
    }

    fn is_refused(caller: &Caller, roll: &Roll) -> bool {
        matches!(decide(caller, roll), Verdict::Refuse(_))
    }

    #[test]
    fn second_writer_is_refused_unless_both_share() {
        for (role, expected) in [
            (Role::Reader, [false; 3]),
            (Role::Inactive, [false; 3]),
            (Role::Idle, [false; 3]),
            (Role::Unknown, [false, false, true]),
            (Role::Writer, [false, true, true]),
            (Role::Alone, [true; 3]),
            (Role::Keeper, [true; 3]),
        ] {
            let roll = owned(Holder::Live, answered(Card::of(role)));
            assert_eq!(
                [sharing(), alone(), newcomer()].map(|it| is_refused(&it, &roll)),
                expected,
                "{role:?}"
            );
            assert_eq!(decide(&Caller { is_judged: false, ..alone() }, &roll), Verdict::Admit);
        }
    }

    #[test]
    fn client_that_yields_refuses_only_a_writer_that_was_never_admitted() {
        let roll = answered(Card { yields: true, ..Card::of(Role::Alone) });
        assert!(is_refused(&alone(), &roll));
        assert_eq!(decide(&Caller { is_veteran: true, ..alone() }, &roll), Verdict::Admit);
    }

    #[test]
    fn base_refuses_a_new_writer_and_any_commit() {
        let roll = answered(Card::of(Role::Base));
        let refused = [(false, false), (true, false), (true, true)]
            .map(|(is_veteran, is_commit)| is_refused(&Caller { is_veteran, is_commit, ..alone() }, &roll));
        assert_eq!(refused, [true, false, true]);
    }

    #[test]
    fn companion_and_sharing_target_refuse_nobody() {
        let (writer, other) = (answered(Card::of(Role::Writer)), answered(Card::of(Role::Alone)));
        assert!(!is_refused(&Caller { companions: vec![OTHER], ..alone() }, &other));
        let source = Caller { target: Some(OTHER), ..alone() };
        assert!(!is_refused(&source, &writer) && is_refused(&source, &other));
    }

    #[test]
    fn node_of_this_process_refuses_all_but_a_guest_that_moves() {
        let mut roll = answered(Card::of(Role::Alone));
        roll.answers[0].is_local = true;
        assert!(is_refused(&alone(), &roll) && !is_refused(&Caller { has_guest: true, ..alone() }, &roll));
    }

    #[test]
    fn of_two_unsure_writers_the_earlier_one_is_refused() {
        let roll = answered(Card { is_unsure: true, ..Card::of(Role::Alone) });
        let unsure = |instance| Caller { instance, is_unsure: true, is_veteran: true, ..alone() };
        assert!(is_refused(&unsure(OTHER - 1), &roll));
        assert_eq!(decide(&unsure(OTHER + 1), &roll), Verdict::Repeat(RETRY));
    }

    #[test]
    fn call_that_a_rival_has_crossed_is_repeated_by_one_of_the_two_at_once() {
        let heard = Heard { writers: 1, rivals: 1, last_rival: OTHER };
        let crossed = |instance, roll| decide(&Caller { instance, heard, ..alone() }, &roll);
        assert_eq!(crossed(OTHER - 1, Roll::default()), Verdict::Repeat(Duration::ZERO));
        assert_eq!(crossed(OTHER + 1, Roll::default()), Verdict::Repeat(MOMENT));
        assert_eq!(
            crossed(OTHER + 1, Roll { silent: vec![1], ..Roll::default() }),
            Verdict::Repeat(SLOW_CALL)
        );
    }

    #[test]
    fn writer_without_a_lock_waits_for_the_caches_of_others() {
        let roll = answered(Card { is_dirty: true, ..Card::of(Role::Writer) });
        assert_eq!(decide(&Caller { awaits_caches: true, ..sharing() }, &roll), Verdict::Repeat(MOMENT));
        assert_eq!(decide(&sharing(), &roll), Verdict::Admit);
    }

    #[test]
    fn owner_that_does_not_answer_is_awaited_or_broken() {
        use Verdict::{Admit, Break, Verify, Wait};
        let rolls = [(Holder::Silent, false), (Holder::Dead, false), (Holder::Dead, true)]
            .map(|(holder, is_complete)| owned(holder, Roll { is_complete, ..Roll::default() }));
        for (caller, expected) in [
            (Caller::default(), [Admit, Admit, Admit]),
            (sharing(), [Wait(RETRY), Wait(DEAD_OWNER), Wait(DEAD_OWNER)]),
            (alone(), [Wait(RETRY), Verify, Break]),
            (Caller { target: Some(OTHER), ..alone() }, [Break, Verify, Break]),
            (newcomer(), [Wait(RETRY), Verify, Admit]),
        ] {
            assert_eq!(rolls.each_ref().map(|roll| decide(&caller, roll)), expected, "{caller:?}");
        }
    }

    #[test]
    fn newcomer_needs_all_watchers() {
        assert_eq!(decide(&newcomer(), &Roll::default()), Verdict::Verify);
        assert_eq!(decide(&newcomer(), &Roll { is_complete: true, ..Roll::default() }), Verdict::Admit);
    }
}
