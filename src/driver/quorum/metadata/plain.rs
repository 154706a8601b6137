// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Identifies plain children: the node neither uses a member as a plain child, nor serves a blank disk in a
//! member's place.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use super::header::{self, Start, Starts};
use crate::driver::quorum::fanout::Fanout;
use crate::driver::quorum::ledger::ChildId;
use crate::driver::quorum::mirror::{Mirror, Replica};
use crate::driver::quorum::roster::{Finding, Flaw, Kind, Role};
use crate::driver::quorum::superblock::DATA_OFFSET;
use crate::errno::Errno;
use crate::host::{Mutex, Request};

/// Reads the starts of children that are taken for plain. Any thread.
#[derive(Debug, Default)]
pub(super) struct Plain {
    /// Whether a warning has said that the node is undecided.
    has_warned: AtomicBool,
    /// The children whose last read began with the first sector, and has failed.
    unreadable: Mutex<BTreeSet<ChildId>>,
}

impl Plain {
    /// What each child of a node that is being opened is; `None` if a child has a superblock.
    // DIVERGES: blank children get no request while another child can't be read; the C driver knows no
    // superblocks. The unreadable child may be a member, and the blank ones new disks.
    // Test: `blank_disk_beside_an_unreadable_member_is_neither_read_nor_written`.
    pub(super) async fn open<'a>(
        &self,
        rq: &Request,
        fanout: &'a Fanout,
    ) -> Result<Option<Vec<(&'a Replica, Finding)>>, Errno> {
        let mirror = fanout.mirror();
        // Each child has its own job, so the first label starts the timeout of the other children.
        let probe = async |rq: &Request, child| {
            let start = self.read_start(rq, fanout, child).await;
            if start == Ok(Start::Label) {
                mirror.set_size(0);
            }
            (child, start)
        };
        let children: Vec<_> = mirror
            .replicas()
            .iter()
            .filter(|replica| answers_reads(replica))
            .map(|replica| replica.id)
            .collect();
        let starts = rq.join_all(children.into_iter(), probe).await;
        // A guest can't write a label, but it can write a record. So a record counts only if no child shows
        // anything else.
        let has_only_records = starts.iter().any(|(_, start)| *start == Ok(Start::Record))
            && !starts.iter().any(|(_, start)| is_plain(*start));
        if mirror.has_superblocks() || has_only_records {
            return Ok(None);
        }
        let is_decided = self.decide(rq, fanout, &starts).await?;
        let finding = |start| if is_decided && is_plain(start) { Finding::Plain } else { Finding::Nothing };
        Ok(Some(
            attached(fanout.mirror(), starts).map(|(replica, start)| (replica, finding(start))).collect(),
        ))
    }

    /// What one child of an open node is. The bytes of a child that is to be overwritten prove nothing, and
    /// are not read.
    pub(super) async fn find(
        &self,
        rq: &Request,
        fanout: &Fanout,
        replica: &Replica,
    ) -> Result<Finding, Errno> {
        let mirror = fanout.mirror();
        let is_undecided = mirror.kind() == Kind::Undecided;
        let is_asked = |other: &&Replica| {
            (other.id == replica.id || (is_undecided && answers_reads(other)))
                && !matches!(mirror.role(other.id), Role::Joining(_))
        };
        let asked: Vec<_> = mirror.replicas().iter().filter(is_asked).map(|other| other.id).collect();
        let probe = async |rq: &Request, child| (child, self.read_start(rq, fanout, child).await);
        let starts = rq.join_all(asked.into_iter(), probe).await;
        match starts.iter().find(|(child, _)| *child == replica.id).map(|(_, start)| *start).transpose()? {
            Some(Start::Label) => return Ok(Finding::Flaw(Flaw::Labelled)),
            Some(Start::Record) => return Ok(Finding::Nothing),
            Some(Start::Zeroes | Start::Data) | None => {}
        }
        let is_decided = !is_undecided || self.decide(rq, fanout, &starts).await?;
        Ok(if is_decided { Finding::Plain } else { Finding::Nothing })
    }

    /// Reads the start of a child. After each failure the next attempt begins with the other sector.
    async fn read_start(&self, rq: &Request, fanout: &Fanout, child: ChildId) -> Result<Start, Errno> {
        let begins_with_record = self.unreadable.lock().remove(&child);
        let start = header::read_start(rq, fanout, child, begins_with_record).await;
        if start.is_err() && !begins_with_record {
            self.unreadable.lock().insert(child);
        }
        start
    }

    /// Whether the starts of all children show that the blank ones have not replaced members: no child may be
    /// a member, or one has data.
    async fn decide(&self, rq: &Request, fanout: &Fanout, starts: &Starts) -> Result<bool, Errno> {
        let mirror = fanout.mirror();
        let suspect = attached(mirror, starts.clone())
            .find(|(replica, start)| !is_plain(*start) && replica.child.known_length() > DATA_OFFSET);
        let may_be_blank = |replica: &Replica| starts.contains(&(replica.id, Ok(Start::Zeroes)));
        let is_decided = suspect.is_none()
            || starts.iter().any(|(_, start)| *start == Ok(Start::Data))
            || header::has_data(rq, fanout, may_be_blank).await?;
        mirror.decide(if is_decided { Kind::Plain } else { Kind::Undecided });
        let is_news = !is_decided
            && mirror.replicas().iter().any(may_be_blank)
            && !self.has_warned.swap(true, Ordering::Relaxed);
        if let Some((suspect, _)) = suspect.filter(|_| is_news) {
            mirror.stats().warning(&format!(
                "quorum node '{}': {} may have a superblock, and the children that can be read are blank, so \
                 all requests fail; bring that child back, or leave it out",
                mirror.bs().name(),
                suspect.label()
            ));
        }
        Ok(is_decided)
    }
}

fn is_plain(start: Result<Start, Errno>) -> bool {
    matches!(start, Ok(Start::Data | Start::Zeroes))
}

/// The replication node of a primary answers no read.
fn answers_reads(replica: &Replica) -> bool {
    !replica.child.is_replication()
}

fn attached(mirror: &Mirror, starts: Starts) -> impl Iterator<Item = (&Replica, Result<Start, Errno>)> {
    starts.into_iter().filter_map(|(child, start)| Some((mirror.replica_by_id(child)?, start)))
}
