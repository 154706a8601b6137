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
}
