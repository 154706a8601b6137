// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The fence and the length that the nodes of one image share in this process. No I/O.
//!
//! QEMU can hand a guest from one node to another without a request, and may abort if that fails. So:
//!
//! - A node that has had a guest, a format or an overlay is a *witness*.
//! - A node asks the other witnesses each time it has got the lock, and before it breaks one or begins an
//!   operation. While it has the lock, nobody can break theirs. One that has given its lock up needs no
//!   question.
//! - An operator may blocklist a witness without a lock, too. So after a change of its users a node asks all
//!   of them before each step, until it has the lock or writes to an image without one.
//! - A witness that has no such user any more is dismissed then. One that stays down fences the others.
//! - A node doesn't blocklist a sibling: it would inherit that fence. So writes wait for a silent one, whose
//!   own writes may still be on their way.
//! - A witness asks once more when it is closed. Its fence lasts until all nodes of the image are closed.

use std::collections::HashMap;
use std::fmt;
use std::ptr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use crate::driver::rbd::cluster::header::Header;
use crate::driver::rbd::error::{Error, Rival};
use crate::driver::rbd::jobs::RETRY;
use crate::driver::rbd::refusal::Users;
use crate::errno::Errno;
use crate::host::stats::Wait;
use crate::host::{Mutex, Request};

/// The first and the longest pause between two looks at the answers.
const FIRST_PAUSE: Duration = Duration::from_millis(1);
const LONGEST_PAUSE: Duration = Duration::from_millis(100);
/// How long the main loop waits for them. A witness may need it to complete a request.
const MAIN_LOOP_TIMEOUT: Duration = Duration::from_secs(30);

/// What a witness has learned from the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Standing {
    #[default]
    Good,
    /// The question has timed out.
    Unknown,
    /// The witness continues if it still has the lock when the entry is gone.
    Blocklisted,
    Fenced,
}

/// What a node asks its siblings for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Intent {
    /// A step without the lock. That may stay with a sibling, which a successor would fence alone.
    Lock,
    /// Changes of data. The cluster has granted the lock, if the image has one.
    Write,
}

/// What a node sees of another one. Each method runs under the group's mutex, and does not block.
pub(crate) trait Sibling: fmt::Debug + Send + Sync {
    fn fence(&self) -> &Fence;
    /// Whether the node is fenced, or has a lock that may have been broken.
    fn may_be_fenced(&self) -> bool;
    fn has_lock(&self) -> bool;
    /// Whether the node is this client, and may still write.
    fn is_live_client(&self, client: u64) -> bool;
}

#[derive(Debug, Default)]
struct Member {
    /// Upgraded only under the group's mutex, as the worker has to drop the last reference.
    sibling: Option<Weak<dyn Sibling>>,
    /// A reopen on a new connection makes a second member for the same node.
    node: u64,
    users: Users,
    /// The number of the last change of the users.
    changed: u64,
    is_witness: bool,
    is_closing: bool,
    /// The numbers of the last question, and of the last one that `standing` answers.
    asked: u64,
    answered: u64,
    standing: Standing,
    /// The length that another node has set since this one last has.
    length: Option<Length>,
    /// The node has read the header since.
    is_length_read: bool,
}

impl Member {
    fn sibling(&self) -> Option<Arc<dyn Sibling>> {
        self.sibling.as_ref()?.upgrade()
    }
}

/// A raw size that QEMU has given the image through one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Length {
    pub(crate) size: i64,
    /// A truncation has set it. A write only shows that the image is at least that long.
    pub(crate) is_exact: bool,
}

/// The nodes of one image.
#[derive(Debug, Default)]
struct Group {
    members: HashMap<u64, Member>,
    /// Numbers members, changes and questions in their order.
    counter: u64,
    is_fenced: bool,
}

impl Group {
    fn next_number(&mut self) -> u64 {
        self.counter = self.counter.saturating_add(1);
        self.counter
    }

    fn witnesses_for(&mut self, id: u64) -> impl Iterator<Item = &mut Member> {
        let node = self.members.get(&id).map(|own| own.node);
        self.members.values_mut().filter(move |other| other.is_witness && Some(other.node) != node)
    }

