// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The real ledger, model disks with volatile caches, and what the driver does between them.
//!
//! The data of a sector is a version number: a later write has a greater one, and 0 is any data that is older
//! than the last flush.

mod crash;
mod kept;
mod set;

use set::{Fault, SetAction, Superblocks};

pub use crash::{IS_AVAILABLE, OUTVOTES};
pub use kept::NEEDS_NO_COMMAND;
pub use set::OPENS;

use crate::driver::quorum::ledger::{
    ChildId, Event, Flush, Health, Ledger, Origin, Ranges, Rules, Section, Stamp,
};
use crate::driver::quorum::roster::{Change, Finding, Flaw, Role, Roster};
use crate::driver::quorum::vote;
use crate::errno::Errno;
use crate::range::ByteRange;

pub const KEEPS_DATA: &str = "no write destroys the last copy of flushed data";
pub const COPIES_NEW_DATA: &str = "no copy writes old data";
pub const READS_NEW_DATA: &str = "no read returns data older than the last acknowledged write";
pub const RESTORES_WELL: &str = "one of the plain children that become sources again has the flushed data";
pub const HEALS: &str = "children that work become equal, plain ones if need be after the guest has \
                         rewritten what was reported lost";
pub const KNOWS_ROLES: &str = "each child has a role, and works only if the role allows it";
pub const SPARES_OTHERS: &str = "a member among plain children, a blank disk, or the loser of a split brain \
    is not used without the operator's word";

const CHILDREN: usize = 3;
const SECTORS: usize = 2;

type Version = u8;

/// A rule that the driver once had, and that the search has to find wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OldRule {
    /// A copy is an unflushed write of all children, and its last source keeps it.
    CopiesAreShared,
    /// A child that is no source votes, if it agrees with a source.
    OutdatedChildrenVote,
    /// Only a failed flush means that a cache may be lost.
    OnlyFlushesShowLosses,
    FailedWritesLeaveNoTrace,
    /// A child that is added to plain children is plain.
    AddedChildrenAreNotRead,
    /// After a crash one member is the only source of the marked chunks.
    OnlyTheFirstMemberCounts,
    /// The kernel goes on sending the writes of a process that has ended.
    ConnectionsOutliveTheirSession,
    /// The node forgets a write to members when it has ended.
    WritesAreNotKept,
}

/// What is searched.
#[derive(Debug, Clone, Copy)]
pub struct Setup {
    pub children: usize,
    pub sectors: usize,
    pub rules: Rules,
    /// How many operations may be in flight while others begin and end.
    pub overlap: usize,
    /// Whether the last child is stale from an earlier open, unknown to the ledger. Then only [`KEEPS_DATA`]
    /// is promised, and only while writes succeed and the operator gives up no good child.
    pub has_forgotten: bool,
    /// Whether all events are searched. Without them the search gets much deeper: the operator
    /// does nothing, and a child that has failed works again at once, which allows all that it could do
    /// otherwise.
    pub has_all_events: bool,
    /// Whether the children are members of a set. Then all events are the operator's backups, blank disks and
    /// choices of a winner.
    pub has_superblocks: bool,
    /// Whether QEMU lives for ever, and no record fails. Then the search of a set gets deeper.
    pub is_immortal: bool,
    pub old_rule: Option<OldRule>,
}

impl Setup {
    fn whole(&self) -> ByteRange {
        ByteRange::between(0, self.sectors as i64)
    }
}

fn range(sector: usize) -> ByteRange {
    ByteRange::between(sector as i64, sector as i64 + 1)
}

fn id(child: usize) -> ChildId {
    ChildId(child as u64)
}

/// A set of children or of sectors, one bit each.
type Set = u8;

fn has(set: Set, member: usize) -> bool {
    set >> member & 1 == 1
}

fn subsets(set: Set) -> impl Iterator<Item = Set> {
    (0..=set).filter(move |subset| subset & !set == 0)
}

fn ids(set: Set) -> Vec<ChildId> {
    (0..CHILDREN).filter(|child| has(set, *child)).map(id).collect()
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Hash)]
struct Disk {
    cache: [Version; SECTORS],
    durable: [Version; SECTORS],
    /// Its server has restarted, so its next operation fails.
    has_restarted: bool,
    /// All its operations fail. Only within a property.
    is_dead: bool,
    is_silent: bool,
    /// It is a member of some set, among plain children.
    is_labelled: bool,
    /// The write that a silent disk may still carry out. After the end of the process it arrives before the
    /// next connection, or never.
    late_write: Option<(usize, Version)>,
}

/// What the guest was promised for a sector.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Hash)]
struct Promise {
    flushed: Version,
    acknowledged: Version,
}

/// What the children do with an operation. The others carry it out, unless they have restarted or get no
/// operations.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Fate {
    /// These children fail it without losing their caches.
    fails: Set,
    /// Whether they have carried out a write nevertheless.
    is_applied: bool,
    /// This child times out.
    silent: Option<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    Write {
        sector: usize,
    },
    /// A kept write.
    Resend {
        sector: usize,
    },
    Flush,
    Read {
        sector: usize,
    },
    FlushChild {
        child: usize,
    },
    /// By the resync, or before a read. With `is_applied` its fate is that of the rewrite, and otherwise that
    /// of the read.
    Reconcile {
        sector: usize,
    },
    /// By the resync, or by `rewrite-corrupted`.
    Copy {
        target: usize,
        sector: usize,
        is_repair: bool,
    },
}

