// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Any bytes are what other clients say through locks and notifications, what the parent cache answers, or
//! errors.
#![no_main]

use libfuzzer_sys::fuzz_target;
use qemu_block_rs::driver::rbd::format::lock::Info;
use qemu_block_rs::driver::rbd::format::notify::{Notification, Reply, decode_response};
use qemu_block_rs::driver::rbd::format::object_cache;

fuzz_target!(|data: &[u8]| {
    if let Ok(info) = Info::decode(data) {
        if let Some((owner, _)) = info.auto_owner() {
            assert!(!owner.address.to_string().is_empty() && owner.cookie.starts_with(b"auto "));
        }
    }
    match Notification::decode(data) {
        Ok(Notification::Message(message)) => {
            assert_eq!(Notification::decode(&message.encode()), Ok(Notification::Message(message)));
        }
        Ok(Notification::Request(_, operation)) => assert!(!operation.to_string().contains(char::is_control)),
        Ok(Notification::Unsupported | Notification::Malformed) => {}
        Err(error) => assert!(error.at <= data.len()),
    }
    if let Ok(reply) = Reply::decode(data) {
        assert!(reply.acks.len() * 20 + reply.timeouts.len() * 16 <= data.len());
        if let Some(answer) = reply.owner_answer() {
            let _ = decode_response(answer);
        }
    }
    let _ = decode_response(data);
    assert!(object_cache::Reply::size(data).unwrap_or(0) < 10_000);
    let _ = object_cache::Reply::decode(data);
});