    fn ask(&mut self, id: u64, asks_all: bool) -> u64 {
        let question = self.next_number();
        for witness in self.witnesses_for(id) {
            let sibling = witness.sibling();
            if asks_all || sibling.as_deref().is_none_or(Sibling::may_be_fenced) {
                witness.asked = question;
                sibling.inspect(|sibling| sibling.fence().summon());
            }
        }
        question
    }

    /// Passes the fence of a member on. The owner of the lock has no successor, and learns of it at its next
    /// acquisition.
    fn fence(&mut self, id: u64) {
        self.is_fenced = true;
        let others = self.members.iter().filter(|(other, _)| **other != id);
        for sibling in others.filter_map(|(_, it)| it.sibling()) {
            sibling.fence().is_due.fetch_or(!sibling.has_lock(), Ordering::AcqRel);
        }
    }

    /// Whether other nodes are open, and no reopen has replaced the member.
    fn has_heirs(&self, own: &Member) -> bool {
        let open = || self.members.values().filter(|it| !it.is_closing && !ptr::eq(*it, own));
        open().next().is_some() && open().all(|it| it.node != own.node)
    }

    fn set_length(&mut self, id: u64, new: Length) {
        for (other, member) in &mut self.members {
            let earlier = member.length.filter(|_| !new.is_exact);
            let merged = earlier.map_or(new, |old| Length { size: old.size.max(new.size), ..old });
            member.length = if *other == id { earlier.map(|_| merged) } else { Some(merged) };
            member.is_length_read = false;
        }
    }

    /// The worst answer to a question; `None` while one is missing.
    fn answer(&mut self, id: u64, question: u64) -> Option<Standing> {
        if self.is_fenced {
            return Some(Standing::Fenced);
        }
        self.witnesses_for(id).filter(|it| it.asked >= question).try_fold(Standing::Good, |worst, it| {
            (it.answered >= question).then_some(if worst == Standing::Good { it.standing } else { worst })
        })
    }
}

/// Has a node answer its [`Fence::question`]. Runs under the group's mutex, and does not block.
struct Summons(Box<dyn Fn() + Send + Sync>);

impl fmt::Debug for Summons {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Summons")
    }
}

/// One node's part in the fence of its image.
#[derive(Debug, Default)]
pub(crate) struct Fence {
    /// Unset if the image is open for no node.
    membership: OnceLock<(Arc<Mutex<Group>>, u64)>,
    is_due: AtomicBool,
    is_down: AtomicBool,
    summons: OnceLock<Summons>,
}

impl Fence {
    /// Joins the group of another node, or begins one.
    pub(crate) fn join(&self, own: Weak<impl Sibling + 'static>, sibling: Option<&Self>) {
        let group = sibling.and_then(|it| it.membership.get()).map(|(group, _)| Arc::clone(group));
        let group = group.unwrap_or_default();
        let id = group.lock().next_number();
        let member = Member { sibling: Some(own), node: id, ..Member::default() };
        group.lock().members.insert(id, member);
        self.membership.get_or_init(|| (group, id));
        self.is_due.store(sibling.is_some(), Ordering::Release);
    }

    /// See [`Summons`].
    pub(crate) fn set_summons(&self, summons: impl Fn() + Send + Sync + 'static) {
        self.summons.get_or_init(|| Summons(Box::new(summons)));
    }

    fn summon(&self) {
        self.summons.get().inspect(|summons| summons.0());
    }

    fn with_group<T>(&self, act: impl FnOnce(&mut Group, u64) -> T) -> Option<T> {
        self.membership.get().map(|(group, id)| act(&mut group.lock(), *id))
    }

    fn with_member<T>(&self, act: impl FnOnce(&mut Member) -> T) -> Option<T> {
        self.with_group(|group, id| group.members.get_mut(&id).map(act)).flatten()
    }

    /// Makes this the same node as `old`, on a new connection.
    pub(crate) fn take_over(&self, old: &Self) {
        if let Some(history) = old.with_member(|old| (old.node, old.users, old.is_witness, old.length)) {
            self.with_member(|own| (own.node, own.users, own.is_witness, own.length) = history);
            self.is_due.store(old.is_due(), Ordering::Release);
            self.is_down.store(old.is_down(), Ordering::Release);
        }
    }

