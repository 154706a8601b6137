// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Finding out whether a snapshot has clones. Source: RBD format document, section 19.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::backend::rados::{Cluster, PoolHandle};
use crate::driver::rbd::cluster::header::Header;
use crate::driver::rbd::cluster::lookup::{Kind, Lookup};
use crate::driver::rbd::error::{Error, unless_gone, unless_object_or_pool_gone};
use crate::driver::rbd::format::records::ParentSpec;
use crate::driver::rbd::format::{calls, clones, names, replies};
use crate::errno::Errno;
use crate::host::{Request, spawn_blocking};

/// How often the pools are listed while one of them is renamed or deleted each time.
const MAX_LISTINGS: u32 = 10;

/// Whether a snapshot has clones of format 1. Each is listed in its own pool, in the parent's namespace.
pub(super) async fn has_v1_clones(rq: &Request, header: &Header, snapshot: u64) -> Result<bool, Error> {
    let Kind::Format2(id) = &header.kind else { return Ok(false) };
    let parent =
        ParentSpec { pool: header.pool.id(), namespace: Vec::new(), image_id: id.as_str().into(), snapshot };
    let own = Arc::clone(&header.pool);
    let open_all = move || -> Result<Vec<_>, Errno> {
        let in_namespace = |pool: &PoolHandle| unless_object_or_pool_gone(pool.in_namespace(own.namespace()));
        all_pools(own.cluster())?.iter().map(in_namespace).collect()
    };
    for pool in spawn_blocking(rq, open_all).await??.iter().flatten() {
        let listed = Lookup { rq, pool }.ask(names::CHILDREN, &[clones::get_children(&parent)]).await;
        if unless_object_or_pool_gone(listed)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Opens all pools. Blocks on a monitor.
fn all_pools(cluster: &Arc<Cluster>) -> Result<Vec<PoolHandle>, Errno> {
    for _ in 0..MAX_LISTINGS {
        let opened = cluster.pool_names()?.iter().map(|name| PoolHandle::open(cluster, name)).collect();
        // A pool that is not found may still exist, under another name.
        if let Some(pools) = unless_gone(opened)? {
            return Ok(pools);
        }
    }
    Err(Errno::EAGAIN)
}

/// Whether a snapshot has clones of format 2. Takes those off its list whose pool was deleted, as nobody else
/// can.
pub(super) async fn has_v2_clones(rq: &Request, header: &Header, snapshot: u64) -> Result<bool, Error> {
    let has_any = async || {
        let replies = header.ask(rq, &[calls::snapshot_get(snapshot)]).await?;
        Ok::<_, Error>(replies::snapshot(replies.bytes(0))?.child_count > 0)
    };
    if !has_any().await? {
        return Ok(false);
    }
    if let Some(listed) = unless_gone(header.ask(rq, &[clones::children_list(snapshot)]).await)? {
        let children = clones::children_reply(listed.bytes(0))?;
        let pools = children.iter().map(|child| child.pool).filter(|pool| *pool != header.pool.id());
        let deleted = deleted_pools(rq, header.pool.cluster(), pools.collect()).await?;
        for child in children.iter().filter(|child| deleted.contains(&child.pool)) {
            unless_gone(header.call(rq, &clones::child_detach(snapshot, child)).await)?;
        }
    }
    has_any().await
}

/// Those of `pools` that don't exist. librados asks a monitor before it says so.
async fn deleted_pools(
    rq: &Request,
    cluster: &Arc<Cluster>,
    pools: BTreeSet<i64>,
) -> Result<BTreeSet<i64>, Errno> {
    if pools.is_empty() {
        return Ok(pools);
    }
    let cluster = Arc::clone(cluster);
    let find = move || {
        let mut deleted = BTreeSet::new();
        for pool in pools {
            if unless_object_or_pool_gone(PoolHandle::open_by_id(&cluster, pool))?.is_none() {
                deleted.insert(pool);
            }
        }
        Ok(deleted)
    };
    spawn_blocking(rq, find).await?
}
