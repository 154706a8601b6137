// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Performs the steps that the [`Ledger`] asks for: those of the claim, and those of a recovery.

use std::sync::Arc;

use super::claim::{Claim, Others};
use super::copies::{Copy, Kind, agrees};
use super::image::{Effect, Image};
use super::ledger::{Actor, Event, Fault, Ledger, Mark, Obstacle, Outcome, Phase, Step, Treatment, Writing};
use crate::backend::gfapi::{self, Source, is_disconnected};
use crate::errno::Errno;
use crate::host::{Request, spawn_blocking};
use crate::range::ByteRange;

/// How many pieces of copies are compared or sent at a time, and the bytes of a piece.
const BATCH: usize = 16;
const PIECE: i64 = 1 << 20;

/// Returns once `actor` may go on, with the ledger of that moment. After an error the next call tries again.
#[inline]
pub(super) async fn ready(rq: &Request, image: &Arc<Image>, actor: Actor) -> Result<Ledger, Errno> {
    loop {
        let ledger = image.look(rq).await?;
        match ledger.step(actor) {
            Step::Go => return Ok(ledger),
            Step::Fail(errno) => return Err(errno),
            // Boxed, as the futures of all requests would otherwise have its size.
            step => Box::pin(perform(rq, image, actor, step)).await?,
        }
    }
}

/// Performs `step`, unless another actor is first, and the steps after it that keep the changes out too.
pub(super) async fn perform(rq: &Request, image: &Arc<Image>, actor: Actor, step: Step) -> Result<(), Errno> {
    if let Step::Hold | Step::Renew = step {
        return beside_requests(rq, image, step).await;
    }
    if step == Step::Recover(Phase::Drop) && actor == Actor::Keeper && image.kept.is_changing() {
        // A change may wait behind writes that the client can't send.
        drop_held_back(rq, image).await;
    }
    let _alone = image.kept.exclude_changes(rq).await?;
    loop {
        let ledger = image.look(rq).await?;
        match ledger.step(actor) {
            Step::Recover(phase) => {
                let outcome = recover(rq, image, &ledger, phase).await?;
                image.look(rq).await?;
                report(image, phase, &image.apply(Event::Stepped(ledger.mark(), outcome)));
            }
            Step::Claim(writing) => {
                image.apply(Event::Sets(writing));
                blocking(rq, image, move |image| take_claim(image, writing)).await?;
            }
            Step::Sign => blocking(rq, image, |image| sign(image, &mut image.claim.lock())).await?,
            Step::Go | Step::Fail(_) | Step::Hold | Step::Renew => return Ok(()),
        }
    }
}

async fn blocking<T: Send + 'static>(
    rq: &Request,
    image: &Arc<Image>,
    call: impl FnOnce(&Image) -> Result<T, gfapi::Error> + Send + 'static,
) -> Result<T, Errno> {
    let image = Arc::clone(image);
    spawn_blocking(rq, move || call(&image)).await?.map_err(|error| error.errno)
}

// The claim. These functions block.

fn look(image: &Image) -> Result<Ledger, gfapi::Error> {
    image.wait_and_look().map_err(|errno| gfapi::Error { op: "glfs_init", errno })
}

/// Makes calls for a claim that is held since `before`, and returns whether the locks may have ended
/// meanwhile. A token may then be a successor's, so the claim forgets it, and the recovery reads it again.
fn with_locks<T>(
    image: &Image,
    claim: &mut Claim,
    before: &Ledger,
    calls: impl FnOnce(&mut Claim) -> T,
) -> (T, bool) {
    let earlier = claim.clone();
    let result = calls(claim);
    let was_cut_off = before.held() != Writing::None
        && !look(image).is_ok_and(|now| now.is_current(before.mark()) || !now.was_disconnected());
    if was_cut_off {
        *claim = earlier;
    }
    (result, was_cut_off)
}

