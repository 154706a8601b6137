// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Makes sure that children are plain: the node neither uses a member as a plain child, nor serves a blank disk in a member's place.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use super::header::{self, Start, Starts};
use crate::driver::quorum::fanout::Fanout;
use crate::driver::quorum::ledger::{ChildId, Event};
use crate::driver::quorum::mirror::{Member, Mirror};
use crate::driver::quorum::superblock::DATA_OFFSET;
use crate::errno::Errno;
use crate::host::{Mutex, Request, RwLock};

/// The doubts of a node without superblocks about its children. Any thread.
#[derive(Debug)]
pub(crate) struct Plain {
    state: Mutex<State>,
    /// Whether `State::added` has an entry.
    has_added: AtomicBool,
    /// Requests wait here for the one that reads the added children.
    checks: RwLock<()>,
}

#[derive(Debug, Default)]
struct State {
    /// The children that were added, and have not been read.
    added: BTreeSet<ChildId>,
    /// The children that were added as blank while the node was undecided. Their contents prove nothing, and are not read.
    announced: BTreeSet<ChildId>,
    /// The children that have turned out to be members.
    members: BTreeSet<ChildId>,
    /// Whether all children that have answered are blank, and another child may be a member. No child is used then.
    is_undecided: bool,
    has_warned: bool,
}

impl Plain {
    pub(super) fn new() -> Self {
        Self { state: Mutex::default(), has_added: AtomicBool::new(false), checks: RwLock::new(()) }
    }

    /// Whether the children of a node that is being opened are plain. If so, a child that could not be read gets no request until it can.
    // DIVERGES: blank children get no request while another child can't be read; the C driver knows no superblocks.
    pub(super) async fn open(&self, rq: &Request, fanout: &Fanout) -> Result<bool, Errno> {
        let starts = header::read_starts(rq, fanout, answers_reads).await?;
        if starts.iter().any(|(_, start)| *start == Ok(Start::Label)) {
            return Ok(false);
        }
        let is_decided = self.decide(rq, fanout, &starts).await?;
        for (member, start) in attached(fanout.mirror(), starts) {
            if !is_decided || start.is_err() {
                guard(fanout.mirror(), member);
            }
        }
        Ok(true)
    }

    /// Records a child that was added. It `is_blank` if the operator has announced it.
    pub(crate) fn note_addition(&self, mirror: &Mirror, member: &Member, is_blank: bool) {
        if !answers_reads(member) {
            return;
        }
        let mut state = self.state.lock();
        if state.is_undecided {
            state.announced.extend(is_blank.then_some(member.id));
            drop(state);
            guard(mirror, member);
        } else if !is_blank {
            state.added.insert(member.id);
            self.has_added.store(true, Ordering::Release);
        }
    }

    /// Whether the child was added, and has not been read.
    #[inline]
    pub(crate) fn is_unchecked(&self, member: &Member) -> bool {
        self.has_added.load(Ordering::Acquire) && self.state.lock().added.contains(&member.id)
    }

    /// Reads the children that were added since the last call. Everything that uses an added child has to call this first. The command that
    /// adds a child can't read it, and must not wait for a server.
    #[inline]
    pub(super) async fn check_added(&self, rq: &Request, fanout: &Fanout) -> Result<(), Errno> {
        if self.has_added.load(Ordering::Acquire) {
            self.read_added(rq, fanout).await?;
        }
        Ok(())
    }

    #[cold]
    async fn read_added(&self, rq: &Request, fanout: &Fanout) -> Result<(), Errno> {
        let _checking = self.checks.write(rq).await?;
        // No child is added while a request is in flight.
        let added = self.state.lock().added.clone();
        let starts = header::read_starts(rq, fanout, |member| added.contains(&member.id)).await?;
        for (member, start) in attached(fanout.mirror(), starts) {
            if self.is_plain(fanout.mirror(), member, start) != Ok(true) {
                guard(fanout.mirror(), member);
            }
        }
        self.state.lock().added.clear();
        self.has_added.store(false, Ordering::Release);
        Ok(())
    }

