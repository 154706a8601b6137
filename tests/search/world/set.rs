// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Children with superblocks: the real assembly and membership, model headers, and what the driver does
//! between them.
//!
//! A process may die within any write of a record, with any members written or torn, and before any other
//! step.

use std::sync::Arc;

use super::{
    Action, CHILDREN, Disk, Fate, OldRule, READS_NEW_DATA, Request, SPARES_OTHERS, Set, World, has, id,
    range, require, subsets,
};
use crate::driver::quorum::ledger::{Caches, ChildId, Ledger, Origin};
use crate::driver::quorum::roster::{Change, Finding, Kind, Roster};
use crate::driver::quorum::superblock::{
    Assembly, BadLabel, Candidate, Header, Label, Membership, Record, Refusal, Standing, Uuid,
};

pub const OPENS: &str = "after crashes the members open by themselves, also two of three";

/// The most records that one action writes, unless members fail.
const UPDATES: usize = 3;

/// The label of a disk, and the copies of its record that are not torn.
type Headers = Option<(Label, [Option<Arc<Record>>; 2])>;

/// What superblocks add to a state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Superblocks {
    headers: [Headers; CHILDREN],
    /// The event count of the last record that each disk has reported as stored.
    stored: [u64; CHILDREN],
    /// `None` while no process has the node open.
    membership: Option<Arc<Membership>>,
    /// The last number that was used for a session or a member.
    number: u64,
    /// One earlier state of a disk.
    pub(super) backup: Option<(usize, Disk, Headers)>,
    /// The disks that were exchanged for their backup, and have got no record since.
    restored: Set,
    /// The disks that have flushed data which the operator's choice has left behind.
    losers: Set,
    /// The disks that were absent when the operator chose, and have got no record since.
    strangers: Set,
    /// Whether the operator has exchanged a disk, or chosen a member.
    has_operator: bool,
    /// Whether a member has failed, or was left out, while a process had the set open.
    pub(super) has_had_fault: bool,
}

/// What goes wrong in one write of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fault {
    /// How many records are written before.
    after: usize,
    /// These members don't report success.
    misses: Set,
    /// What they have then.
    copy: Copy,
    /// Whether the process dies.
    is_crash: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Copy {
    Old,
    Torn,
    New,
}

/// What happens to a set besides the actions of plain children.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetAction {
    /// The process dies, if there is one, and another one opens these children.
    Open(Set),
    /// Likewise, with the operator's word that this child wins.
    Choose(usize, Set),
    Write(usize),
    /// A write of a burst, whose record marks all sectors.
    WideWrite(usize),
    Reconcile(usize),
    Flush,
    /// The upkeep clears the marks that it can.
    Sweep,
    Close,
    /// A child that was left out of the open is added.
    Add(usize),
    /// The resync brings a child up to date.
    Resync(usize),
    Backup(usize),
    Restore,
    Blank(usize),
    /// The operator has a blank child overwritten.
    Join(usize),
}

