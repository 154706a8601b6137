// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Finds the value of a setting among those of the image, the pool and the client, and collects the warnings.
//! No I/O.

use std::ffi::{CStr, CString};
use std::fmt;

use crate::driver::rbd::format::replies::Pairs;

/// Where a setting is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Level {
    /// `rbd config image set`.
    Image,
    /// `rbd config pool set`.
    Pool,
    /// The monitors, the configuration file or the file name, among which librados decides.
    Client,
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Image => "image",
            Self::Pool => "pool",
            Self::Client => "client",
        })
    }
}

/// Settings of the client with their values; `None` for one that librados doesn't know.
pub(super) type ClientValues = Vec<(&'static CStr, Option<CString>)>;

/// One pass over the settings.
pub(super) struct Resolver<'a> {
    client: &'a dyn Fn(&CStr) -> Option<CString>,
    /// The overrides, the strongest first.
    overrides: [(Level, &'a Pairs); 2],
    /// The settings that were looked up.
    pub(super) asked: ClientValues,
    pub(super) warnings: Vec<String>,
}

impl<'a> Resolver<'a> {
    pub(super) fn new(
        client: &'a dyn Fn(&CStr) -> Option<CString>,
        pool: &'a Pairs,
        image: &'a Pairs,
    ) -> Self {
        let overrides = [(Level::Image, image), (Level::Pool, pool)];
        Self { client, overrides, asked: Vec::new(), warnings: Vec::new() }
    }

    /// The strongest value of a setting that `parse` accepts, or else `default`.
    pub(super) fn get<T>(&mut self, key: &'static CStr, parse: impl Fn(&str) -> Option<T>, default: T) -> T {
        self.find(key, parse).map_or(default, |found| found.value)
    }

    /// As [`Resolver::get`], for a setting that decides on time or memory of the host. Pool and image can't
    /// raise it above `most`.
    pub(super) fn get_at_most(
        &mut self,
        key: &'static CStr,
        parse: impl Fn(&str) -> Option<u64>,
        default: u64,
        most: u64,
    ) -> u64 {
        match self.find(key, parse) {
            Some(found) if found.value > most && found.level != Level::Client => {
                self.refuse(&found, &format!("only the client's configuration can raise it above {most}"));
                most
            }
            found => found.map_or(default, |found| found.value),
        }
    }

    /// The strongest value of a setting that `parse` accepts. Each stronger one gives a warning.
    pub(super) fn find<T>(
        &mut self,
        key: &'static CStr,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<Found<T>> {
        let client = (self.client)(key);
        self.asked.push((key, client.clone()));
        let of_level = |(level, pairs): (Level, &Pairs)| {
            pairs.iter().find(|(name, _)| name == key.to_bytes()).map(|(_, text)| (level, text.clone()))
        };
        let client = client.map(|text| (Level::Client, text.into_bytes()));
        let overrides = self.overrides.into_iter().filter(|_| can_be_overridden(key.to_bytes()));
        for (level, text) in overrides.filter_map(of_level).chain(client) {
            let origin = describe(key.to_bytes(), &text, level);
            match std::str::from_utf8(&text).ok().and_then(&parse) {
                Some(value) => return Some(Found { value, level, origin }),
                None => self.warnings.push(format!("{origin} is ignored, as the value is not valid")),
            }
        }
        None
    }

    /// Adds the warning that a setting is not followed.
    pub(super) fn refuse<T>(&mut self, found: &Found<T>, reason: &str) {
        self.warnings.push(not_followed(&found.origin, reason));
    }

    /// Adds another warning about a setting.
    pub(super) fn warn<T>(&mut self, found: &Found<T>, predicate: &str) {
        self.warnings.push(format!("{} {predicate}", found.origin));
    }

    /// Adds a warning for each override that nobody has looked up, unless `is_irrelevant` accepts its name.
    pub(super) fn refuse_the_rest(&mut self, is_irrelevant: impl Fn(&[u8]) -> bool) {
        for (level, pairs) in self.overrides {
            for (name, text) in pairs {
                let is_known =
                    can_be_overridden(name) && self.asked.iter().any(|(key, _)| key.to_bytes() == name);
                if !is_irrelevant(name) && !is_known {
                    self.warnings
                        .push(not_followed(&describe(name, text, level), "the driver does not know it"));
                }
            }
        }
    }
}

/// The value of a setting.
pub(super) struct Found<T> {
    pub(super) value: T,
    pub(super) level: Level,
    /// The setting, for messages.
    origin: String,
}

/// Whether pool and image may make a setting. Whoever may change an image must not choose a path on the host.
fn can_be_overridden(key: &[u8]) -> bool {
    key.starts_with(b"rbd_")
}

/// A setting for a message.
fn describe(key: &[u8], text: &[u8], level: Level) -> String {
    format!("the {level}'s setting {}={}", shown(key), shown(text))
}

/// Bytes for a message. Whoever may change an image chooses them, so they are escaped and cut.
pub(super) fn shown(bytes: &[u8]) -> String {
    bytes.get(..80).unwrap_or(bytes).escape_ascii().to_string()
}

fn not_followed(origin: &str, reason: &str) -> String {
    format!("{origin} is not followed: {reason}")
}