    /// Records the users that QEMU has prepared. Their roll call precedes the commit.
    pub(crate) fn prepare_users(&self, users: Users) {
        self.with_group(|group, id| {
            let (number, is_shared) = (group.next_number(), group.members.len() > 1 || group.is_fenced);
            if let Some(own) = group.members.get_mut(&id).filter(|own| own.users != users) {
                own.changed = number;
                self.is_due.fetch_or(is_shared, Ordering::AcqRel);
            }
        });
    }

    /// Records the users that QEMU has committed.
    pub(crate) fn set_users(&self, users: Users) {
        self.prepare_users(users);
        self.with_member(|own| (own.users, own.is_witness) = (users, own.is_witness || users.remembers));
    }

    /// Whether each step needs [`Fence::confirm`]. Cheap enough for each write.
    pub(crate) fn is_due(&self) -> bool {
        self.is_due.load(Ordering::Acquire)
    }

    /// Whether the node has inherited a fence.
    pub(super) fn is_down(&self) -> bool {
        self.is_down.load(Ordering::Acquire)
    }

    /// Whether a client is that of another node, and may still write.
    pub(super) fn is_live_sibling(&self, client: u64) -> bool {
        let is_it = |it: Arc<dyn Sibling>| it.is_live_client(client);
        let find = |group: &mut Group, id| {
            let node = group.members.get(&id).map(|own| own.node);
            group.members.values().any(|it| Some(it.node) != node && it.sibling().is_some_and(is_it))
        };
        self.with_group(find) == Some(true)
    }

    /// Tells the other nodes of a length that this one has set.
    pub(crate) fn set_length(&self, length: Length) {
        self.with_group(|group, id| group.set_length(id, length));
    }

    /// The length that other nodes have set.
    pub(crate) fn length(&self) -> Option<Length> {
        self.with_member(|own| own.length).flatten()
    }

    /// Records that the node has read the header, after [`Fence::length`] was `seen`.
    pub(crate) fn read_length(&self, seen: Option<Length>) {
        self.with_member(|own| own.is_length_read = own.length == seen);
    }

    /// Records that QEMU has been told of [`Fence::length`], or of a later size. A header that was read since
    /// needs no correction.
    pub(crate) fn forget_length(&self) {
        self.with_member(|own| {
            own.length =
                own.length.filter(|_| !own.is_length_read).map(|it| Length { is_exact: false, ..it });
        });
    }

    /// What is known without a question: whether the node's guest has inherited a fence, or may yet inherit
    /// that of a node which is being closed.
    pub(crate) fn inherited(&self) -> Standing {
        if !self.is_due() || self.with_member(|own| own.is_witness) != Some(true) {
            return Standing::Good;
        }
        let judge = |group: &mut Group, id| {
            let may_inherit = group.witnesses_for(id).any(|it| it.is_closing);
            match () {
                () if group.is_fenced => Standing::Fenced,
                () if may_inherit => Standing::Unknown,
                () => Standing::Good,
            }
        };
        self.with_group(judge).unwrap_or_default()
    }

    /// Waits for the other witnesses. Each answers on a thread of its own, so two nodes may ask each other.
    pub(super) async fn confirm(&self, rq: &Request, header: &Header, intent: Intent) -> Result<(), Error> {
        let Some(question) = self.with_group(|group, id| group.ask(id, self.is_due())) else { return Ok(()) };
        let (begun, mut pause, _waiting) = (Instant::now(), FIRST_PAUSE, rq.wait_for(Wait::Lock));
        let timeout = header.pool.cluster().op_timeout();
        let timeout = timeout.or_else(|| (!rq.is_coroutine()).then_some(MAIN_LOOP_TIMEOUT));
        loop {
            match self.with_group(|group, id| self.conclude(group, id, question, intent)).flatten() {
                Some(Standing::Good) => return Ok(()),
                Some(standing @ (Standing::Blocklisted | Standing::Fenced)) => {
                    self.is_due.store(true, Ordering::Release);
                    self.is_down.fetch_or(standing == Standing::Fenced, Ordering::AcqRel);
                    return Err(Rival::Successor { image: header.text() }.into());
                }
                None if begun.elapsed() >= RETRY && self.with_member(|own| own.is_closing) != Some(false) => {
                    return Err(Errno::ECANCELED.into());
                }
                None if timeout.is_none_or(|timeout| begun.elapsed() < timeout) => rq.sleep(pause).await?,
                None | Some(Standing::Unknown) => return Err(Errno::ETIMEDOUT.into()),
            }
            pause = pause.saturating_mul(2).min(LONGEST_PAUSE);
        }
    }