impl World<'_> {
    /// Makes the children a set.
    pub(super) fn create(&mut self) {
        let label = |child| (id(child), Label { set: Uuid(0), member: Uuid(child as u128) });
        let labels: Vec<(ChildId, Label)> = (0..self.setup.children).map(label).collect();
        let mut set = Superblocks { number: CHILDREN as u64, ..Superblocks::default() };
        for (headers, (_, label)) in set.headers.iter_mut().zip(&labels) {
            *headers = Some((*label, [None, None]));
        }
        set.membership =
            Membership::create(&labels, self.setup.sectors as i64, 1, self.setup.rules.threshold, 0)
                .map(Arc::new);
        self.outside.set = Some(Box::new(set));
        self.outside.roster.decide(Kind::Set);
        self.ledger.set_caches(Caches::Kept);
        (0..self.setup.children).for_each(|child| self.note_finding(child, Finding::Member));
        assert!(self.settle());
        // All members have to store the second record too. The tool that creates a set goes on to a third.
        self.change_set(|set, _| set.review());
        assert!(self.settle());
    }

    /// Whether no process has the set open.
    pub(super) fn is_down(&self) -> bool {
        self.outside.set.as_ref().is_some_and(|set| set.membership.is_none())
    }

    /// Whether the operator has exchanged a disk, or chosen a member.
    pub(super) fn has_operator(&self) -> bool {
        self.outside.set.as_ref().is_some_and(|set| set.has_operator)
    }

    pub(super) fn set_actions(&self, actions: &mut Vec<Action>) {
        let (children, all) = (0..self.setup.children, (1 << self.setup.children) - 1);
        let enough =
            subsets(all).filter(|present| present.count_ones() as usize >= self.setup.rules.threshold);
        let mut with_records: Vec<SetAction> = enough.map(SetAction::Open).collect();
        let mut others = Vec::new();
        if !self.is_down() {
            with_records.extend(self.unreconciled().map(SetAction::Reconcile));
            with_records.extend((0..self.setup.sectors).map(SetAction::Write).chain([
                SetAction::Flush,
                SetAction::Sweep,
                SetAction::Close,
            ]));
            with_records.extend((self.setup.sectors > 1).then_some(SetAction::WideWrite(0)));
            others
                .extend(children.clone().flat_map(|child| [SetAction::Add(child), SetAction::Resync(child)]));
        }
        if self.setup.has_all_events {
            others.extend(children.clone().flat_map(|child| {
                [SetAction::Backup(child), SetAction::Blank(child), SetAction::Join(child)]
            }));
            others.extend(
                children
                    .flat_map(|child| [SetAction::Choose(child, 1 << child), SetAction::Choose(child, all)]),
            );
            others.push(SetAction::Restore);
        }
        actions.extend(with_records.iter().chain(&others).map(|action| Action::Set(*action, None)));
        for action in with_records {
            let updates = if matches!(action, SetAction::Open(_)) { UPDATES } else { 1 };
            for (after, misses) in
                (0..updates).flat_map(|after| subsets(all).map(move |misses| (after, misses)))
            {
                let kinds = [(Copy::Old, true), (Copy::Torn, true), (Copy::Torn, false), (Copy::New, false)];
                let kinds = kinds.into_iter().take(if misses == 0 { 1 } else { kinds.len() });
                actions.extend(kinds.map(|(copy, is_crash)| {
                    Action::Set(action, Some(Fault { after, misses, copy, is_crash }))
                }));
            }
        }
    }

    pub(super) fn act_on_set(&mut self, action: SetAction, fault: Option<Fault>) -> Option<()> {
        self.fault = fault;
        match action {
            SetAction::Open(present) => self.open(present, None)?,
            SetAction::Choose(winner, present) => self.open(present, Some(winner))?,
            SetAction::Write(sector) => drop(self.run(Request::Write { sector }, Fate::default())),
            SetAction::WideWrite(sector) => {
                require(self.ask(|set, _| set.is_marked(range(sector))) == Some(false))?;
                self.change_set(|set, _| set.widen_marks(4));
                self.run(Request::Write { sector }, Fate::default());
            }
            SetAction::Reconcile(sector) => self.run(Request::Reconcile { sector }, Fate::default())?,
            SetAction::Flush => self.run(Request::Flush, Fate::default())?,
            SetAction::Sweep | SetAction::Close => {
                require(action == SetAction::Sweep || self.outside.operations.is_empty())?;
                self.change_set(|set, _| set.forget_writes());
                self.run(Request::Flush, Fate::default())?;
                self.change_set(|set, _| if action == SetAction::Sweep { set.review() } else { set.close() });
                self.settle();
                if action == SetAction::Close {
                    self.die();
                }
            }
            SetAction::Add(child) => {
                require(!has(self.present(), child) && self.outside.operations.is_empty())?;
                self.attach(child, Origin::Blank);
                self.identify(child);
            }
            SetAction::Resync(child) => {
                self.identify(child);
                require(self.ledger.works(id(child)))?;
                self.resync(child);
            }
            SetAction::Backup(child) => {
                require(self.superblocks().backup.is_none() && !self.superblocks().has_operator)?;
                let cache = self.outside.disks[child].cache;
                let disk = Disk { cache, durable: cache, ..Disk::default() };
                self.superblocks().backup = Some((child, disk, self.superblocks().headers[child].clone()));
            }
            SetAction::Restore => {
                let (child, disk, headers) = self.superblocks().backup.take()?;
                // The limit of the manual: a copy can't be told from the member unless a superblock was
                // written since.
                require(events(&headers) < self.superblocks().stored[child])?;
                self.exchange(child, disk, headers)?;
                self.superblocks().restored |= 1 << child;
            }
            SetAction::Blank(child) => self.exchange(child, Disk::default(), None)?,
            SetAction::Join(child) => {
                require(
                    !self.is_down()
                        && has(self.present() & !self.working(), child)
                        && self.superblocks().headers[child].is_none(),
                )?;
                require(self.ledger.irreplaceable(id(child), self.setup.whole()).is_empty())?;
                self.join(child);
            }
        }
        // An action whose fault has not come is the same as one without.
        require(self.fault.take().is_none())
    }

    pub(super) fn superblocks(&mut self) -> &mut Superblocks {
        self.outside.set.as_mut().unwrap()
    }

    /// Does nothing for plain children, or after the process has died.
    pub(super) fn change_set<T>(
        &mut self,
        change: impl FnOnce(&mut Membership, &mut Ledger) -> T,
    ) -> Option<T> {
        Some(change(Arc::make_mut(self.outside.set.as_mut()?.membership.as_mut()?), &mut self.ledger))
    }

    pub(super) fn ask(&self, question: impl Fn(&Membership, &Ledger) -> bool) -> Option<bool> {
        Some(question(self.outside.set.as_ref()?.membership.as_ref()?, &self.ledger))
    }

    /// Begins a write; whether it may reach the children.
    pub(super) fn mark(&mut self, sector: usize) -> bool {
        self.change_set(|set, _| set.begin_write(range(sector)));
        let is_marked = self.update_until(|set, _| set.is_marked(range(sector)));
        if !is_marked {
            self.change_set(|set, _| set.end_write(range(sector)));
        }
        is_marked
    }

    /// Ends a flush that has succeeded by the ledger; whether it is acknowledged.
    pub(super) fn record_flush(&mut self) -> bool {
        self.settle() && self.ask(Membership::has_complete_member) != Some(false)
    }

    pub(super) fn settle(&mut self) -> bool {
        self.update_until(Membership::is_settled)
    }

    fn update_until(&mut self, goal: impl Fn(&Membership, &Ledger) -> bool) -> bool {
        for count in 0.. {
            assert!(count < 10, "the records don't come to an end");
            if self.ask(&goal) != Some(false) || !self.update() {
                break;
            }
        }
        !self.is_down() && self.ask(goal) != Some(false)
    }

    /// Writes one record; whether it is committed.
    fn update(&mut self) -> bool {
        let begin = |set: &mut Membership, ledger: &mut Ledger| {
            let (record, targets) = set.begin_update(ledger);
            let record = Arc::new(record.clone());
            let with_copy = |child| (child, set.spare_copy(child, ledger).unwrap());
            (record, targets.into_iter().map(with_copy).collect::<Vec<_>>())
        };
        let (record, targets) = self.change_set(begin).unwrap();
        let asked: Set = targets.iter().map(|(child, _)| 1 << child.0).sum();
        let fault = self.fault.take_if(|fault| fault.after == 0 && fault.misses & !asked == 0);
        self.fault.iter_mut().for_each(|fault| fault.after = fault.after.wrapping_sub(1));
        let mut stored = Vec::new();
        for (child, copy) in targets.into_iter().map(|(child, copy)| (child.0 as usize, copy)) {
            if std::mem::take(&mut self.outside.disks[child].has_restarted)
                || self.outside.disks[child].is_dead
            {
                self.fail(child, true);
                continue;
            }
            let miss = fault.filter(|fault| has(fault.misses, child));
            let set = self.superblocks();
            let copy = &mut set.headers[child].as_mut().unwrap().1[copy];
            match miss.map_or(Copy::New, |fault| fault.copy) {
                Copy::Old => {}
                Copy::Torn => *copy = None,
                Copy::New => {
                    *copy = Some(Arc::clone(&record));
                    (set.restored, set.strangers) =
                        (set.restored & !(1 << child), set.strangers & !(1 << child));
                }
            }
            match miss {
                Some(fault) if fault.is_crash => {}
                Some(_) => self.fail(child, true),
                None => {
                    self.superblocks().stored[child] = record.written.events;
                    self.change_set(|set, _| set.note_stored(id(child)));
                    stored.push(id(child));
                }
            }
        }
        if fault.is_some_and(|fault| fault.is_crash) {
            self.die();
        }
        self.change_set(|set, _| set.end_update(&stored)) == Some(true)
    }

    /// The guest is promised no more than after a power cut.
    fn die(&mut self) {
        (self.superblocks().membership, self.ledger) = (None, Ledger::new(self.setup.rules));
        self.outside.roster = Roster::default();
        self.outside.disks.iter_mut().for_each(|disk| disk.is_silent = false);
        self.outside.operations.clear();
        self.outside.kept = Default::default();
        self.outside.promises.iter_mut().for_each(|promise| promise.acknowledged = promise.flushed);
    }

    /// Reads a header, on a new connection or after all operations have ended.
    fn candidate(&mut self, child: usize) -> Candidate {
        if self.setup.old_rule != Some(OldRule::ConnectionsOutliveTheirSession) {
            self.outside.disks[child].late_write = None;
        }
        let copies =
            |copies: &[Option<Arc<Record>>; 2]| copies.each_ref().map(|copy| copy.as_deref().cloned());
        let header =
            self.superblocks().headers[child].as_ref().map(|(label, own)| Header::of(*label, copies(own)));
        Candidate {
            child: id(child),
            header: header.ok_or(BadLabel::NoMagic),
            length: self.setup.sectors as i64,
        }
    }

    pub(super) fn open(&mut self, present: Set, winner: Option<usize>) -> Option<()> {
        self.die();
        let children: Vec<usize> = (0..self.setup.children).filter(|child| has(present, *child)).collect();
        let candidates: Vec<Candidate> = children.iter().map(|child| self.candidate(*child)).collect();
        let set = self.superblocks();
        set.number += 1;
        set.has_had_fault |= children.len() < CHILDREN || set.has_operator || winner.is_some();
        let (session, has_operator, losers, strangers) =
            (set.number, set.has_operator, set.losers, set.strangers);
        let winners =
            (0..CHILDREN).filter(|child| set.headers[*child].is_some()).map(|child| 1 << child).sum::<Set>()
                & !strangers;
        let assembly = match winner {
            Some(winner) => Assembly::choose(&self.candidate(winner), &candidates, session).ok()?,
            None => {
                // The other side of a split brain has promises of its own.
                require(present & winners != 0)?;
                require(self.can_recognise_copies(&children))?;
                match Assembly::new(&candidates) {
                    Ok(assembly) => assembly,
                    Err(refusal) => {
                        let has_majority = self.setup.rules.threshold == 2 && self.setup.children == 3;
                        let is_excused = children.len() < self.setup.children
                            && (!has_majority || matches!(refusal, Refusal::NoSource(_)));
                        self.check(OPENS, has_operator || is_excused);
                        return require(self.outside.broken.is_some());
                    }
                }
            }
        };
        for &child in &children {
            self.outside.disks[child].has_restarted = false;
            self.attach(child, Origin::Open);
        }
        self.outside.roster.decide(Kind::Set);
        self.ledger.set_caches(Caches::Kept);
        let (threshold, mut missing) = (self.setup.rules.threshold, (CHILDREN..).map(id));
        let threshold = if winner.is_some() { 1 } else { threshold };
        let membership = Membership::open(&assembly, &mut self.ledger, threshold, session, true, || {
            missing.next().unwrap()
        });
        self.apply_old_rule_of_a_crash();
        self.superblocks().membership = Some(Arc::new(membership));
        for (child, standing, _) in assembly.standings() {
            self.note_finding(child.0 as usize, standing.into());
            let is_spared = matches!(standing, Standing::Foreign(_)) || !has(losers, child.0 as usize);
            self.check(SPARES_OTHERS, is_spared || winner.is_some());
        }
        if let Some(winner) = winner {
            return self.end_choice(winner, present);
        }
        if self.settle() && self.flush_unseen() {
            self.take_sources_for_right(true);
        } else {
            self.die();
        }
        Some(())
    }

    /// The limit of the manual: an older copy is recognised only if the others know of a superblock that was
    /// written since.
    fn can_recognise_copies(&mut self, children: &[usize]) -> bool {
        let Superblocks { headers, restored, stored, .. } = &*self.superblocks();
        let records = children
            .iter()
            .filter_map(|child| headers[*child].as_ref())
            .flat_map(|(_, copies)| copies)
            .flatten();
        let Some(newest) = records.max_by_key(|record| record.written.events) else { return true };
        let is_latest =
            headers.iter().map(events).chain(*stored).all(|events| events <= newest.written.events);
        children.iter().filter(|child| has(*restored, **child)).all(|copy| {
            let (member, own) =
                (headers[*copy].as_ref().map(|(label, _)| label.member), events(&headers[*copy]));
            newest.entries.iter().any(|entry| Some(entry.member) == member && entry.events > own)
                || (is_latest && newest.content.events > own + 1)
        })
    }

    /// The flush of an open. The guest has not run yet.
    fn flush_unseen(&mut self) -> bool {
        let flush = self.begin_flush();
        let succeeded = self.reach(self.present(), None, true, Fate::default()).unwrap();
        self.end_flush(&flush, self.present() & !succeeded) && self.record_flush()
    }

    /// What the guest reads after an open has to stay, also if another disk has later unflushed data.
    fn take_sources_for_right(&mut self, has_flushed_data: bool) {
        for sector in 0..self.setup.sectors {
            let section = self.ledger.first_section(range(sector));
            if section.is_unreconciled() {
                continue;
            }
            let source = section.sources[0].0 as usize;
            let data = self.outside.disks[source].cache[sector];
            self.check(READS_NEW_DATA, !has_flushed_data || data >= self.outside.promises[sector].flushed);
            let newest = self.make_newest(sector, data);
            let Disk { cache, durable, .. } = &mut self.outside.disks[source];
            (cache[sector], durable[sector]) = (newest, newest);
            self.outside.promises[sector] = super::Promise { flushed: newest, acknowledged: newest };
        }
    }

    /// The command of the operator's choice runs to its end, with a threshold of 1.
    fn end_choice(&mut self, winner: usize, present: Set) -> Option<()> {
        let has_all = |child: usize| {
            (0..self.setup.sectors).all(|sector| {
                self.outside.disks[child].durable[sector] >= self.outside.promises[sector].flushed
            })
        };
        let losers: Set = (0..self.setup.children)
            .filter(|child| has_all(*child) && !has_all(winner))
            .map(|child| 1 << child)
            .sum();
        let all = (1 << self.setup.children) - 1;
        let set = self.superblocks();
        // The operator chooses no older copy, and settles one split brain before he makes another.
        require((set.strangers == 0 || present == all) && set.restored == 0 && set.backup.is_none())?;
        (set.losers, set.strangers, set.has_operator) =
            (losers & !present, all & !present | present & !(1 << winner), true);
        require(self.settle())?;
        self.take_sources_for_right(false);
        self.die();
        Some(())
    }

    /// The probe of a member that has failed.
    pub(super) fn identify(&mut self, child: usize) {
        if !has(self.present() & !self.working(), child) || self.outside.disks[child].is_silent {
            return;
        }
        self.outside.disks[child].has_restarted.then(|| self.fail(child, true));
        self.outside.disks[child].has_restarted = false;
        let candidate = self.candidate(child);
        let Some(standing) = self.change_set(|set, ledger| set.identify(&candidate, ledger)) else { return };
        if !matches!(standing, Standing::Foreign(_)) {
            let is_loser = has(self.superblocks().losers, child);
            self.check(SPARES_OTHERS, !is_loser && candidate.header.is_ok());
        }
        self.note_finding(child, standing.into());
    }

    /// Overwrites a child that is no member.
    pub(super) fn join(&mut self, child: usize) {
        self.note(child, Change::Announced);
        self.superblocks().number += 1;
        let label = Label { set: Uuid(0), member: Uuid(self.superblocks().number.into()) };
        (self.superblocks().headers[child], self.outside.disks[child].has_restarted) =
            (Some((label, [None, None])), false);
        self.superblocks().losers &= !(1 << child);
        self.change_set(|set, ledger| set.join(id(child), label.member, ledger));
        self.note_finding(child, Finding::Member);
    }

    /// The operator puts another disk under a child's address, but not in the place of the last copy of some
    /// data.
    fn exchange(&mut self, child: usize, disk: Disk, headers: Headers) -> Option<()> {
        require(self.superblocks().headers[child].is_some() && self.superblocks().strangers == 0)?;
        require(!self.outside.disks[child].is_silent)?;
        self.outside.disks[child] = Disk { has_restarted: true, ..disk };
        (self.superblocks().headers[child], self.superblocks().has_operator) = (headers, true);
        self.superblocks().has_had_fault = true;
        require(self.keeps_data())
    }

    /// Whether the superblocks call all children current, after the ledger has found them in sync.
    pub(super) fn records_health(&mut self) -> bool {
        if self.outside.set.as_ref().is_none_or(|set| set.has_operator) {
            return true;
        }
        let children = self.ledger.children();
        self.record_flush()
            && self.ask(|set, _| children.iter().all(|child| set.is_current(*child))) == Some(true)
    }
}

fn events(headers: &Headers) -> u64 {
    headers
        .iter()
        .flat_map(|(_, copies)| copies)
        .flatten()
        .map(|record| record.written.events)
        .max()
        .unwrap_or(0)
}