/// Widens the claim, or ends the node if a rival has taken the present one.
///
/// # Errors
/// Those of [`Claim::take`].
pub(super) fn take_claim(image: &Image, writing: Writing) -> Result<(), gfapi::Error> {
    let mut claim = image.claim.lock();
    // A fault from here on may end the locks.
    let ledger = look(image)?;
    if ledger.held() < writing && !ledger.has_ended() {
        if ledger.is_claim_in_doubt() || ledger.held() != Writing::None && ledger.needs_sync() {
            // The wider claim would take any token for that of an earlier writer.
            let is_after_outage = ledger.is_claim_in_doubt() && ledger.was_disconnected();
            let renew = |claim: &mut Claim| claim.renew(&image.file, ledger.held(), is_after_outage);
            let (renewed, _) = with_locks(image, &mut claim, &ledger, renew);
            if renewed.is_err() {
                image.apply(Event::LocksUnsure);
            }
            let (others, _) = renewed?;
            record(image, others);
            if others == Others::Rival {
                return Ok(());
            }
        }
        if image.sessions().is_some_and(|sessions| sessions.is_distributed()) {
            // After a rebalance the locks would go to the old copy. Unlike them, an fstat follows the file.
            image.file.length()?;
        }
        let take = |claim: &mut Claim| claim.take(&image.file, ledger.held(), writing, ledger.has_company());
        let others = with_locks(image, &mut claim, &ledger, take).0?;
        image.apply(Event::Claimed(ledger.mark(), writing));
        record(image, others);
    }
    Ok(())
}

/// Lets a claim that has failed with `error` count, if the ledger allows that. The recovery then reads the
/// token and takes the locks, before any request. Unlike a new claim, it passes the locks that a brick keeps
/// for the node's earlier connection.
///
/// # Errors
/// Otherwise `error`.
pub(super) fn presume_claim(
    image: &Image,
    writing: Writing,
    error: gfapi::Error,
) -> Result<(), gfapi::Error> {
    let claim = image.claim.lock();
    let ledger = image.ledger();
    // Without an outage, a write lock may be that of a sharer which begins.
    let is_beside_start = error.errno == Errno::EBUSY && !ledger.is_claim_in_doubt();
    let error = if is_beside_start { gfapi::Error { errno: Errno::EAGAIN, ..error } } else { error };
    let is_refused = error.errno == Errno::EAGAIN;
    let obstacle = if is_refused { claim.obstacle(&image.file) } else { Ok(Obstacle::Outage) };
    // A search that fails can remove a lock.
    if obstacle.is_err() {
        image.apply(Event::LocksUnsure);
    }
    if !ledger.may_presume(writing, obstacle.unwrap_or(Obstacle::Outage)) {
        return Err(error);
    }
    let errno = if is_refused { Errno::EIO } else { error.errno };
    image.apply(Event::Fault(Fault::Outage, errno));
    image.apply(Event::Claimed(ledger.mark(), writing));
    if ledger.has_company() {
        image.apply(Event::Company);
    }
    drop(claim);
    Ok(())
}

/// Gives the locks the form that the ledger asks for, if it asks for one.
pub(super) fn hold(image: &Image) -> Result<(), gfapi::Error> {
    if image.ledger().form() == Some(Writing::None) {
        sign_at_last(image);
    }
    let claim = image.claim.lock();
    let Some((before, writing)) = image.begin_hold() else { return Ok(()) };
    if writing == Writing::None && before.is_at_risk() && !before.keeps() {
        // The next writer has to come after the writes that the client holds back.
        drop(image.file.length());
    }
    let held = claim.hold(&image.file, writing);
    drop(claim);
    if held.is_err() {
        image.apply(Event::LocksUnsure);
    }
    held
}