    fn conclude(&self, group: &mut Group, id: u64, question: u64, intent: Intent) -> Option<Standing> {
        let standing = group.answer(id, question)?;
        let is_current = group.members.get(&id).is_some_and(|own| own.changed < question);
        if standing == Standing::Good && is_current && intent == Intent::Write {
            self.is_due.store(false, Ordering::Release);
            for witness in group.witnesses_for(id).filter(|it| it.changed < question) {
                witness.is_witness = witness.users.remembers;
            }
        }
        Some(standing)
    }

    /// Passes the fence of a witness on to the other nodes.
    pub(super) fn pass_on(&self) {
        self.with_group(|group, id| {
            if group.members.get(&id).is_some_and(|own| own.is_witness && group.has_heirs(own)) {
                group.fence(id);
            }
        });
    }

    /// Records that the node is being closed.
    pub(crate) fn begin_close(&self) {
        self.with_member(|own| own.is_closing = true);
    }

    /// The number of the question that this node has to answer, if any.
    pub(crate) fn question(&self) -> Option<u64> {
        self.with_group(|group, id| {
            let own = group.members.get(&id)?;
            let is_due = if own.is_closing {
                own.is_witness && group.has_heirs(own)
            } else {
                own.asked > own.answered
            };
            is_due.then_some(own.asked)
        })
        .flatten()
    }

    /// Answers a question with what the cluster has said since.
    pub(crate) fn testify(&self, question: u64, standing: Standing) {
        self.with_group(|group, id| {
            let Some(own) = group.members.get_mut(&id) else { return };
            if question >= own.answered {
                (own.answered, own.standing) = (question, standing);
            }
            if standing == Standing::Fenced || standing == Standing::Blocklisted && own.is_closing {
                group.fence(id);
            }
        });
    }

    /// Leaves the group, after the last answer.
    pub(crate) fn leave(&self) {
        self.with_group(|group, id| group.members.remove(&id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The nodes 1 to 3, of which 3 is no witness.
    fn group() -> Group {
        let member = |id| (id, Member { node: id, is_witness: id < 3, ..Member::default() });
        Group { members: (1..=3).map(member).collect(), counter: 3, is_fenced: false }
    }

    fn testify(group: &mut Group, id: u64, question: u64, standing: Standing) {
        let member = group.members.get_mut(&id).unwrap();
        (member.answered, member.standing) = (question, standing);
    }

    #[test]
    fn question_needs_a_new_answer_of_each_other_witness() {
        let mut group = group();
        let first = group.ask(3, true);
        testify(&mut group, 1, first, Standing::Good);
        assert_eq!(group.answer(3, first), None);
        testify(&mut group, 2, first, Standing::Blocklisted);
        assert_eq!(group.answer(3, first), Some(Standing::Blocklisted));
        let second = group.ask(2, true);
        assert_eq!(group.answer(2, second), None);
        testify(&mut group, 1, second, Standing::Good);
        assert_eq!(group.answer(2, second), Some(Standing::Good));
    }

    #[test]
    fn fence_needs_no_answer_and_a_reopened_node_none_of_its_own() {
        let mut group = group();
        group.members.get_mut(&2).unwrap().node = 1;
        let question = group.ask(2, true);
        assert_eq!(group.answer(2, question), Some(Standing::Good));
        group.is_fenced = true;
        let question = group.ask(3, true);
        assert_eq!(group.answer(3, question), Some(Standing::Fenced));
    }

    #[test]
    fn only_a_truncation_lowers_the_length_of_the_others() {
        let (mut group, length) = (group(), |size, is_exact| Length { size, is_exact });
        group.set_length(1, length(9, false));
        group.set_length(1, length(8, false));
        assert_eq!((group.members[&1].length, group.members[&2].length), (None, Some(length(9, false))));
        group.set_length(2, length(5, true));
        assert_eq!(group.members[&2].length, None);
        group.set_length(1, length(7, false));
        assert_eq!([group.members[&1].length, group.members[&3].length], [Some(length(7, true)); 2]);
    }
}
