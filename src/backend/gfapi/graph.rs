// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A graph of translators, as its volfile describes it. No I/O.

const DEFAULT_SHARD_SIZE: i64 = 64 << 20;
const MIN_SHARD_SIZE: i64 = 4 << 20;

/// One graph of a client.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Graph {
    /// The name of its directory in `/.meta/graphs`.
    pub(super) name: String,
    translators: Vec<Translator>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Translator {
    name: String,
    kind: String,
    subvolumes: Vec<String>,
    /// How many subvolumes a dispersed set can do without.
    redundancy: Option<usize>,
    shard_size: Option<i64>,
}

/// Bricks that store the same files.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Set<'a> {
    pub(super) bricks: Vec<&'a str>,
    /// With this many bricks the client continues, and records what the others miss.
    quorum: usize,
}

impl Set<'_> {
    /// Whether the bricks for which `counts` is true are a quorum.
    pub(super) fn has_quorum(&self, counts: impl Fn(&str) -> bool) -> bool {
        self.bricks.iter().filter(|brick| counts(brick)).count() >= self.quorum
    }
}

impl Graph {
    pub(super) fn new(name: String, volfile: &[u8]) -> Self {
        let mut translators: Vec<Translator> = Vec::new();
        for line in String::from_utf8_lossy(volfile).lines() {
            let words: Vec<&str> = line.split_whitespace().collect();
            match (words.as_slice(), translators.last_mut()) {
                (&["volume", name], _) => {
                    translators.push(Translator { name: name.to_owned(), ..Translator::default() });
                }
                (&["type", kind], Some(last)) => kind.clone_into(&mut last.kind),
                (&["option", "shard-block-size", size], Some(last)) => last.shard_size = parse_size(size),
                (&["option", "redundancy", count], Some(last)) => last.redundancy = count.parse().ok(),
                (["subvolumes", names @ ..], Some(last)) => {
                    last.subvolumes = names.iter().map(|name| (*name).to_owned()).collect();
                }
                _ => {}
            }
        }
        Self { name, translators }
    }

    fn of_kind(&self, kind: &'static str) -> impl Iterator<Item = &Translator> {
        self.translators.iter().filter(move |translator| translator.kind == kind)
    }

    /// The names of the translators that each connect to one brick.
    pub(super) fn bricks(&self) -> impl Iterator<Item = &str> {
        self.of_kind("protocol/client").map(|brick| brick.name.as_str())
    }

    /// All sets. A brick without copies is a set of its own.
    pub(super) fn sets(&self) -> Vec<Set<'_>> {
        let redundant = self.of_kind("cluster/replicate").chain(self.of_kind("cluster/disperse"));
        let mut sets: Vec<_> = redundant
            .map(|set| {
                let (bricks, count) = (set.subvolumes.iter().map(String::as_str), set.subvolumes.len());
                let quorum = count.saturating_sub(set.redundancy.unwrap_or(count / 2));
                Set { bricks: bricks.collect(), quorum }
            })
            .collect();
        // The daemon that serves snapshots stores no write.
        for brick in self.bricks().filter(|brick| !brick.ends_with("-snapd-client")) {
            if !sets.iter().any(|set| set.bricks.contains(&brick)) {
                sets.push(Set { bricks: vec![brick], quorum: 1 });
            }
        }
        sets
    }

    /// Whether the volume stores fragments of its files.
    pub(super) fn is_dispersed(&self) -> bool {
        self.of_kind("cluster/disperse").next().is_some()
    }

    /// The names of the replicate translators.
    pub(super) fn replica_sets(&self) -> impl Iterator<Item = &str> {
        self.of_kind("cluster/replicate").map(|set| set.name.as_str())
    }

    /// The bytes in a shard of a new file, if the volume has shards.
    pub(super) fn shard_size(&self) -> Option<i64> {
        self.of_kind("features/shard").next().map(|shard| shard.shard_size.unwrap_or(DEFAULT_SHARD_SIZE))
    }
}

/// A size such as `64MB`. Gluster also takes fractions, for which the result is the smallest size of a shard.
fn parse_size(text: &str) -> Option<i64> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let shift = match unit.chars().next().map(|letter| letter.to_ascii_uppercase()) {
        Some('K') => 10,
        Some('M') => 20,
        Some('G') => 30,
        Some('T') => 40,
        _ => 0,
    };
    Some(number.parse::<i64>().unwrap_or(0).checked_mul(1 << shift)?.max(MIN_SHARD_SIZE))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quorums(kind: &str, count: usize) -> Vec<usize> {
        let names: Vec<_> = (0..count).map(|number| format!("c{number}")).collect();
        let bricks: Vec<_> =
            names.iter().map(|name| format!("volume {name}\n type protocol/client\n")).collect();
        let volfile =
            format!("{}volume set\n type {kind}\n subvolumes {}\n", bricks.concat(), names.join(" "));
        Graph::new(String::new(), volfile.as_bytes()).sets().iter().map(|set| set.quorum).collect()
    }

    #[test]
    fn daemon_of_snapshots_is_no_set() {
        assert_eq!(Graph::new(String::new(), b"volume v-snapd-client\n type protocol/client\n").sets(), []);
    }

    #[test]
    fn sets_have_the_quorum_of_their_kind() {
        assert_eq!(quorums("cluster/distribute", 2), [1, 1]);
        assert_eq!(quorums("cluster/replicate", 2), [1]);
        assert_eq!(quorums("cluster/replicate", 3), [2]);
        assert_eq!(quorums("cluster/disperse\n option redundancy 2", 6), [4]);
    }

    #[test]
    fn shard_size_is_the_option_or_the_default() {
        let size =
            |lines: &str| Graph::new(String::new(), format!("volume s\n{lines}").as_bytes()).shard_size();
        assert_eq!(size("type features/utime"), None);
        assert_eq!(size("type features/shard"), Some(64 << 20));
        for (text, mib) in [("512MB", 512), ("1gb", 1024), ("8388608", 8), ("4.5MB", 4)] {
            assert_eq!(
                size(&format!("type features/shard\noption shard-block-size {text}")),
                Some(mib << 20)
            );
        }
    }
}