/// An operation in flight. It takes its time from the ledger, reaches the disks, and tells the ledger, in
/// separate steps.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Operation {
    Write {
        sector: usize,
        version: Version,
        began: Stamp,
        failed: Option<Set>,
    },
    Flush {
        flush: Flush,
        covers: [Version; SECTORS],
        failed: Option<Set>,
    },
    FlushChild {
        child: usize,
        flush: Flush,
        is_done: bool,
    },
    Read {
        section: Section,
        began: Stamp,
        oldest: Version,
        data: Option<Version>,
        answered: Set,
    },
    Vote {
        sector: usize,
    },
    /// The superblocks have yet to say who has kept another version than `data`.
    Voted {
        sector: usize,
        data: Option<Version>,
    },
    CopyRead {
        target: usize,
        section: Section,
        began: Stamp,
        is_repair: bool,
    },
    CopyWrite {
        target: usize,
        sector: usize,
        began: Stamp,
        data: Version,
        answered: Set,
        has_succeeded: Option<bool>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// An operation from its beginning to its end. A copy's fate is that of its read for the sources, and of
    /// its write for the target.
    Run(Request, Fate),
    Begin(Request),
    /// The next step of an operation in flight.
    Step(usize, Fate),
    /// The child's server restarts, and loses these sectors of its cache. With `is_noticed` a read fails at
    /// once.
    Restart {
        child: usize,
        loses: Set,
        is_noticed: bool,
    },
    /// The late operation of a silent child ends.
    Answer {
        child: usize,
        is_applied: bool,
    },
    /// The node has sent its kept writes again, or has given up.
    Resent,
    /// The resync probes all children.
    Probe,
    Remove {
        child: usize,
    },
    Add {
        child: usize,
        origin: Origin,
    },
    /// The operator takes a member of some set for a copy of the node.
    AddMember {
        child: usize,
    },
    /// The read of a plain child's first sector.
    Identify {
        child: usize,
        fails: bool,
    },
    ReplaceByCopy {
        child: usize,
    },
    Resync {
        child: usize,
    },
    GiveUp {
        child: usize,
    },
    HandOver,
    Set(SetAction, Option<Fault>),
}

impl Action {
    /// A random walk chooses each kind of action equally often.
    pub fn kind(&self) -> u8 {
        match self {
            Self::Set(SetAction::Open(_), None) => 0,
            Self::Set(SetAction::Open(_), Some(_)) => 1,
            Self::Set(SetAction::Write(_), None) => 2,
            Self::Set(SetAction::Flush | SetAction::Sweep, None) => 3,
            Self::Set(SetAction::Resync(_), _) => 4,
            Self::Set(_, None) => 5,
            Self::Set(_, Some(_)) => 6,
            Self::Run(..) => 7,
            _ => 8,
        }
    }
}

/// All of a state but the ledger.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Outside {
    pub roster: Roster,
    disks: [Disk; CHILDREN],
    promises: [Promise; SECTORS],
    operations: Vec<Operation>,
    /// The newest write of each sector that the node keeps.
    kept: [Option<Version>; SECTORS],
    /// The sectors that were copied since their last write. Only for [`OldRule::CopiesAreShared`].
    copied: Set,
    /// The sectors in which plain children may differ since a reported loss.
    lost: Set,
    set: Option<Box<Superblocks>>,
    /// The property that the last action has broken.
    pub broken: Option<&'static str>,
}

#[derive(Clone)]
pub struct World<'a> {
    pub setup: &'a Setup,
    pub ledger: Ledger,
    pub outside: Outside,
    /// What is going to happen to a record of the current action.
    pub fault: Option<Fault>,
}

/// The actions.
impl<'a> World<'a> {
    pub fn new(setup: &'a Setup) -> Self {
        let mut disks = [Disk::default(); CHILDREN];
        for (child, disk) in disks.iter_mut().enumerate().take(setup.children) {
            let version = Version::from(!setup.has_forgotten || child + 1 < setup.children);
            disk.cache[..setup.sectors].fill(version);
            disk.durable = disk.cache;
        }
        let promises = [Promise { flushed: 1, acknowledged: 1 }; SECTORS];
        let (roster, operations, kept) = Default::default();
        let outside = Outside {
            roster,
            disks,
            promises,
            operations,
            kept,
            copied: 0,
            lost: 0,
            set: None,
            broken: None,
        };
        let mut world = Self { setup, ledger: Ledger::new(setup.rules), outside, fault: None };
        for child in 0..setup.children {
            world.attach(child, Origin::Open);
            world.note_finding(child, Finding::Plain);
        }
        if setup.has_superblocks {
            world.create();
        }
        world
    }

    /// Whether the operator adds, removes and overwrites plain children.
    fn has_all_plain_events(&self) -> bool {
        self.setup.has_all_events && !self.setup.has_superblocks
    }

