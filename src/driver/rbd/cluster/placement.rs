// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Asking a monitor which OSDs have an object.

use std::collections::HashMap;
use std::ffi::CString;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use serde_json::{Value, json};

use super::monitor;
use crate::backend::rados::{Cluster, PoolHandle};
use crate::errno::Errno;

/// The most OSDs of a placement group that are kept.
const MAX_OSDS: usize = 32;

/// Where an object is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Placement {
    /// The placement group, such as "2.1f".
    pub(crate) group: String,
    /// The acting OSDs, the primary first.
    pub(crate) osds: Vec<u32>,
    /// Whether they are fewer than the pool's `min_size`, so that no operation is served.
    pub(crate) is_inactive: bool,
}

/// An object with its pool.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Address {
    pool: i64,
    namespace: CString,
    pub(crate) object: CString,
}

impl Address {
    pub(crate) fn new(pool: &PoolHandle, object: CString) -> Self {
        Self { pool: pool.id(), namespace: pool.namespace().to_owned(), object }
    }

    #[cfg(test)]
    pub(crate) fn numbered(number: usize) -> Self {
        Self { pool: 1, namespace: CString::default(), object: CString::new(number.to_string()).unwrap() }
    }
}

/// Gets the result for each object, and disconnects after the last one.
pub(crate) type Answers = Receiver<(Address, Result<Placement, Errno>)>;

/// Starts to look objects up, one after the other. Does not block.
///
/// # Errors
/// The system's if it has no thread.
pub(crate) fn start(cluster: &Arc<Cluster>, addresses: Vec<Address>) -> Result<Answers, Errno> {
    let (cluster, (send, answers)) = (Arc::clone(cluster), channel());
    monitor::start(move || {
        let mut min_sizes = HashMap::new();
        for address in addresses {
            let placement = look_up(&cluster, &address, &mut min_sizes);
            if send.send((address, placement)).is_err() {
                break;
            }
        }
    })?;
    Ok(answers)
}

/// `min_sizes` keeps the `min_size` of each pool.
fn look_up(
    cluster: &Cluster,
    address: &Address,
    min_sizes: &mut HashMap<i64, usize>,
) -> Result<Placement, Errno> {
    let text = |name: &CString| name.to_str().map(str::to_owned).map_err(|_| Errno::EINVAL);
    let ask =
        |command: Value| cluster.mon_command(&CString::new(command.to_string()).map_err(|_| Errno::EINVAL)?);
    let pool = text(&cluster.pool_name(address.pool)?)?;
    let (namespace, object) = (text(&address.namespace)?, text(&address.object)?);
    let answer = ask(
        json!({"prefix": "osd map", "format": "json", "pool": pool, "nspace": namespace, "object": object}),
    )?;
    let min_size = min_sizes.entry(address.pool).or_insert_with(|| {
        let answer =
            ask(json!({"prefix": "osd pool get", "format": "json", "pool": pool, "var": "min_size"}));
        answer.ok().and_then(|answer| decode_min_size(&answer)).unwrap_or(1)
    });
    decode(&answer, *min_size).ok_or(Errno::from_code(libc::EBADMSG))
}

fn decode_min_size(answer: &[u8]) -> Option<usize> {
    serde_json::from_slice::<Value>(answer).ok()?.get("min_size")?.as_u64()?.try_into().ok()
}

fn decode(answer: &[u8], min_size: usize) -> Option<Placement> {
    let answer: Value = serde_json::from_slice(answer).ok()?;
    // A shard of an erasure-coded pool that has no OSD is `i32::MAX`, and a missing primary is -1.
    let number = |osd: &Value| u32::try_from(osd.as_u64()?).ok().filter(|osd| *osd < i32::MAX.unsigned_abs());
    let primary = number(answer.get("acting_primary")?);
    let others =
        answer.get("acting")?.as_array()?.iter().filter_map(number).filter(|osd| Some(*osd) != primary);
    let osds: Vec<_> = primary.into_iter().chain(others).take(MAX_OSDS).collect();
    let group = answer.get("pgid")?.as_str()?.chars().take(24).collect();
    Some(Placement { group, is_inactive: osds.len() < min_size.min(MAX_OSDS), osds })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn primary_comes_first_and_missing_shards_are_left_out() {
        let placement = decode(br#"{"pgid":"2.1f","acting":[4,2147483647,7,1],"acting_primary":7}"#, 3);
        assert_eq!(
            placement,
            Some(Placement { group: "2.1f".into(), osds: vec![7, 4, 1], is_inactive: false })
        );
    }

    #[test]
    fn group_without_a_primary_has_no_osds() {
        assert_eq!(decode(br#"{"pgid":"2.0","acting":[],"acting_primary":-1}"#, 1).unwrap().osds, [0_u32; 0]);
    }

    #[test]
    fn group_with_fewer_osds_than_min_size_is_inactive() {
        let min_size = decode_min_size(br#"{"pool":"rbd","pool_id":2,"min_size":2}"#).unwrap();
        assert!(decode(br#"{"pgid":"2.0","acting":[0],"acting_primary":0}"#, min_size).unwrap().is_inactive);
    }

    #[test]
    fn other_answers_are_refused() {
        assert_eq!([&b""[..], b"[]", br#"{"pgid":2}"#].map(|answer| decode(answer, 1)), [None, None, None]);
    }
}
