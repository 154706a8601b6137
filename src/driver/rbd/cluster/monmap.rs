// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Asking a monitor where all monitors are. A connection follows when they are replaced, so after years the
//! addresses with which a VM was started may lead nowhere.

use std::ffi::CString;

use serde_json::Value;

use crate::backend::rados::Cluster;

/// The present monitors, in the syntax of `mon_host`. Blocks as long as no monitor answers.
pub(crate) fn addresses(cluster: &Cluster) -> Option<CString> {
    decode(&cluster.mon_command(cr#"{"prefix":"mon dump","format":"json"}"#).ok()?)
}

fn decode(answer: &[u8]) -> Option<CString> {
    let address = |it: &Value| Some(format!("{}:{}", it.get("type")?.as_str()?, it.get("addr")?.as_str()?));
    let monitor = |it: &Value| {
        let addresses = it.pointer("/public_addrs/addrvec")?.as_array()?.iter().map(address);
        Some(format!("[{}]", addresses.collect::<Option<Vec<_>>>()?.join(",")))
    };
    let answer: Value = serde_json::from_slice(answer).ok()?;
    let monitors = answer.get("mons")?.as_array()?.iter().map(monitor).collect::<Option<Vec<_>>>()?;
    // With an empty list, librados would look for the monitors of any cluster.
    CString::new(monitors.join(",")).ok().filter(|list| !list.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_monitor_has_all_its_addresses() {
        let answer = br#"{"mons":[
            {"public_addrs":{"addrvec":[{"type":"v2","addr":"[::1]:3"},{"type":"v1","addr":"[::1]:6"}]}},
            {"public_addrs":{"addrvec":[{"type":"v2","addr":"127.0.0.1:3"}]}}]}"#;
        assert_eq!(decode(answer).unwrap().as_c_str(), c"[v2:[::1]:3,v1:[::1]:6],[v2:127.0.0.1:3]");
    }

    #[test]
    fn other_answers_are_refused() {
        assert_eq!([&b""[..], br#"{"mons":[]}"#, br#"{"mons":[{}]}"#].map(decode), [None, None, None]);
    }
}