    /// All actions that may be possible. [`World::act`] refuses some.
    pub fn actions(&self, actions: &mut Vec<Action>) {
        let (children, sectors, Outside { disks, operations, .. }) =
            (self.children(), 0..self.setup.sectors, &self.outside);
        if self.setup.has_superblocks && !self.setup.is_immortal {
            self.set_actions(actions);
        }
        let haunted =
            (0..CHILDREN).filter(|child| disks[*child].late_write.is_some() && !disks[*child].is_silent);
        actions.extend(haunted.map(|child| Action::Answer { child, is_applied: true }));
        if self.is_down() {
            return actions.extend((0..self.setup.children).map(|child| Action::Restart {
                child,
                loses: Set::MAX,
                is_noticed: false,
            }));
        }
        let mut requests = vec![Request::Flush];
        requests
            .extend(sectors.clone().flat_map(|sector| [Request::Write { sector }, Request::Read { sector }]));
        requests.extend(self.unreconciled().map(|sector| Request::Reconcile { sector }));
        if self.setup.has_superblocks {
            requests.extend(sectors.clone().map(|sector| Request::Resend { sector }));
            actions.push(Action::Resent);
        }
        for &child in &children {
            requests.push(Request::FlushChild { child });
            for sector in sectors.clone() {
                requests.push(Request::Copy { target: child, sector, is_repair: false });
                requests.extend((!self.setup.rules.is_fifo).then_some(Request::Copy {
                    target: child,
                    sector,
                    is_repair: true,
                }));
            }
            let Disk { cache, durable, is_silent, .. } = disks[child];
            let dirty =
                sectors.clone().map(|sector| Set::from(cache[sector] != durable[sector]) << sector).sum();
            for loses in subsets(dirty) {
                actions.extend([false, true].map(|is_noticed| Action::Restart { child, loses, is_noticed }));
            }
            actions.extend(
                [false, true]
                    .into_iter()
                    .filter(|_| is_silent)
                    .map(|is_applied| Action::Answer { child, is_applied }),
            );
            if self.has_all_plain_events() {
                actions.extend([Action::Resync { child }, Action::GiveUp { child }]);
                actions.extend([false, true].map(|fails| Action::Identify { child, fails }));
            }
        }
        actions.push(Action::Probe);
        for request in requests {
            // `reads_new_data` tries all reads that end at once, in each state. They only differ in the
            // restarts that they notice.
            let fates = if matches!(request, Request::Read { .. }) {
                vec![Fate::default()]
            } else {
                self.fates(request)
            };
            actions.extend(fates.into_iter().map(|fate| Action::Run(request, fate)));
            actions.extend((operations.len() < self.setup.overlap).then_some(Action::Begin(request)));
        }
        for (index, operation) in operations.iter().enumerate() {
            let fates =
                operation.request().map_or_else(|| vec![Fate::default()], |request| self.fates(request));
            actions.extend(fates.into_iter().map(|fate| Action::Step(index, fate)));
        }
        // QEMU drains the node for these.
        if self.has_all_plain_events() && operations.is_empty() {
            actions.push(Action::HandOver);
            for child in 0..self.setup.children {
                if children.contains(&child) {
                    actions.extend([Action::Remove { child }, Action::ReplaceByCopy { child }]);
                } else {
                    actions.push(Action::AddMember { child });
                    actions.extend(
                        [Origin::Returned(id(child)), Origin::Blank, Origin::Copy]
                            .map(|origin| Action::Add { child, origin }),
                    );
                }
            }
        }
    }

    /// The fates that make a difference for a request.
    fn fates(&self, request: Request) -> Vec<Fate> {
        let reachable = self.reachable();
        let (failing, written) = match request {
            Request::Write { .. } | Request::Resend { .. } | Request::Reconcile { .. } => {
                (reachable, reachable)
            }
            Request::Flush => (reachable, 0),
            Request::FlushChild { child } => (reachable & 1 << child, 0),
            Request::Read { .. } => (reachable, 0),
            Request::Copy { target, .. } if self.setup.has_forgotten => (reachable, reachable & 1 << target),
            Request::Copy { target, .. } => (reachable & 1 << target, reachable & 1 << target),
        };
        let mut fates = Vec::new();
        for fails in subsets(failing) {
            fates.push(Fate { fails, ..Fate::default() });
            fates.extend((fails & written != 0).then_some(Fate { fails, is_applied: true, silent: None }));
            let may_hang = self.setup.has_superblocks && fails == 0;
            let silent = (0..CHILDREN).filter(|child| may_hang && has(written & !fails, *child));
            fates.extend(silent.map(|child| Fate { fails, is_applied: false, silent: Some(child) }));
        }
        fates
    }

