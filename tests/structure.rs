// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The sources keep to the layers that `ARCHITECTURE.md` draws, and import one another one way only.

#[cfg(test)]
mod common;

#[cfg(test)]
#[expect(clippy::arithmetic_side_effects, reason = "an overflow fails the test")]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::common::{code, files, read};

    /// The modules of the crate that a source names: what follows `crate::`.
    fn named_modules(text: &str) -> BTreeSet<String> {
        let code = code(text);
        let mut modules = BTreeSet::new();
        for rest in code.split("crate::").skip(1) {
            let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
            modules.insert(rest[..end].to_owned());
        }
        modules
    }

    #[test]
    fn layers_name_only_what_lies_below_them() {
        let layers: [(&str, &[&str]); 12] = [
            (
                "src/driver/",
                &["abi", "backend", "driver", "errno", "host", "invariant", "iov", "options", "range"],
            ),
            ("src/backend/", &["backend", "errno", "host", "invariant", "iov", "range", "sys"]),
            ("src/ffi/", &["abi", "driver", "errno", "ffi", "host", "iov", "options", "range", "sys"]),
            ("src/host/", &["errno", "host", "invariant", "iov", "options", "range", "sys", "unwind"]),
            ("src/sys/", &["sys"]),
            ("src/abi.rs", &["sys"]),
            ("src/iov.rs", &["errno", "invariant", "sys"]),
            ("src/invariant.rs", &["errno", "unwind"]),
            ("src/range.rs", &["errno"]),
            ("src/errno.rs", &[]),
            ("src/options.rs", &[]),
            ("src/unwind.rs", &[]),
        ];
        for (path, text) in files("src") {
            if path == "src/lib.rs" {
                continue;
            }
            let layer = layers.iter().find(|(prefix, _)| path.starts_with(prefix));
            let (_, allowed) = layer.unwrap_or_else(|| panic!("{path} belongs to no layer"));
            for module in named_modules(&text) {
                assert!(allowed.contains(&module.as_str()), "{path} may not use crate::{module}");
            }
        }
    }

    const IMAGE: &str = "src/driver/rbd/image/";
    /// The layers of an rbd image, the lowest first. Those from `dispatch` on may see `Image`.
    const IMAGE_LAYERS: [&str; 10] = [
        "state",
        "chain",
        "objects",
        "cache",
        "refresh",
        "exclusive_lock",
        "blocklist",
        "operations",
        "dispatch",
        "worker",
    ];

    /// Checks that no module imports a higher one. Modules without a `height` don't count.
    fn check_layers(modules: &Modules, height: impl Fn(&[String]) -> Option<usize>) {
        let mut imports = 0;
        for module in modules.0.keys().filter(|module| height(module).is_some()) {
            for other in modules.imports(module).iter().filter(|other| height(other).is_some()) {
                assert!(height(other) <= height(module), "{} imports {}", module.join("/"), other.join("/"));
                imports += 1;
            }
        }
        assert!(imports > 10, "the imports are not understood");
    }

    #[test]
    fn layers_of_an_rbd_image_import_only_lower_layers() {
        let modules = Modules::new();
        // `Image` itself is in `mod.rs`, between `operations` and `dispatch`.
        let height = |module: &[String]| match module {
            [driver, rbd, image, rest @ ..] if [driver, rbd, image] == ["driver", "rbd", "image"] => {
                let layer = |name: &str| IMAGE_LAYERS.iter().position(|layer| *layer == name);
                let known = |name| layer(name).unwrap_or_else(|| panic!("{IMAGE}{name} is no layer"));
                Some(rest.first().map_or(2 * known("operations") + 1, |name| 2 * known(name)))
            }
            _ => None,
        };
        check_layers(&modules, height);
    }

    #[test]
    fn only_the_top_layers_of_an_rbd_image_have_methods_of_image() {
        let with_methods =
            files("src/driver/rbd").into_iter().filter(|(_, text)| code(text).contains("impl Image {"));
        let paths: Vec<_> = with_methods.map(|(path, _)| path).collect();
        assert_eq!(paths, ["dispatch.rs", "mod.rs", "worker/mod.rs"].map(|name| format!("{IMAGE}{name}")));
    }

    /// The layers of a gluster node's writes, the lowest first.
    const GLUSTER_LAYERS: [&str; 11] = [
        "ledger",
        "copies",
        "claim",
        "zeroes",
        "read_ahead",
        "image",
        "steps",
        "keeper",
        "writer",
        "state",
        "io",
    ];

    #[test]
    fn layers_of_gluster_import_only_lower_layers() {
        let height = |module: &[String]| match module {
            [driver, gluster, name] if [driver, gluster] == ["driver", "gluster"] => {
                GLUSTER_LAYERS.iter().position(|layer| layer == name)
            }
            _ => None,
        };
        check_layers(&Modules::new(), height);
    }

    #[test]
    fn ledger_of_gluster_has_no_io_and_no_clock() {
        let ledger = code(&read("src/driver/gluster/ledger.rs"));
        for word in ["host::", "backend::", "sync::", "time::", "Cell", "async "] {
            assert!(!ledger.contains(word), "the ledger contains {word}");
        }
    }

    const QUORUM: &str = "src/driver/quorum/";
    /// The layers of a quorum, the lowest first.
    const QUORUM_LAYERS: [&str; 17] = [
        "vote",
        "ledger",
        "superblock",
        "roster",
        "options",
        "settings",
        "error",
        "mirror",
        "fanout",
        "metadata",
        "requests",
        "report",
        "colo",
        "probe",
        "resync",
        "commands",
        "node",
    ];

    #[test]
    fn layers_of_a_quorum_import_only_lower_layers() {
        let modules = Modules::new();
        let height = |module: &[String]| match module {
            [driver, quorum, name, ..] if [driver, quorum] == ["driver", "quorum"] => {
                let layer = QUORUM_LAYERS.iter().position(|layer| layer == name);
                Some(layer.unwrap_or_else(|| panic!("{QUORUM}{name} is no layer")))
            }
            _ => None,
        };
        check_layers(&modules, height);
    }

    #[test]
    fn ledger_superblock_and_roster_of_a_quorum_have_no_io_no_lock_and_no_type_of_qemu() {
        let is_pure = |path: &str| {
            ["ledger", "superblock", "roster"]
                .iter()
                .any(|layer| path.starts_with(&format!("{QUORUM}{layer}")))
        };
        for (path, text) in files(QUORUM).into_iter().filter(|(path, _)| is_pure(path)) {
            for word in ["host::", "abi::", "iov::", "sync::", "time::", "Cell", "async "] {
                assert!(!code(&text).contains(word), "{path} contains {word}");
            }
        }
    }

    #[test]
    fn quorum_has_one_file_of_methods_and_at_most_ten_private_fields() {
        let with_methods = files("src").into_iter().filter(|(_, text)| code(text).contains("impl Quorum {"));
        assert_eq!(with_methods.map(|(path, _)| path).collect::<Vec<_>>(), [format!("{QUORUM}node.rs")]);
        let node = code(&read(format!("{QUORUM}node.rs")));
        let (_, rest) = node.split_once("pub struct Quorum {").unwrap();
        let fields: Vec<&str> =
            rest.split_once('}').unwrap().0.lines().filter(|line| line.contains(':')).collect();
        assert!(fields.len() <= 10 && !fields.iter().any(|field| field.contains("pub")), "{fields:?}");
    }

    /// A call of a method needs no `use`. So where a type has methods in several files, only the file of the
    /// type may be called by the others, and it calls none of them.
    #[test]
    fn files_that_share_a_type_of_a_quorum_call_one_another_one_way() {
        let sources: Vec<(String, String)> =
            files(QUORUM).into_iter().map(|(path, text)| (path, code(&text))).collect();
        let after = |text: &str, start: &str| -> BTreeSet<String> {
            let name = |rest: &str| rest.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
            text.split(start).skip(1).map(name).collect()
        };
        let mut shared = 0;
        for (path, text) in &sources {
            let is_foreign = |name: &String| {
                !after(text, "struct ").contains(name) && !after(text, "enum ").contains(name)
            };
            for name in after(text, "\nimpl ")
                .into_iter()
                .filter(|name| is_foreign(name) && text.contains(&format!("impl {name} {{")))
            {
                shared += 1;
                for (other, calls) in sources
                    .iter()
                    .filter(|(other, text)| other != path && text.contains(&format!("impl {name} {{")))
                {
                    let (called, own) = (after(calls, "self."), after(calls, "fn "));
                    let method = after(text, "fn ")
                        .into_iter()
                        .find(|method| called.contains(method) && !own.contains(method));
                    assert_eq!(method, None, "{other} calls {path}");
                }
            }
        }
        assert!(shared > 0, "the methods are not understood");
    }

    #[test]
    fn only_the_sender_changes_data_objects() {
        // Without its name nobody can change an object. Reads get the name in `data/`.
        let naming = files(IMAGE).into_iter().filter(|(_, text)| code(text).contains("names.name("));
        let paths: Vec<_> = naming.map(|(path, _)| path).collect();
        assert_eq!(paths, [format!("{IMAGE}objects/sender.rs")]);
    }

    #[test]
    fn write_path_knows_the_journal_in_one_layer() {
        let sources = ["cache", "objects"].into_iter().flat_map(|layer| files(&format!("{IMAGE}{layer}")));
        let looks =
            |text: &str| ["context.journal", "guard.journal"].map(|word| code(text).matches(word).count());
        let found: Vec<_> = sources
            .filter(|(_, text)| looks(text) != [0, 0])
            .map(|(path, text)| (path, looks(&text)))
            .collect();
        // `Objects::needs` tells the cache.
        let expected = [("journaled.rs", [2, 0]), ("request.rs", [1, 0])];
        assert_eq!(found, expected.map(|(name, count)| (format!("{IMAGE}objects/{name}"), count)));
    }

    #[test]
    fn drivers_have_no_unsafe_code_and_no_c_types() {
        for (path, text) in files("src/driver") {
            let code = code(&text).replace("#![forbid(unsafe_code)]", "");
            for word in ["unsafe", "extern \"C\"", "*mut ", "*const ", "c_int", "c_void", "c_char", "NonNull"]
            {
                assert!(!code.contains(word), "{path} contains {word}");
            }
        }
        assert!(read("src/driver/mod.rs").contains("#![forbid(unsafe_code)]"));
    }

    #[test]
    fn panics_are_caught_in_one_place() {
        for (path, text) in files("src") {
            assert!(
                !code(&text).contains("catch_unwind") || path == "src/unwind.rs",
                "{path} catches panics"
            );
        }
    }

    /// The paths that a `use` names, with its braces written out: `a::{b, c::d}` gives `a::b` and `a::c::d`.
    fn flat(tree: &str) -> Vec<String> {
        let Some((before, inside)) = tree.split_once('{') else {
            return vec![tree.split(" as ").next().unwrap_or_default().trim().to_owned()];
        };
        let inside = inside.strip_suffix('}').unwrap_or(inside);
        let (mut depth, mut begin, mut paths) = (0, 0, Vec::new());
        for (at, letter) in inside.char_indices().chain([(inside.len(), ',')]) {
            match letter {
                '{' => depth += 1,
                '}' => depth -= 1,
                ',' if depth == 0 => {
                    let part = inside[begin..at].trim();
                    paths.extend(flat(part).into_iter().filter(|_| !part.is_empty()));
                    begin = at + 1;
                }
                _ => {}
            }
        }
        paths.into_iter().map(|path| format!("{before}{path}")).collect()
    }

    /// What a source imports: whether it passes it on to others, and the path.
    type Use = (bool, Vec<String>);

    /// What a source imports, apart from its tests.
    fn uses(text: &str) -> Vec<Use> {
        let code = code(text);
        let code = code.split("#[cfg(test)]\nmod").next().unwrap_or_default();
        let code = code.split("\nmod tests {").next().unwrap_or_default();
        let mut found = Vec::new();
        for statement in code.split(';') {
            let statement = statement.split_whitespace().collect::<Vec<_>>().join(" ");
            let Some((before, tree)) = statement.split_once("use ") else { continue };
            let is_passed_on = before.trim_end().ends_with("pub") || before.trim_end().ends_with(')');
            if before.is_empty() || before.ends_with("] ") || is_passed_on {
                let paths = flat(tree).into_iter();
                found.extend(paths.map(|path| (is_passed_on, path.split("::").map(str::to_owned).collect())));
            }
        }
        found
    }

    /// How often each word is in a source.
    fn words(text: &str) -> BTreeMap<String, usize> {
        let mut words = BTreeMap::new();
        for word in code(text).split(|c: char| !c.is_alphanumeric() && c != '_') {
            *words.entry(word.to_owned()).or_default() += 1;
        }
        words
    }

    /// What a source imports, and how often each word is in it.
    type Source = (Vec<Use>, BTreeMap<String, usize>);

    /// The crate's modules by their path.
    struct Modules(BTreeMap<Vec<String>, Source>);

    impl Modules {
        fn new() -> Self {
            let module = |path: &str| {
                let path = path.trim_start_matches("src/").trim_end_matches(".rs").trim_end_matches("/mod");
                path.split('/').map(str::to_owned).collect()
            };
            let sources =
                files("src").into_iter().filter(|(path, _)| path.ends_with(".rs") && !path.contains("tests"));
            Self(sources.map(|(path, text)| (module(&path), (uses(&text), words(&text)))).collect())
        }

        /// The module where a name is defined that `from` imports; none if it is not of this crate.
        fn defines(&self, from: &[String], path: &[String]) -> Option<Vec<String>> {
            let mut at = from.to_vec();
            for (number, word) in path.iter().enumerate() {
                match word.as_str() {
                    "crate" => at.clear(),
                    "self" => {}
                    "super" => drop(at.pop()),
                    word => {
                        let inner = [at.clone(), vec![word.to_owned()]].concat();
                        if self.0.contains_key(&inner) || self.0.keys().any(|key| key.starts_with(&inner)) {
                            at = inner;
                            continue;
                        }
                        if number == 0 {
                            return None;
                        }
                        let mut passed_on = self
                            .0
                            .get(&at)
                            .into_iter()
                            .flat_map(|(uses, _)| uses)
                            .filter(|(passed_on, _)| *passed_on);
                        let found = passed_on.find(|(_, path)| path.last().is_some_and(|last| last == word));
                        return found.map_or(Some(at.clone()), |(_, path)| self.defines(&at, path));
                    }
                }
            }
            Some(at)
        }

        /// The modules that a module imports something from. What it only passes on to others doesn't count.
        fn imports(&self, module: &[String]) -> BTreeSet<Vec<String>> {
            let (uses, names) = self.0.get(module).cloned().unwrap_or_default();
            let is_used = |path: &[String]| path.last().is_some_and(|last| names.get(last) > Some(&1));
            let own = uses.into_iter().filter(|(passed_on, path)| !passed_on || is_used(path));
            own.filter_map(|(_, path)| self.defines(module, &path)).filter(|other| other != module).collect()
        }
    }

    #[test]
    fn no_source_imports_one_that_imports_it() {
        let modules = Modules::new();
        // Takes away what imports nothing that is left, and what nobody imports that is left, until only
        // circles are.
        let mut left: BTreeMap<_, _> =
            modules.0.keys().map(|module| (module.clone(), modules.imports(module))).collect();
        assert!(left.values().map(BTreeSet::len).sum::<usize>() > 200, "the imports are not understood");
        loop {
            let names: BTreeSet<_> = left.keys().cloned().collect();
            let imported: BTreeSet<_> = left.values().flatten().cloned().collect();
            left.retain(|module, imports| {
                imported.contains(module) && imports.iter().any(|other| names.contains(other))
            });
            if left.len() == names.len() {
                break;
            }
        }
        let names: BTreeSet<_> = left.keys().cloned().collect();
        let circles = left.iter().map(|(module, imports)| {
            let others = imports.intersection(&names).map(|other| other.join("/")).collect::<Vec<_>>();
            format!("{} imports {}", module.join("/"), others.join(", "))
        });
        let circles = circles.collect::<Vec<_>>();
        assert!(circles.is_empty(), "these import one another, or import what does:\n{}", circles.join("\n"));
    }
}