/// Stores the token. A volume that is full, or has no attributes, keeps the node from nothing.
fn sign(image: &Image, claim: &mut Claim) -> Result<(), gfapi::Error> {
    let (ledger, mut event) = (image.ledger(), Event::Signed);
    if ledger.held() != Writing::None
        && let Err(error) = claim.sign(&image.file, ledger.held())
    {
        if is_disconnected(error.errno) {
            return Err(error);
        }
        if !ledger.owes_token() {
            image.stats.event(format_args!("the token can't be stored: {}", error.errno));
        }
        if error.errno != Errno::ENOTSUP {
            event = Event::SignedInVain;
        }
    }
    image.apply(event);
    Ok(())
}

/// Tries once more to store a token that the bricks have refused, before the locks end.
fn sign_at_last(image: &Image) {
    if image.ledger().owes_token() {
        let mut claim = image.claim.lock();
        if image.wait_and_look().is_ok_and(|ledger| ledger.step(Actor::Flush) == Step::Go) {
            drop(sign(image, &mut claim));
        }
    }
}

/// Takes the locks again. After a fault the token is stored anew, so that a writer which has taken the image
/// meanwhile, and has lost its own token in a power cut, sees that this node has continued.
fn renew(image: &Image, is_after_fault: bool) -> Result<(), gfapi::Error> {
    let mut claim = image.claim.lock();
    if is_after_fault {
        image.apply(Event::Relocks);
    }
    let before = look(image)?;
    let held = before.held();
    if held == Writing::None || before.has_ended() {
        return Ok(());
    }
    // A fault since the caller's look counts too.
    let is_after_outage = (is_after_fault || before.is_claim_in_doubt()) && before.was_disconnected();
    let (renewed, was_cut_off) =
        with_locks(image, &mut claim, &before, |claim| claim.renew(&image.file, held, is_after_outage));
    let (others, lacks_token) = renewed.inspect_err(|error| {
        if error.errno == Errno::EBUSY && is_after_fault {
            image.warn_once(
                image.ledger().mark(),
                "has a lock of a connection that may be dead. Requests fail until the bricks have dropped it",
            );
        }
    })?;
    if others != Others::Rival && was_cut_off {
        return Ok(());
    }
    record(image, others);
    if others != Others::Rival && (is_after_fault || lacks_token || image.ledger().owes_token()) {
        sign(image, &mut claim)?;
    }
    drop(claim);
    Ok(())
}

/// Keeps new writers out of a shared image while its ranges are written again, or finds the node's company.
fn exclude_sharers(image: &Image) -> Result<(), gfapi::Error> {
    let found = image.claim.lock().exclude_sharers(&image.file);
    match found {
        Err(error) if error.errno == Errno::EAGAIN => renew(image, false),
        found => found.map(|others| record(image, others)),
    }
}

fn admit_sharers(image: &Image) -> Result<(), gfapi::Error> {
    let claim = image.claim.lock();
    claim.hold(&image.file, image.ledger().held())
}

fn record(image: &Image, others: Others) {
    match others {
        Others::None => {}
        Others::Sharers => {
            image.apply(Event::Company);
        }
        Others::Rival => {
            image.stats.set_state("taken over");
            image.stats.error(&format!(
                "gluster: another writer has taken '{}' while its bricks were out of reach; the node takes \
                 no more requests",
                image.path
            ));
            image.apply(Event::Ends(Errno::EIO));
        }
    }
}

/// The keeper's steps for which requests don't wait.
async fn beside_requests(rq: &Request, image: &Arc<Image>, step: Step) -> Result<(), Errno> {
    if step != Step::Renew {
        return blocking(rq, image, hold).await;
    }
    let (sessions, ledger) = (image.sessions().filter(|now| image.is_beyond_basis(now)), image.ledger());
    if ledger.step(Actor::Keeper) != Step::Renew {
        return Ok(());
    }
    // With the next brick that restarts, the changes would have lost their quorum.
    if sessions.is_some() && ledger.needs_sync() && image.sync(rq, ledger.mark()).await? == Effect::InDoubt {
        return Ok(());
    }
    blocking(rq, image, |image| renew(image, false)).await?;
    image.apply(Event::Renewed);
    sessions.into_iter().for_each(|sessions| image.rest_on(sessions));
    Ok(())
}