    /// Carries out an action; `None` if the driver or QEMU would not.
    pub fn act(&mut self, action: Action) -> Option<()> {
        let whole = self.setup.whole();
        match action {
            Action::Run(request, fate) => self.run(request, fate)?,
            Action::Begin(request) => {
                let operation = self.begin(request)?;
                self.outside.operations.push(operation);
            }
            Action::Step(index, fate) => {
                let operation = self.outside.operations.remove(index);
                let next = self.step(operation, fate)?;
                self.outside.operations.splice(index..index, next);
            }
            Action::Restart { child, loses, is_noticed } => {
                let disk = &mut self.outside.disks[child];
                (0..SECTORS)
                    .filter(|sector| has(loses, *sector))
                    .for_each(|sector| disk.cache[sector] = disk.durable[sector]);
                (disk.has_restarted, disk.late_write) = (true, None);
                self.note_fault();
                if is_noticed {
                    self.reach(1 << child, None, false, Fate::default())?;
                }
            }
            Action::Answer { child, is_applied } => self.answer(child, is_applied),
            Action::Resent => self.end_resends()?,
            Action::Probe => self.probe(),
            Action::Remove { child } => {
                require(
                    self.children().len() > self.setup.rules.threshold
                        && self.ledger.irreplaceable(id(child), whole).is_empty(),
                )?;
                self.ledger.apply(Event::Removed(id(child)));
                self.note(child, Change::Removed);
                require(
                    !self.setup.has_forgotten
                        || (0..self.setup.sectors).all(|sector| self.has_good_source(sector)),
                )?;
            }
            Action::Add { child, origin } => {
                if origin != Origin::Returned(id(child)) {
                    self.exchange_disk(child, origin == Origin::Copy)?;
                }
                self.add(child, origin);
            }
            Action::AddMember { child } => {
                require(!self.setup.has_forgotten)?;
                self.exchange_disk(child, false)?;
                self.outside.disks[child].is_labelled = true;
                self.add(child, Origin::Copy);
            }
            Action::Identify { child, fails } => {
                require(self.outside.roster.role(id(child)) != Role::Plain)?;
                self.identify_plain(child, fails);
            }
            Action::ReplaceByCopy { child } => {
                self.exchange_disk(child, true)?;
                self.ledger.apply(Event::Replaced(id(child)));
                self.note_finding(child, Finding::Plain);
            }
            Action::Resync { child } => {
                require(!self.setup.has_forgotten && self.ledger.unknown(whole).is_empty())?;
                let (ranges, witnesses) = (&Ranges::from_iter([whole]), &ids(self.working()));
                self.ledger.apply(Event::Distrusted { child: id(child), ranges, witnesses });
            }
            Action::GiveUp { child } => {
                require(!self.setup.has_forgotten && !self.ledger.works(id(child)))?;
                self.ledger.apply(Event::Lacks { child: id(child), ranges: &Ranges::from_iter([whole]) });
                self.accept_losses(true);
            }
            Action::HandOver => self.ledger.apply(Event::HandedOver),
            Action::Set(action, fault) => self.act_on_set(action, fault)?,
        }
        Some(())
    }

    /// Gives the roster a change, and the ledger what follows from it.
    fn note(&mut self, child: usize, change: Change) {
        if let Some(event) = self.outside.roster.apply(id(child), change, &self.ledger) {
            self.ledger.apply(event);
        }
    }

    fn note_finding(&mut self, child: usize, finding: Finding) {
        self.note(child, Change::Found(finding, self.ledger.now()));
    }

    fn attach(&mut self, child: usize, origin: Origin) {
        self.ledger.apply(Event::Added { child: id(child), origin, whole: self.setup.whole() });
        self.note(child, Change::Attached);
    }

    /// Adds a plain child.
    fn add(&mut self, child: usize, origin: Origin) {
        self.attach(child, origin);
        self.ledger.apply(Event::Forgotten(id(child)));
        if origin == Origin::Blank || self.setup.old_rule == Some(OldRule::AddedChildrenAreNotRead) {
            self.note_finding(child, Finding::Plain);
        }
    }

    fn identify_plain(&mut self, child: usize, fails: bool) {
        let disk = &mut self.outside.disks[child];
        let finding = if std::mem::take(&mut disk.has_restarted) || fails {
            self.fail(child, true);
            Finding::Nothing
        } else if disk.is_labelled {
            self.ledger
                .apply(Event::Lacks { child: id(child), ranges: &Ranges::from_iter([self.setup.whole()]) });
            self.accept_losses(true);
            Finding::Flaw(Flaw::Labelled)
        } else {
            Finding::Plain
        };
        self.note_finding(child, finding);
    }

    fn run(&mut self, request: Request, fate: Fate) -> Option<()> {
        let mut operation = Some(self.begin(request)?);
        while let Some(current) = operation {
            operation = self.step(current, fate)?;
        }
        Some(())
    }

    fn begin(&mut self, request: Request) -> Option<Operation> {
        if let Request::Write { sector } = request {
            require(self.mark(sector))?;
        }
        let kept = if let Request::Resend { sector } = request { self.begin_resend(sector)? } else { 0 };
        let began = self.ledger.now();
        let operations = &self.outside.operations;
        Some(match request {
            Request::Write { sector } => {
                // The guest doesn't overlap its writes, and the driver keeps writes and copies apart.
                require(!operations.iter().any(|other| other.changes() == Some(sector)))?;
                let version = self.outside.versions(sector).into_iter().map(|version| *version).max()? + 1;
                Operation::Write { sector, version, began, failed: None }
            }
            Request::Resend { sector } => {
                require(!operations.iter().any(|other| other.changes() == Some(sector)))?;
                Operation::Write { sector, version: kept, began, failed: None }
            }
            Request::Flush => {
                // The block layer runs one flush of a node at a time.
                require(!operations.iter().any(|other| matches!(other, Operation::Flush { .. })))?;
                let covers = self.outside.promises.map(|promise| promise.acknowledged);
                Operation::Flush { flush: self.begin_flush(), covers, failed: None }
            }
            Request::FlushChild { child } => {
                Operation::FlushChild { child, flush: self.ledger.begin_child_flush(), is_done: false }
            }
            Request::Read { sector } => {
                let (section, oldest) =
                    (self.ledger.first_section(range(sector)), self.outside.promises[sector].acknowledged);
                require(!section.is_unreconciled())?;
                Operation::Read { section, began, oldest, data: None, answered: 0 }
            }
            Request::Reconcile { sector } => {
                require(!operations.iter().any(|other| other.changes() == Some(sector)))?;
                Operation::Vote { sector }
            }
            Request::Copy { target, sector, is_repair } => {
                require(!operations.iter().any(|other| {
                    matches!(other, Operation::Write { .. }) && other.changes() == Some(sector)
                }))?;
                let mut section = self.ledger.first_section(range(sector));
                if !is_repair {
                    // The resync also rewrites what a source can't read.
                    require(!self.setup.has_forgotten || !section.sources.contains(&id(target)))?;
                    section.sources.retain(|source| *source != id(target));
                }
                require(!section.sources.is_empty())?;
                require(
                    self.setup.old_rule != Some(OldRule::CopiesAreShared)
                        || self.ledger.lacks(id(target), range(sector)),
                )?;
                Operation::CopyRead { target, section, began, is_repair }
            }
        })
    }

