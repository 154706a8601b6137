// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A graph of translators, as its volfile describes it. No I/O.

/// One graph of a client.
#[derive(Debug, Default)]
pub(super) struct Graph {
    /// The name of its directory in `/.meta/graphs`.
    pub(super) name: String,
    translators: Vec<Translator>,
}

#[derive(Debug, Default)]
struct Translator {
    name: String,
    kind: String,
    subvolumes: Vec<String>,
    /// How many subvolumes a dispersed set can do without.
    redundancy: Option<usize>,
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
        for brick in self.bricks() {
            if !sets.iter().any(|set| set.bricks.contains(&brick)) {
                sets.push(Set { bricks: vec![brick], quorum: 1 });
            }
        }
        sets
    }

    /// Whether a file's mtime is the time of its last write, by the clock of the writer. A write to a shard
    /// leaves the file's mtime alone.
    pub(super) fn dates_writes(&self) -> bool {
        self.of_kind("features/utime").next().is_some() && self.of_kind("features/shard").next().is_none()
    }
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
    fn sets_have_the_quorum_of_their_kind() {
        assert_eq!(quorums("cluster/distribute", 2), [1, 1]);
        assert_eq!(quorums("cluster/replicate", 2), [1]);
        assert_eq!(quorums("cluster/replicate", 3), [2]);
        assert_eq!(quorums("cluster/disperse\n option redundancy 2", 6), [4]);
    }
}