// The recovery. No change is in flight.

// DIVERGES: no flush succeeds after an outage has lost acknowledged changes; they are sent again where that
// is safe. With the C driver the flush succeeds, and reads return old data.
// Test: `guest_reads_all_that_was_acknowledged_before_a_power_cut`.
async fn recover(rq: &Request, image: &Arc<Image>, ledger: &Ledger, phase: Phase) -> Result<Outcome, Errno> {
    match phase {
        // A failure is what makes the client drop them.
        Phase::Drop if ledger.needs_sync() => {
            image.sync(rq, ledger.mark()).await.map(drop).unwrap_or_default()
        }
        Phase::Lock => blocking(rq, image, |image| renew(image, true)).await?,
        Phase::Measure => restore_length(rq, image, ledger).await?,
        Phase::Compare => return compare(rq, image, ledger).await,
        Phase::Count => {
            if blocking(rq, image, |image| image.file.has_other_clients()).await? == Some(true) {
                image.warn_once(
                    ledger.mark(),
                    "lacks unflushed changes. Another client has it open, and may have overwritten them, so \
                     requests fail until that client has closed it",
                );
                return Err(Errno::EBUSY);
            }
        }
        Phase::Resend => {
            let excludes = ledger.held() == Writing::Shared && !ledger.has_company();
            let mut sent = if excludes { blocking(rq, image, exclude_sharers).await } else { Ok(()) };
            if sent.is_ok() {
                sent = resend(rq, image, ledger).await;
            }
            if excludes && blocking(rq, image, admit_sharers).await.is_err() {
                image.apply(Event::LocksUnsure);
            }
            if let Err(errno) = sent {
                // The client would keep the copies that it has acknowledged, and send them at any time.
                drop_held_back(rq, image).await;
                image.apply(Event::Fault(Fault::Sync, errno));
                return Err(errno);
            }
        }
        Phase::Drop | Phase::Ready | Phase::Ended => {}
    }
    Ok(Outcome::Done)
}

/// Logs where the step of `phase` has led, if the operator has to know.
fn report(image: &Image, phase: Phase, after: &Ledger) {
    let path = &image.path;
    match (phase, after.step(Actor::Flush)) {
        (Phase::Measure | Phase::Compare, Step::Fail(_)) => image.stats.error(&format!(
            "gluster: the unflushed changes of '{path}' are not on the bricks, and can't be sent again"
        )),
        (Phase::Resend, Step::Go) => image.stats.event("the unflushed changes were sent again"),
        _ => {}
    }
}

/// The client drops the writes that it can't send only at an fsync. Otherwise it would send them whenever the
/// bricks return, before anybody has read the token.
pub(super) async fn drop_held_back(rq: &Request, image: &Image) {
    if image.ledger().keeps() {
        // A failure reaches the ledger as a fault.
        image.file.fsync(rq).await.unwrap_or_default();
    }
}

/// The length of a file with shards is the sum of all growths. If one is lost, it cuts off later writes.
async fn restore_length(rq: &Request, image: &Arc<Image>, ledger: &Ledger) -> Result<(), Errno> {
    let length = ledger.length();
    if image.length(rq).await? < length {
        blocking(rq, image, move |image| image.file.truncate(length)).await?;
        // The comparison reads only within the known length, and shards may have their changes.
        image.length(rq).await?;
        if ledger.keeps() {
            // In doubt, the recovery begins again.
            image.sync(rq, ledger.mark()).await.map(drop)?;
        }
    }
    Ok(())
}

/// The copies that a recovery looks at, each with whether it may replace what the bricks have.
fn copies(image: &Image, ledger: &Ledger) -> Vec<(Copy, bool)> {
    let treat = |copy: Copy| match ledger.treatment(copy.kind.position) {
        Treatment::Skip => None,
        Treatment::Restore if copy.kind.is_complete() => Some((copy, true)),
        // A discard promises nothing about the range's bytes.
        _ if copy.kind.kind == Kind::Discard => None,
        _ => Some((copy, false)),
    };
    image.kept.newest().into_iter().filter_map(treat).collect()
}