    /// The next step of an operation; what is left of the operation.
    fn step(&mut self, operation: Operation, fate: Fate) -> Option<Option<Operation>> {
        let all = self.present();
        Some(match operation {
            Operation::Write { sector, version, began, failed: None } => {
                let failed = Some(all & !self.reach(all, Some((sector, version)), false, fate)?);
                Some(Operation::Write { sector, version, began, failed })
            }
            Operation::Write { sector, version, began, failed: Some(failed) } => {
                let is_healthy = failed == 0 && self.ledger.end_healthy_write(range(sector), began);
                if is_healthy || self.ledger.end_write(range(sector), began, &ids(failed)) {
                    self.outside.promises[sector].acknowledged = version;
                    self.keep(sector, version);
                    self.outside.lost &= !(1 << sector);
                    self.accept_losses(false);
                } else if self.setup.old_rule == Some(OldRule::FailedWritesLeaveNoTrace) {
                    self.ledger.forget_failed_writes();
                } else {
                    require(!self.setup.has_forgotten)?;
                }
                self.outside.copied &= !(1 << sector);
                self.change_set(|set, _| set.end_write(range(sector)));
                None
            }
            Operation::Flush { flush, covers, failed: None } => Some(Operation::Flush {
                flush,
                covers,
                failed: Some(all & !self.reach(all, None, true, fate)?),
            }),
            Operation::Flush { flush, covers, failed: Some(failed) } => {
                if self.end_flush(&flush, failed) && self.record_flush() {
                    self.forget_kept(covers);
                    self.outside
                        .promises
                        .iter_mut()
                        .zip(covers)
                        .for_each(|(promise, version)| promise.flushed = version.max(promise.flushed));
                }
                None
            }
            Operation::FlushChild { child, flush, is_done: false } => {
                (self.reach(1 << child, None, true, fate)? != 0).then_some(Operation::FlushChild {
                    child,
                    flush,
                    is_done: true,
                })
            }
            Operation::FlushChild { child, flush, is_done: true } => {
                self.ledger.end_child_flush(id(child), &flush);
                None
            }
            Operation::Read { section, began, oldest, data: None, .. } => {
                let answered = self.reach(all, None, false, fate)?;
                let data =
                    self.elect(&section, answered).filter(|(_, verdict)| verdict[0]).map(|(data, _)| data);
                data.map(|_| Operation::Read { section, began, oldest, data, answered })
            }
            Operation::Read { began, oldest, data: Some(data), answered, .. } => {
                self.check(READS_NEW_DATA, data >= oldest || self.ledger.has_revised(&ids(answered), began));
                None
            }
            Operation::Vote { sector } => self.vote(sector, fate)?,
            Operation::Voted { sector, data } => {
                self.end_vote(sector, data);
                None
            }
            Operation::CopyRead { target, section, began, is_repair } => {
                self.read_for_copy(target, &section, began, is_repair, fate)?
            }
            Operation::CopyWrite { target, sector, began, data, answered, has_succeeded: None } => {
                let has_succeeded = Some(self.reach(1 << target, Some((sector, data)), false, fate)? != 0);
                Some(Operation::CopyWrite { target, sector, began, data, answered, has_succeeded })
            }
            Operation::CopyWrite {
                target,
                sector,
                began,
                answered,
                has_succeeded: Some(has_succeeded),
                ..
            } => {
                self.ledger.apply(Event::Copied {
                    child: id(target),
                    range: range(sector),
                    began,
                    answered: &ids(answered),
                    has_succeeded,
                });
                if self.setup.old_rule == Some(OldRule::CopiesAreShared) && has_succeeded {
                    self.ledger.charge_all(range(sector));
                    self.outside.copied |= 1 << sector;
                }
                None
            }
        })
    }

    fn read_for_copy(
        &mut self,
        target: usize,
        section: &Section,
        began: Stamp,
        is_repair: bool,
        fate: Fate,
    ) -> Option<Option<Operation>> {
        let sector = section.range.offset() as usize;
        let sources = section.sources.iter().map(|source| 1 << source.0).sum();
        let asked = if is_repair || self.setup.old_rule == Some(OldRule::OutdatedChildrenVote) {
            self.present()
        } else {
            sources
        };
        let answered =
            self.reach(asked, None, false, Fate { fails: fate.fails & !(1 << target), ..Fate::default() })?;
        let Some((data, [may_return, may_repair, may_copy])) = self.elect(section, answered) else {
            return Some(None);
        };
        let differs = has(answered, target) && self.outside.disks[target].cache[sector] != data;
        if self.ledger.has_revised(&ids(answered), began)
            || !if is_repair { may_return && may_repair && differs } else { may_copy }
        {
            return Some(None);
        }
        self.check(COPIES_NEW_DATA, data >= self.outside.promises[sector].acknowledged);
        Some(Some(Operation::CopyWrite { target, sector, began, data, answered, has_succeeded: None }))
    }

