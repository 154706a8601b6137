// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The start of a session: finds out whether the children have superblocks, and assembles, creates or
//! examines their set.

use serde_json::{Value, json};

use super::header::{self, Headers};
use super::lease::TAKEOVER;
use super::observation::Observation;
use super::store::{FlushFailure, Metadata};
use crate::driver::quorum::error::Error;
use crate::driver::quorum::ledger::{ChildId, Event, Ranges, Stamp};
use crate::driver::quorum::mirror::{Mirror, Replica, new_id};
use crate::driver::quorum::options::Action;
use crate::driver::quorum::roster::{Change, Finding, Kind};
use crate::driver::quorum::superblock::{
    Assembly, BadLabel, Candidate, DATA_OFFSET, Label, MAX_MEMBERS, Membership, Refusal, Standing, Uuid,
};
use crate::errno::Errno;
use crate::host::qemu::report_info;
use crate::host::{Request, random};
use crate::range::ByteRange;

/// How often the headers are read while they change, or can't be read.
const ATTEMPTS: usize = 10;

/// Why a set is opened.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Opening<'a> {
    /// The node is opened or activated.
    Fresh,
    /// Likewise, in a VM that has not run yet. If another VM may have the set, the node only observes it.
    BeforeVm(&'a Observation),
    /// The session of a node begins that has observed its set.
    AfterReads(&'a Observation),
    Action(Action),
}

/// Whether a child has a superblock. If none has, the node is ready.
pub(crate) async fn find_members(metadata: &Metadata, rq: &Request) -> Result<bool, Error> {
    let began = metadata.mirror().now();
    let Some(findings) = metadata.plain.open(rq, metadata.fanout()).await? else { return Ok(true) };
    findings.into_iter().for_each(|(replica, finding)| metadata.note_finding(replica, finding, began));
    metadata.mirror().set_loaded(true);
    Ok(false)
}

/// Opens the set of the children, or carries out an action. A writable node has the permission to write to
/// its children.
pub(crate) async fn open(metadata: &Metadata, rq: &Request, opening: Opening<'_>) -> Result<(), Error> {
    let mirror = metadata.mirror();
    // No round of the resync may use what an inactive node has read.
    metadata.mirror().set_loaded(false);
    mirror.decide(Kind::Set);
    let number = u64::try_from(random()? >> 64).unwrap_or_default();
    let session =
        metadata.fanout().settings().owner.map_or(number, |owner| u64::from(owner) << 32 | number >> 32);
    let has_observed = matches!(opening, Opening::AfterReads(_));
    let bad_labels = match opening {
        Opening::Action(Action::Examine) => return examine(metadata, rq).await,
        Opening::Action(Action::Create { size, chunk }) => {
            create(metadata, rq, size, chunk, session).await.map(|()| Vec::new())?
        }
        Opening::Action(Action::Choose) => {
            let (headers, began) = read_patiently(metadata, rq).await?;
            let winner = headers.first().map_or(Err(Errno::EINVAL), |(_, winner)| winner.clone())?;
            let assembly = Assembly::choose(&winner, &candidates(&headers), session);
            load(metadata, &assembly.map_err(|refusal| refused(mirror, &refusal, &headers))?, session, began)
        }
        Opening::Fresh | Opening::BeforeVm(_) | Opening::AfterReads(_) | Opening::Action(Action::Adopt) => {
            let (assembly, began) = take_over(metadata, rq, session, opening).await?;
            let lacking =
                |replica: &Replica| (replica.id, mirror.ledger().lacking(replica.id, ByteRange::ALL));
            let lacked: Vec<_> = mirror.replicas().iter().filter(|_| has_observed).map(lacking).collect();
            let bad_labels = load(metadata, &assembly, session, began);
            keep_votes(mirror, &lacked);
            bad_labels
        }
    };
    if mirror.may_write() {
        // The flush makes durable what the sources have kept from before a crash, as the guest may read it
        // from now on. It has to follow a write: QEMU passes no flush on to a child that it has not written.
        metadata.settle(rq).await.map_err(Error::Start)?;
        match metadata.flush(rq, None).await {
            // Each member may have lost a vote. The resync makes one complete.
            Err(FlushFailure::NoCompleteMember) if has_observed => {}
            Err(FlushFailure::NoCompleteMember) => return Err(Error::Start(Errno::EIO)),
            Err(FlushFailure::Children(errno) | FlushFailure::Own(errno)) => return Err(Error::Start(errno)),
            Ok(()) => {}
        }
        // A member that fails here is claimed when it is identified.
        let working = mirror.replicas().iter().filter(|replica| replica.works()).map(|replica| replica.id);
        let claim = async |rq: &Request, child| {
            if metadata.claim(rq, child, bad_labels.contains(&child)).await.is_err() {
                mirror.note(child, Change::Found(Finding::Nothing, mirror.now()));
            }
        };
        rq.join_all(working.collect::<Vec<_>>().into_iter(), claim).await;
    }
    if let Opening::AfterReads(observation) = opening
        && !observation.still_holds(rq, metadata).await?
    {
        return Err(give_up(
            mirror,
            "another VM has changed data that QEMU may have cached; start this VM again",
        ));
    }
    metadata.mirror().set_loaded(!mirror.bs().is_inactive() && !mirror.is_observing());
    mirror.wake_resync();
    Ok(())
}

/// The owner of a session, if the session has one. Otherwise the number is random.
fn owner(session: u64) -> u32 {
    u32::try_from(session >> 32).unwrap_or_default()
}

/// Makes all further requests fail.
fn give_up(mirror: &Mirror, reason: &str) -> Error {
    mirror.supersede();
    Error::Assembly(reason.to_owned())
}

/// Keeps the data that reads have returned before the session: a member that has lost a vote stays no source.
fn keep_votes(mirror: &Mirror, lacked: &[(ChildId, Ranges)]) {
    let witnesses = &mirror.ledger().children();
    for (child, ranges) in lacked {
        let ranges = &mirror.ledger().unreconciled().intersection(ranges);
        if !ranges.is_empty() {
            mirror.apply(Event::Distrusted { child: *child, ranges, witnesses });
        }
    }
}

/// Like [`assemble`]. If another session may still be writing, a writable node first stops that session.
async fn take_over(
    metadata: &Metadata,
    rq: &Request,
    session: u64,
    opening: Opening<'_>,
) -> Result<(Assembly, Stamp), Error> {
    let (mirror, (assembly, began)) = (metadata.mirror(), assemble(metadata, rq).await?);
    if matches!(opening, Opening::AfterReads(observation) if observation.is_overtaken(&assembly, session)) {
        return Err(give_up(
            mirror,
            "another process has opened the set since this VM was started; stop this VM",
        ));
    }
    let is_of_another =
        metadata.fanout().settings().owner.is_some_and(|own| own != owner(assembly.last_session()));
    if is_of_another && !matches!(opening, Opening::Action(Action::Adopt)) {
        return Err(Error::Assembly(
            "another host or program has opened the set since this daemon had it; if the set is to run here \
             again, run 'qemu-block-rs quorum serve NAME'"
                .to_owned(),
        ));
    }
    // Files and devices have locks.
    if assembly.is_closed() || !mirror.may_write() || !mirror.replicas().iter().any(Replica::is_remote) {
        return Ok((assembly, began));
    }
    let members: Vec<_> = assembly.headers().map(|(child, header)| (child, header.label)).collect();
    if members.len() < mirror.options().threshold {
        return Err(Error::Start(Errno::EIO));
    }
    if let Opening::BeforeVm(observation) = opening {
        observation.begin(&assembly);
        mirror.set_observing(true);
        return Ok((assembly, began));
    }
    let claim = async |rq: &Request, (child, label)| {
        header::write_claim(rq, metadata.fanout(), child, label, session).await.ok().map(|()| child)
    };
    let claimed = rq.join_all(members.into_iter(), claim).await;
    metadata.fanout().wait(rq, TAKEOVER, || false).await?;
    let (assembly, began) = assemble(metadata, rq).await?;
    let is_lost = |claim: Option<u64>| claim.is_some_and(|claim| claim != session);
    if assembly.headers().any(|(child, header)| claimed.contains(&Some(child)) && is_lost(header.claim)) {
        return Err(Error::Assembly("another process is opening the set at the same time".to_owned()));
    }
    Ok((assembly, began))
}

/// Also returns the time before the headers were read.
async fn assemble(metadata: &Metadata, rq: &Request) -> Result<(Assembly, Stamp), Error> {
    let (mirror, mut attempts, mut earlier) = (metadata.mirror(), 1..ATTEMPTS, Headers::new());
    loop {
        let (began, headers) = (mirror.now(), metadata.headers.read(rq, metadata.fanout(), |_| true).await?);
        let readable = candidates(&headers);
        let assembly = Assembly::new(&readable).map_err(|refusal| refused(mirror, &refusal, &headers));
        let is_enough = assembly.is_ok() && readable.len() >= mirror.options().threshold;
        // The source of a migration writes records meanwhile, so one child may seem older than another. And
        // after a server's restart, a failed request is what makes QEMU connect again.
        let has_failures = readable.len() < headers.len();
        if is_enough || attempts.next().is_none() || (!has_failures && headers == earlier) {
            return Ok((assembly?, began));
        }
        if has_failures {
            metadata.fanout().wait_a_tick(rq).await;
        }
        earlier = headers;
    }
}

/// Reads the headers of all children, again while one can't be read. Also returns the time before the last
/// read.
async fn read_patiently(metadata: &Metadata, rq: &Request) -> Result<(Headers, Stamp), Errno> {
    let mut attempts = 1..ATTEMPTS;
    loop {
        let (began, headers) =
            (metadata.mirror().now(), metadata.headers.read(rq, metadata.fanout(), |_| true).await?);
        if headers.iter().all(|(_, header)| header.is_ok()) || attempts.next().is_none() {
            return Ok((headers, began));
        }
        metadata.fanout().wait_a_tick(rq).await;
    }
}

fn candidates(headers: &Headers) -> Vec<Candidate> {
    headers.iter().filter_map(|(_, candidate)| candidate.clone().ok()).collect()
}

/// Returns the members whose label has to be written again.
fn load(metadata: &Metadata, assembly: &Assembly, session: u64, began: Stamp) -> Vec<ChildId> {
    let mirror = metadata.mirror();
    mirror.set_size(assembly.size());
    metadata.load(|old, ledger| {
        old.iter().flat_map(Membership::members).for_each(|(child, _)| ledger.apply(Event::Forgotten(child)));
        Some(Membership::open(
            assembly,
            ledger,
            mirror.options().threshold,
            session,
            mirror.may_write(),
            new_id,
        ))
    });
    if !mirror.ledger().unreconciled().is_empty() {
        // The first read may have to rewrite a member. No write is in flight yet.
        metadata.fanout().repairs().start_tracking();
    }
    for replica in mirror.replicas() {
        let standing =
            assembly.standings().find(|(child, ..)| *child == replica.id).map(|(_, standing, _)| standing);
        metadata.note_finding(replica, metadata.finding_of(replica, standing), began);
    }
    assembly.with_bad_labels()
}

/// Makes the children a new set. Their data is equal.
async fn create(metadata: &Metadata, rq: &Request, size: i64, chunk: i64, session: u64) -> Result<(), Error> {
    let (mirror, set, began) = (metadata.mirror(), Uuid(random()?), metadata.mirror().now());
    if mirror.replicas().len() > MAX_MEMBERS {
        return Err(Error::TooManyMembers);
    }
    let wanted = size.saturating_add(DATA_OFFSET);
    if let Some(Replica { child, .. }) =
        mirror.replicas().iter().find(|replica| replica.child.known_length() < wanted)
    {
        return Err(Error::TooShort { node: child.node_name(), bytes: child.known_length(), wanted });
    }
    let mut labels = Vec::new();
    for replica in mirror.replicas() {
        let label = Label { set, member: Uuid(random()?) };
        header::write_label(rq, metadata.fanout(), replica.id, label).await.map_err(Error::Start)?;
        labels.push((replica.id, label));
    }
    mirror.set_size(size);
    metadata.load(|_, _| Membership::create(&labels, size, chunk, mirror.options().threshold, session));
    mirror.replicas().iter().for_each(|replica| metadata.note_finding(replica, Finding::Member, began));
    Ok(())
}

fn refused(mirror: &Mirror, refusal: &Refusal, headers: &Headers) -> Error {
    let label = |child: &ChildId| mirror.replica_by_id(*child).map(Replica::label).unwrap_or_default();
    let list = |members: &[Uuid]| members.iter().map(Uuid::to_string).collect::<Vec<_>>().join(", ");
    let choose = "name the child whose data is to count with 'qemu-block-rs quorum choose'";
    // A command line from before a replacement lacks a member that works, and a choice would drop its data.
    let unless_replaced = "or add it to the children if it has replaced one of them; only if it is lost,";
    let reason = match refusal {
        Refusal::Version(child, version) => {
            format!("{} has a superblock of version {version}, which this driver doesn't know", label(child))
        }
        Refusal::SeveralSets => {
            "the children are members of different sets; compare them with 'qemu-block-rs quorum examine'"
                .to_owned()
        }
        Refusal::NoRecord if candidates(headers).len() < headers.len() => {
            "no superblock could be read".to_owned()
        }
        Refusal::NoRecord => {
            "no valid superblock was found; if 'qemu-block-rs quorum create' was interrupted, run it again"
                .to_owned()
        }
        Refusal::Clones(one, other) => {
            format!(
                "{} and {} are copies of the same member; leave out the one that is the clone, or for plain \
                 children set QBR_QUORUM_PLAIN",
                label(one),
                label(other)
            )
        }
        Refusal::SplitBrain(one, other) => {
            format!(
                "split brain: {} and {} were written apart from each other; leave one out, or {choose}",
                label(one),
                label(other)
            )
        }
        Refusal::MayBeNewer(members) => {
            format!(
                "a member that is missing or was exchanged may have had newer data ({}); bring it back, \
                 {unless_replaced} {choose}",
                list(members)
            )
        }
        Refusal::NoSource(members) => {
            format!(
                "all members with the newest data are missing, exchanged or too short ({}); bring one back, \
                 {unless_replaced} {choose}",
                list(members)
            )
        }
    };
    let errors = headers
        .iter()
        .filter_map(|(child, candidate)| Some(format!("; {}: {}", label(child), candidate.as_ref().err()?)));
    Error::Assembly(reason + &errors.collect::<String>())
}

/// Logs the header of each child, and what an open would decide, as JSON. The node has no data.
async fn examine(metadata: &Metadata, rq: &Request) -> Result<(), Error> {
    let (mirror, (headers, _)) = (metadata.mirror(), read_patiently(metadata, rq).await?);
    for (replica, (_, candidate)) in mirror.replicas().iter().zip(&headers) {
        let mut line = describe(candidate);
        let is_current = candidate.as_ref().is_ok_and(|own| own.is_current_among(&candidates(&headers)));
        let more =
            [("child".to_owned(), replica.child.name().into()), ("current".to_owned(), is_current.into())];
        line.as_object_mut().into_iter().for_each(|line| line.extend(more.clone()));
        report_info(&format!("superblock: {line}"));
    }
    let is_plain = candidates(&headers).iter().all(|candidate| candidate.header == Err(BadLabel::NoMagic));
    let verdict = match Assembly::new(&candidates(&headers)) {
        Err(_) if is_plain => json!({ "verdict": "plain" }),
        Err(refusal) => {
            json!({ "verdict": "refused", "reason": refused(mirror, &refusal, &headers).to_string() })
        }
        Ok(assembly) => {
            let state =
                |replica: &Replica| match assembly.standings().find(|(child, ..)| *child == replica.id) {
                    Some((_, Standing::Member, true)) => "current",
                    Some((_, Standing::Member, false)) => "stale",
                    Some((_, Standing::Older, _)) => "older",
                    Some((_, Standing::Foreign(_), _)) => "foreign",
                    None => "unreadable",
                };
            let children: Vec<&str> = mirror.replicas().iter().map(state).collect();
            let missing: Vec<String> = assembly.missing().map(|member| member.to_string()).collect();
            json!({ "verdict": "ok", "children": children, "missing": missing })
        }
    };
    report_info(&format!("superblock: {verdict}"));
    Ok(())
}

fn describe(candidate: &Result<Candidate, Errno>) -> Value {
    let header = match candidate.as_ref().map(|candidate| &candidate.header) {
        Ok(Ok(header)) => header,
        Ok(Err(BadLabel::NoMagic)) => return json!({ "kind": "none" }),
        Ok(Err(BadLabel::Damaged)) => return json!({ "kind": "damaged", "error": "wrong checksum" }),
        Ok(Err(BadLabel::Version(version))) => {
            return json!({ "kind": "damaged", "error": format!("unknown version {version}") });
        }
        Err(errno) => return json!({ "kind": "unreadable", "error": errno.to_string() }),
    };
    let (set, member) = (header.label.set.to_string(), header.label.member.to_string());
    let Some(record) = &header.record else {
        return json!({ "kind": "member", "set": set, "member": member });
    };
    let members = record
        .entries
        .iter()
        .map(|entry| json!({ "member": entry.member.to_string(), "current": entry.is_current }));
    json!({
        "kind": "member", "set": set, "member": member, "events": record.written.events, "size": record.size,
        "chunk-size": record.chunk, "vote-threshold": record.threshold, "closed": record.is_closed,
        "intent-bytes": record.intent.bytes_within(ByteRange::ALL),
        "missed-bytes": record.missed.bytes_within(ByteRange::ALL),
        "owner": owner(record.written.session),
        "members": members.collect::<Vec<_>>(),
    })
}