/// Runs `work` for pieces of the copies, several at a time, until the next fault. Returns the results that
/// differ from the default.
async fn for_pieces<'a, T: Default + PartialEq>(
    rq: &Request,
    (image, mark): (&Image, Mark),
    mut pieces: impl Iterator<Item = (&'a (Copy, bool), ByteRange)>,
    work: impl AsyncFn(&Request, (&'a (Copy, bool), ByteRange)) -> Result<T, Errno>,
) -> Result<Vec<T>, Errno> {
    let mut results = Vec::new();
    loop {
        let batch: Vec<_> = pieces.by_ref().take(BATCH).collect();
        if batch.is_empty() || !image.look(rq).await?.is_current(mark) {
            return Ok(results);
        }
        for result in rq.join_all(batch.into_iter(), &work).await {
            results.extend(Some(result?).filter(|result| *result != T::default()));
        }
    }
}

/// The bytes of a range on the bricks.
async fn read(rq: &Request, image: &Image, range: ByteRange) -> Result<Vec<u8>, Errno> {
    let (mut found, mut rest) = (vec![0; range.len()], range);
    while !rest.is_empty() && rest.offset() < image.file.known_length() {
        let buffer = found.get_mut(range.len().saturating_sub(rest.len())..).unwrap_or_default();
        match image.file.pread(rq, buffer, rest.offset()).await? {
            0 => break,
            done => rest = rest.advance(done),
        }
    }
    Ok(found)
}

async fn compare(rq: &Request, image: &Image, ledger: &Ledger) -> Result<Outcome, Errno> {
    let (copies, attempts) = (copies(image, ledger), image.attempts());
    let pieces = copies.iter().flat_map(|copy| copy.0.range.chunks(PIECE).map(move |piece| (copy, piece)));
    let judge = async |rq: &Request, ((copy, may_restore), piece): (&(Copy, bool), ByteRange)| {
        let is_there = agrees(copy, piece, &read(rq, image, piece).await?, &attempts);
        Ok((!is_there).then_some(*may_restore))
    };
    let missing = for_pieces(rq, (image, ledger.mark()), pieces, judge).await?;
    Ok(if missing.contains(&Some(false)) {
        Outcome::Lost
    } else if missing.is_empty() {
        Outcome::Done
    } else {
        Outcome::Missing
    })
}

/// Writes all ranges again, also those that were equal: the read has come from one replica, or from its
/// cache. But that could undo the write of a sharer, so beside one it takes replicas that differ.
async fn resend(rq: &Request, image: &Image, ledger: &Ledger) -> Result<(), Errno> {
    let (copies, attempts) = (copies(image, ledger), image.attempts());
    let is_at_hand = |copy: &Copy| copy.kind.is_complete() && !ledger.has_company();
    let pieces = copies.iter().flat_map(|copy| {
        let bytes = if is_at_hand(&copy.0) { i64::MAX } else { PIECE };
        copy.0.range.chunks(bytes).map(move |piece| (copy, piece))
    });
    let send = async |rq: &Request, ((copy, _), piece): (&(Copy, bool), ByteRange)| {
        if is_at_hand(copy) {
            return image.send(rq, copy.kind.kind, piece, Source::Copy(copy.data.as_slice())).await;
        }
        if ledger.has_company() && !image.file.do_replicas_differ(rq, piece).await? {
            return Ok(());
        }
        let found = read(rq, image, piece).await?;
        if !agrees(copy, piece, &found, &attempts) {
            return Err(Errno::EIO);
        }
        image.send(rq, Kind::Data, piece, Source::Copy(&found)).await
    };
    for_pieces(rq, (image, ledger.mark()), pieces, send).await?;
    // After a fault this fsync drops the copies that the client holds back, and the recovery begins again.
    image.sync(rq, ledger.mark()).await.map(drop)
}