    fn end_flush(&mut self, flush: &Flush, failed: Set) -> bool {
        (failed == 0 && self.ledger.end_healthy_flush(flush)) || self.ledger.end_flush(flush, &ids(failed))
    }

    /// Sends a write, a flush or else a read to the `asked` children. Returns those that have succeeded.
    fn reach(
        &mut self,
        asked: Set,
        write: Option<(usize, Version)>,
        is_flush: bool,
        fate: Fate,
    ) -> Option<Set> {
        let (asked, mut succeeded) = (asked & self.present() & !self.refusing(), 0);
        for child in (0..CHILDREN).filter(|child| has(asked, *child)) {
            self.check(SPARES_OTHERS, !self.outside.disks[child].is_labelled);
            let disk = &mut self.outside.disks[child];
            if fate.silent == Some(child) {
                disk.late_write = write;
            } else if std::mem::take(&mut disk.has_restarted) || disk.is_dead {
                self.fail(child, is_flush || self.setup.old_rule != Some(OldRule::OnlyFlushesShowLosses));
            } else {
                if let Some((sector, version)) = write.filter(|_| fate.is_applied || !has(fate.fails, child))
                {
                    disk.cache[sector] = version;
                }
                if has(fate.fails, child) {
                    self.fail(child, false);
                    continue;
                }
                disk.durable = if is_flush { disk.cache } else { disk.durable };
                succeeded |= 1 << child;
            }
        }
        if let Some(child) = fate.silent.filter(|child| has(asked, *child)) {
            self.time_out(child, succeeded | self.working() & !asked)?;
        }
        Some(succeeded)
    }

    fn fail(&mut self, child: usize, has_lost_cache: bool) {
        self.note_fault();
        let copied = if has_lost_cache { self.outside.copied } else { 0 };
        (0..SECTORS)
            .filter(|sector| has(copied, *sector))
            .for_each(|sector| self.ledger.spare_last_source(id(child), range(sector)));
        self.ledger.apply(Event::Failed { child: id(child), errno: Errno::EIO, has_lost_cache });
        self.accept_losses(false);
    }

    fn time_out(&mut self, child: usize, usable: Set) -> Option<()> {
        require(self.ledger.can_do_without(&[id(child)], &ids(usable & !(1 << child)), self.setup.whole()))?;
        self.outside.disks[child].is_silent = true;
        self.ledger.apply(Event::TimedOut { child: id(child), suspends: false });
        // All errors are alike to the ledger.
        self.fail(child, false);
        Some(())
    }

    fn answer(&mut self, child: usize, is_applied: bool) {
        let disk = &mut self.outside.disks[child];
        if let Some((sector, version)) = disk.late_write.take().filter(|_| is_applied) {
            disk.cache[sector] = version;
        }
        if std::mem::take(&mut disk.is_silent) {
            self.ledger.apply(Event::Answered(id(child)));
        }
    }

    fn probe(&mut self) {
        for child in self.children() {
            if self.setup.has_superblocks {
                self.identify(child);
            } else if self.outside.roster.role(id(child)) != Role::Plain {
                self.identify_plain(child, false);
            } else if !self.ledger.works(id(child)) {
                let began = self.ledger.now();
                if self.reach(1 << child, None, false, Fate::default()) != Some(0) {
                    self.ledger.apply(Event::Recovered { child: id(child), began });
                }
            }
        }
    }

    /// The operator throws a disk away, for a blank one or for a copy of the node.
    fn exchange_disk(&mut self, child: usize, is_copy: bool) -> Option<()> {
        require(!is_copy || !self.setup.has_forgotten)?;
        let mut disk = Disk::default();
        for sector in (0..self.setup.sectors).filter(|_| is_copy) {
            let sources = self.ledger.first_section(range(sector)).sources;
            let source = self.outside.disks[sources.first()?.0 as usize];
            require(!source.has_restarted && !source.is_labelled)?;
            (disk.cache[sector], disk.durable[sector]) = (source.cache[sector], source.durable[sector]);
        }
        self.outside.disks[child] = disk;
        // The operator answers for what only the old disk had.
        require(self.keeps_data())
    }

    /// After a reported loss the guest may get what any source has. The operator answers for a child that he
    /// has `given_up`.
    fn accept_losses(&mut self, given_up: bool) {
        let lost = self.ledger.take_losses().ranges;
        for sector in (0..self.setup.sectors).filter(|sector| lost.overlaps(range(*sector))) {
            let sources = self.ledger.first_section(range(sector)).sources;
            let disks = sources.iter().map(|source| self.outside.disks[source.0 as usize]);
            let data: Vec<Version> = disks.map(|disk| disk.cache[sector].min(disk.durable[sector])).collect();
            let flushed = self.outside.promises[sector].flushed;
            self.check(RESTORES_WELL, given_up || data.iter().any(|data| *data >= flushed));
            let least = data.into_iter().min().unwrap();
            let Outside { promises, operations, lost, .. } = &mut self.outside;
            *lost |= 1 << sector;
            let Promise { flushed, acknowledged } = &mut promises[sector];
            let mut promised = vec![flushed, acknowledged];
            for operation in operations {
                match operation {
                    Operation::Flush { covers, .. } => promised.push(&mut covers[sector]),
                    Operation::Read { section, oldest, .. } if section.range == range(sector) => {
                        promised.push(oldest)
                    }
                    _ => {}
                }
            }
            promised.into_iter().for_each(|version| *version = least.min(*version));
        }
    }