    /// Whether a guarded child may be used.
    pub(super) async fn admit(&self, rq: &Request, fanout: &Fanout, member: &Member) -> Result<bool, Errno> {
        let (mirror, is_undecided) = (fanout.mirror(), self.state.lock().is_undecided);
        let is_asked = |other: &Member| other.id == member.id || (is_undecided && answers_reads(other));
        let announced = self.state.lock().announced.clone();
        let starts =
            header::read_starts(rq, fanout, |other| is_asked(other) && !announced.contains(&other.id))
                .await?;
        let start =
            starts.iter().find(|(child, _)| *child == member.id).map_or(Err(Errno::EIO), |(_, start)| *start);
        let is_admitted = (announced.contains(&member.id) || self.is_plain(mirror, member, start)?)
            && (!is_undecided || self.decide(rq, fanout, &starts).await?);
        member.set_guarded(!is_admitted);
        Ok(is_admitted)
    }

    /// Whether the starts of all children show that the blank ones have not replaced members: no child may be a member, or one has data.
    async fn decide(&self, rq: &Request, fanout: &Fanout, starts: &Starts) -> Result<bool, Errno> {
        let mirror = fanout.mirror();
        let suspect = attached(mirror, starts.clone()).find(|(member, start)| {
            !matches!(start, Ok(Start::Data | Start::Zeroes)) && member.child.known_length() > DATA_OFFSET
        });
        let may_be_blank = |member: &Member| starts.contains(&(member.id, Ok(Start::Zeroes)));
        let is_decided = suspect.is_none()
            || starts.iter().any(|(_, start)| *start == Ok(Start::Data))
            || header::has_data(rq, fanout, may_be_blank).await?;
        let mut state = self.state.lock();
        state.is_undecided = !is_decided;
        let is_news = !is_decided && !state.has_warned && mirror.members().iter().any(may_be_blank);
        if let Some((suspect, _)) = suspect.filter(|_| is_news) {
            state.has_warned = true;
            mirror.stats().warning(&format!(
                "quorum node '{}': {} may have a superblock, and the children that can be read are blank, so all requests fail; bring that \
                 child back, or leave it out",
                mirror.bs().name(),
                suspect.label()
            ));
        }
        Ok(is_decided)
    }

    /// Whether a child with this start is plain. A member has none of the node's data, and a warning names it once.
    fn is_plain(&self, mirror: &Mirror, member: &Member, start: Result<Start, Errno>) -> Result<bool, Errno> {
        let is_member = start? == Start::Label;
        if is_member && self.state.lock().members.insert(member.id) {
            mirror.note_lack(member.id, mirror.whole());
            let (name, node) = (mirror.bs().name(), member.child.node_name());
            mirror.stats().warning(&format!(
                "quorum node '{name}': {} has a superblock, and is not used, as the other children have none; check all of them with \
                 'qemu-block-rs quorum examine'; to overwrite that child, remove it, run 'qom-set /quorum/{name} resync new:{node}', and add it",
                member.label()
            ));
        }
        Ok(!is_member)
    }
}

/// The replication node of a primary answers no read.
fn answers_reads(member: &Member) -> bool {
    !member.child.is_replication()
}

fn attached(mirror: &Mirror, starts: Starts) -> impl Iterator<Item = (&Member, Result<Start, Errno>)> {
    starts.into_iter().filter_map(|(child, start)| Some((mirror.member_by_id(child)?, start)))
}

/// Keeps requests from a child until [`Plain::admit`] has accepted it.
fn guard(mirror: &Mirror, member: &Member) {
    member.set_guarded(true);
    mirror.edit(|ledger| {
        if ledger.works(member.id) {
            ledger.apply(Event::Failed {
                child: member.id,
                errno: Errno::EMEDIUMTYPE,
                has_lost_cache: false,
            });
        }
    });
}