    /// The data that wins among the children that have `answered`, and whether it may be returned, repaired
    /// with, and copied.
    fn elect(&self, section: &Section, answered: Set) -> Option<(Version, [bool; 3])> {
        let sector = section.range.offset() as usize;
        let children = self.children().into_iter().filter(|child| has(answered, *child));
        let answers: Vec<(ChildId, &[u8])> =
            children.map(|child| (id(child), &self.outside.disks[child].cache[sector..=sector])).collect();
        if self.setup.old_rule == Some(OldRule::OutdatedChildrenVote) {
            let votes = vote::on_content(answers.iter().map(|(_, data)| *data).enumerate());
            let winner =
                votes.winner().filter(|winner| winner.children.len() >= self.setup.rules.threshold)?;
            let source =
                winner.children.iter().find(|position| section.sources.contains(&answers[**position].0))?;
            return Some((answers[*source].1[0], [true; 3]));
        }
        let winner = section.elect(&answers)?;
        Some((answers[winner.answer].1[0], [winner.may_return, winner.may_repair, winner.may_copy]))
    }

    fn check(&mut self, property: &'static str, holds: bool) {
        if !holds && !self.setup.has_forgotten {
            self.outside.broken = Some(property);
        }
    }

    /// Gives equivalent states the same numbers.
    pub fn renumber(&mut self) {
        for sector in 0..self.setup.sectors {
            let flushed = self.outside.promises[sector].flushed;
            let mut versions = self.outside.versions(sector);
            let used = versions
                .iter()
                .fold(0_u64, |used, version| used | u64::from(**version >= flushed) << **version);
            let rank = |version: Version| {
                (used & ((1 << version) - 1)).count_ones() as Version + Version::from(flushed > 0)
            };
            versions
                .iter_mut()
                .for_each(|version| **version = if **version < flushed { 0 } else { rank(**version) });
        }
        if !self.setup.has_all_events && !self.setup.has_superblocks {
            self.ledger.forget_failures();
        }
        // No operation is in flight when the order of the children has changed.
        let mut order = self.children();
        if !self.setup.has_superblocks && order.iter().enumerate().any(|(position, child)| position != *child)
        {
            order.extend((0..CHILDREN).filter(|child| !has(self.present(), *child)));
            self.outside.disks = std::array::from_fn(|position| self.outside.disks[order[position]]);
            let new = |old| id(order.iter().position(|child| id(*child) == old).unwrap());
            self.ledger.rename(new);
            self.outside.roster.rename(new);
        }
        let (mut stamps, mut flushes) = (Vec::new(), Vec::new());
        for operation in &mut self.outside.operations {
            match operation {
                Operation::Flush { flush, .. } | Operation::FlushChild { flush, .. } => flushes.push(flush),
                Operation::Write { began, .. }
                | Operation::Read { began, .. }
                | Operation::CopyRead { began, .. }
                | Operation::CopyWrite { began, .. } => stamps.push(began),
                Operation::Vote { .. } | Operation::Voted { .. } => {}
            }
        }
        self.ledger.renumber(stamps, flushes);
    }

    fn children(&self) -> Vec<usize> {
        self.ledger.children().into_iter().map(|child| child.0 as usize).collect()
    }

    fn those(&self, chosen: impl Fn(ChildId) -> bool) -> Set {
        self.ledger.children().into_iter().filter(|child| chosen(*child)).map(|child| 1 << child.0).sum()
    }

    fn present(&self) -> Set {
        self.those(|_| true)
    }

    fn working(&self) -> Set {
        self.those(|child| self.ledger.works(child))
    }

    /// The children that get no operations.
    fn refusing(&self) -> Set {
        let is_refused = |child| match self.outside.roster.role(child) {
            Role::Member => !self.ledger.works(child),
            role => !role.is_admitted(),
        };
        self.those(|child| self.outside.disks[child.0 as usize].is_silent || is_refused(child))
    }

    /// The children whose next operation can succeed.
    fn reachable(&self) -> Set {
        self.those(|child| !self.outside.disks[child.0 as usize].has_restarted) & !self.refusing()
    }

    fn has_good_source(&self, sector: usize) -> bool {
        let is_good = |source: &ChildId| {
            self.outside.disks[source.0 as usize].cache[sector] >= self.outside.promises[sector].flushed
        };
        self.ledger.first_section(range(sector)).sources.iter().any(is_good)
    }
}

/// The properties of a state.
impl World<'_> {
    /// Whether a disk, which may be removed, has the flushed data of each sector or newer data, durably and
    /// in its cache.
    pub fn keeps_data(&self) -> bool {
        (0..self.setup.sectors).all(|sector| {
            let has_it = |disk: &Disk| {
                disk.cache[sector].min(disk.durable[sector]) >= self.outside.promises[sector].flushed
            };
            self.outside.disks.iter().any(has_it)
        })
    }

    /// Whether a read fails or returns new data, whichever children answer.
    pub fn reads_new_data(&self) -> bool {
        self.setup.has_forgotten
            || (0..self.setup.sectors).all(|sector| {
                let (section, oldest) =
                    (self.ledger.first_section(range(sector)), self.outside.promises[sector].acknowledged);
                let is_new = |answered| {
                    self.elect(&section, answered)
                        .is_none_or(|(data, [may_return, ..])| !may_return || data >= oldest)
                };
                subsets(self.reachable()).all(is_new)
            })
    }

    /// Whether the resync makes the children equal once no fault happens any more, and reads and flushes
    /// succeed then.
    pub fn heals(mut self) -> bool {
        if !self.outside.operations.is_empty() || self.setup.has_forgotten || self.is_down() {
            return true;
        }
        let (children, whole) = (self.children(), self.setup.whole());
        // The operator has to remove such a child first.
        if children.iter().any(|child| self.outside.disks[*child].is_labelled) {
            return true;
        }
        self.bring_back();
        for &child in children.iter().filter(|_| self.setup.has_superblocks) {
            if !self.ledger.works(id(child)) {
                self.join(child);
            }
        }
        // The operator has given up the only child.
        if !self.setup.has_superblocks && !self.ledger.unknown(whole).is_empty() {
            return self.setup.has_all_events;
        }
        let lost = self.outside.lost;
        for sector in (0..self.setup.sectors).filter(|sector| has(lost, *sector)) {
            self.run(Request::Write { sector }, Fate::default());
        }
        self.resend();
        // The operator has taken flushed data away, or has left a member out. He has to open the set anew.
        if self.setup.has_superblocks && !self.ledger.unknown(whole).is_empty() {
            return self.has_operator() || children.len() < self.setup.children;
        }
        let is_in_sync = |world: &Self| {
            children.iter().all(|child| world.ledger.health(id(*child), whole) == Health::InSync)
                && world.ledger.unreconciled().is_empty()
        };
        for _ in 0..4 {
            if is_in_sync(&self) {
                break;
            }
            children.iter().for_each(|child| self.resync(*child));
        }
        let first = self.outside.disks[children[0]].cache;
        let flush = self.begin_flush();
        is_in_sync(&self)
            && children.iter().all(|child| {
                self.outside.disks[*child].cache[..self.setup.sectors] == first[..self.setup.sectors]
            })
            && self
                .ledger
                .sections(whole)
                .all(|section| self.elect(&section, self.present()).is_some_and(|(_, verdict)| verdict[0]))
            && self.end_flush(&flush, 0)
            && self.records_health()
    }

    /// All servers answer, and the node notices that.
    fn bring_back(&mut self) {
        for child in self.children() {
            if self.outside.disks[child].is_silent {
                self.answer(child, true);
            }
        }
        self.reach(self.present(), None, false, Fate::default());
        self.probe();
        // The first read after a restart fails.
        self.probe();
    }

    /// A child's turn in a round of the resync.
    fn resync(&mut self, child: usize) {
        for sector in self.unreconciled() {
            self.run(Request::Reconcile { sector }, Fate::default());
        }
        for sector in 0..self.setup.sectors {
            if self
                .ledger
                .first_lacking(id(child), range(sector))
                .is_some_and(|section| self.ledger.can_copy(&section))
            {
                self.run(Request::Copy { target: child, sector, is_repair: false }, Fate::default());
            }
        }
        if self.ledger.needs_flush(id(child)) {
            self.run(Request::FlushChild { child }, Fate::default());
        }
    }
}

impl Outside {
    /// All places that hold a version of the sector.
    fn versions(&mut self, sector: usize) -> Vec<&mut Version> {
        let Promise { flushed, acknowledged } = &mut self.promises[sector];
        let mut versions = Vec::with_capacity(16);
        versions.extend([flushed, acknowledged]);
        versions.extend(&mut self.kept[sector]);
        let backup = self.set.as_mut().and_then(|set| set.backup.as_mut()).map(|(_, disk, _)| disk);
        for Disk { cache, durable, late_write, .. } in self.disks.iter_mut().chain(backup) {
            versions.extend([&mut cache[sector], &mut durable[sector]]);
            versions
                .extend(late_write.as_mut().filter(|(own, _)| *own == sector).map(|(_, version)| version));
        }
        for operation in &mut self.operations {
            match operation {
                Operation::Write { sector: own, version, .. }
                | Operation::CopyWrite { sector: own, data: version, .. }
                    if *own == sector =>
                {
                    versions.push(version);
                }
                Operation::Voted { sector: own, data, .. } if *own == sector => versions.extend(data),
                Operation::Flush { covers, .. } => versions.push(&mut covers[sector]),
                Operation::Read { section, oldest, data, .. } if section.range == range(sector) => {
                    versions.push(oldest);
                    versions.extend(data);
                }
                _ => {}
            }
        }
        versions
    }
}

impl Operation {
    /// The request whose fates apply to the next step; `None` if that step doesn't reach the disks.
    fn request(&self) -> Option<Request> {
        match *self {
            Self::Write { sector, failed: None, .. } => Some(Request::Write { sector }),
            Self::Vote { sector } => Some(Request::Reconcile { sector }),
            Self::Flush { failed: None, .. } => Some(Request::Flush),
            Self::FlushChild { child, is_done: false, .. } => Some(Request::FlushChild { child }),
            Self::Read { data: None, .. } | Self::CopyRead { .. } => Some(Request::Read { sector: 0 }),
            Self::CopyWrite { target, sector, has_succeeded: None, .. } => {
                Some(Request::Copy { target, sector, is_repair: false })
            }
            _ => None,
        }
    }

    /// The sector that a write or a copy changes.
    fn changes(&self) -> Option<usize> {
        match self {
            Self::Write { sector, .. }
            | Self::CopyWrite { sector, .. }
            | Self::Vote { sector }
            | Self::Voted { sector, .. } => Some(*sector),
            Self::CopyRead { section, .. } => Some(section.range.offset() as usize),
            Self::Flush { .. } | Self::FlushChild { .. } | Self::Read { .. } => None,
        }
    }
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}
