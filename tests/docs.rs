// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What the documents say is so.

#[cfg(test)]
mod common;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::common::{files, is_source, read, root};

    const DIRECTORIES: [&str; 10] =
        ["adapter", "benches", "docs", "fuzz", "include", "packaging", "scripts", "src", "tests", "tools"];

    /// What is between pairs of backticks.
    fn ticked(text: &str) -> Vec<&str> {
        text.split('`').skip(1).step_by(2).collect()
    }

    /// The rows of all tables of a document, as cells, without heads and rules.
    fn rows(document: &str) -> Vec<Vec<&str>> {
        let following = document.lines().skip(1).chain([""]);
        let mut rows = Vec::new();
        for (line, next) in document.lines().zip(following) {
            let is_head = next.starts_with("| ---");
            if line.starts_with("| ") && !line.starts_with("| ---") && !is_head {
                rows.push(line.trim_matches('|').split(" | ").map(str::trim).collect());
            }
        }
        rows
    }

    /// All `DIVERGES:` comments as (file and line, the text up to the end of the paragraph).
    fn divergences() -> Vec<(String, String)> {
        fn comment(line: &str) -> Option<&str> {
            let rest = ["//", "/*", "* "].iter().find_map(|start| line.trim_start().strip_prefix(start))?;
            Some(rest.trim_start_matches(['/', '!']).trim()).filter(|words| !words.is_empty())
        }
        let mut found = Vec::new();
        for (path, text) in files("src").into_iter().chain(files("adapter")) {
            let lines: Vec<Option<&str>> = text.lines().map(comment).collect();
            for (number, line) in (1..).zip(&lines) {
                if let Some(first) = line.and_then(|words| words.strip_prefix("DIVERGES:")) {
                    let rest = lines.iter().skip(number).map_while(|line| *line);
                    let rest = rest.take_while(|words| !words.starts_with("DIVERGES:"));
                    let paragraph: Vec<&str> = [first].into_iter().chain(rest).collect();
                    found.push((format!("{path}:{number}"), paragraph.join(" ")));
                }
            }
        }
        found
    }

    /// Whether a source has a test of that name: a function, a `TEST` in C or a macro for several, or a
    /// Python case with a title.
    fn has_test(source: &str, name: &str) -> bool {
        let forms = [("fn ", "()"), ("TEST(", ")"), ("TEST(", "##"), ("def ", "("), ("\"", "\",")];
        source.contains(name)
            && forms.iter().any(|(before, after)| source.contains(&format!("{before}{name}{after}")))
    }

    #[test]
    fn every_divergence_names_a_test_that_exists() {
        let sources: Vec<(String, String)> = ["src", "tests"].into_iter().flat_map(files).collect();
        let divergences = divergences();
        assert!(divergences.len() > 100, "the comments were not found: {}", divergences.len());
        let mut faults = Vec::new();
        for (place, text) in divergences {
            let names = text.split_once("Test: ").map(|(_, rest)| ticked(rest)).unwrap_or_default();
            if names.is_empty() {
                faults.push(format!("{place}: the comment doesn't end with \"Test: `name`.\""));
            }
            for name in names {
                if !sources.iter().any(|(_, source)| has_test(source, name)) {
                    faults.push(format!("{place}: there is no test {name}"));
                }
            }
        }
        assert!(faults.is_empty(), "{}", faults.join("\n"));
    }

    #[test]
    fn every_source_has_its_licence() {
        let mut sources: Vec<(String, String)> = DIRECTORIES.into_iter().flat_map(files).collect();
        sources.retain(|(path, text)| is_source(path) && !text.is_empty());
        for name in ["build.rs", "Makefile", "meson.build", "meson_options.txt", "cbindgen.toml"] {
            sources.push((name.to_owned(), read(name)));
        }
        assert!(sources.len() > 50, "the sources were not found");
        for (path, text) in sources {
            assert!(
                text.lines().take(3).any(|line| line.contains("SPDX-License-Identifier: GPL-2.0-or-later")),
                "{path} has no SPDX line in its first three lines"
            );
        }
    }

    /// The documents at the top, in docs/, in packaging/ and in tests/.
    fn documents() -> Vec<(String, String)> {
        let mut documents = files("docs");
        let others = ["packaging", "tests"].into_iter().flat_map(files);
        documents.extend(others.filter(|(path, _)| path.ends_with(".md")));
        for name in ["README.md", "ARCHITECTURE.md", "CONTRIBUTING.md", "CHANGELOG.md", "SECURITY.md"] {
            documents.push((name.to_owned(), read(name)));
        }
        documents
    }

    #[test]
    fn every_make_command_exists_and_is_in_the_help() {
        let makefile = read("Makefile");
        let commands = makefile.lines().find_map(|line| line.strip_prefix("commands :=")).unwrap();
        let commands: BTreeSet<&str> = commands.split_whitespace().chain(["help"]).collect();
        for command in &commands {
            assert!(makefile.contains(&format!("make {command} ")), "make help says nothing of {command}");
            let script = format!("scripts/{command}.sh");
            let exists = root().join(&script).exists() || *command == "help";
            assert!(exists, "make {command}: {script} is missing");
        }
        for (path, text) in documents() {
            // In code only: in sentences "make" is a word like any other.
            let blocks = text.split("```").skip(1).step_by(2).flat_map(str::lines);
            let plain: String = text.split("```").step_by(2).collect();
            for line in blocks.chain(ticked(&plain)) {
                for rest in line.split("make ").skip(1) {
                    let command = rest.split([' ', '`', ';', ')', '"']).next().unwrap_or_default();
                    let is_ours = line.starts_with("make ") && !command.is_empty();
                    assert!(!is_ours || commands.contains(command), "{path}: there is no make {command}");
                }
            }
        }
    }

    #[test]
    fn every_link_and_path_in_a_document_leads_somewhere() {
        for (path, text) in documents() {
            let folder = Path::new(&path).parent().unwrap();
            for rest in text.split("](").skip(1) {
                let target = rest.split([')', '#']).next().unwrap_or_default();
                if !target.is_empty() && !target.contains("://") {
                    assert!(root().join(folder).join(target).exists(), "{path}: {target} is missing");
                }
            }
            for name in ticked(&text) {
                let is_ours = name.split_once('/').is_some_and(|(top, _)| DIRECTORIES.contains(&top));
                let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
                let in_qemu = name.starts_with("include/block") || name.starts_with("scripts/modules");
                // NAME and DRIVER stand for any driver.
                if is_ours && is_plain && !in_qemu && !name.contains("NAME") && !name.contains("DRIVER") {
                    assert!(root().join(name).exists(), "{path}: {name} is missing");
                }
            }
        }
    }

    /// The lines of a Markdown document outside of its blocks of code.
    fn prose(document: &str) -> impl Iterator<Item = &str> {
        document.split("```").step_by(2).flat_map(str::lines)
    }

    /// The anchors that GitHub gives to the headings of a document. A repeated heading gets a number.
    fn anchors(document: &str) -> BTreeSet<String> {
        let mut anchors = BTreeSet::new();
        for line in prose(document).filter(|line| line.starts_with('#')) {
            let Some(title) = line.trim_start_matches('#').strip_prefix(' ') else { continue };
            let mut anchor = title.trim().to_lowercase().replace(' ', "-");
            anchor.retain(|c| c.is_alphanumeric() || "-_".contains(c));
            let numbered = (1..=anchors.len()).map(|number| format!("{anchor}-{number}"));
            let free = [anchor.clone()].into_iter().chain(numbered).find(|name| !anchors.contains(name));
            anchors.extend(free);
        }
        anchors
    }

    #[test]
    fn anchors_are_those_of_github() {
        let document = "# QEMU 11.1\n## A `b_c`, d's\n```sh\n# comment\n```\n#1 is text\n### QEMU 11.1\n";
        assert_eq!(Vec::from_iter(anchors(document)), ["a-b_c-ds", "qemu-111", "qemu-111-1"]);
    }

    #[test]
    fn every_anchor_of_a_link_is_a_heading() {
        let (mut links, mut dead) = (Vec::new(), Vec::new());
        for (path, text) in documents() {
            for rest in text.split("](").skip(1) {
                let link = rest.split(')').next().unwrap_or_default();
                let Some((file, anchor)) = link.split_once('#').filter(|_| !link.contains("://")) else {
                    continue;
                };
                let page = Path::new(&path);
                let page = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
                if !anchors(&read(page)).contains(anchor) {
                    dead.push(format!("{path}: {link}"));
                }
                links.push(link.to_owned());
            }
        }
        assert!(links.len() > 20, "the links were not found: {links:?}");
        assert!(dead.is_empty(), "links to headings that don't exist: {dead:#?}");
    }

    /// The names between `before` and `after` in the files, with repetitions. Placeholders don't count.
    fn names_between(files: &[(String, String)], before: &str, after: &str) -> Vec<String> {
        let rests = files.iter().flat_map(|(_, text)| text.split(before).skip(1));
        let names = rests.filter_map(|rest| Some(rest.split_once(after)?.0));
        names.filter(|name| *name != "NAME").map(str::to_owned).collect()
    }

    /// Most of the tests that run these blocks need servers, so they would find a lost marker late.
    #[test]
    fn every_tested_block_has_one_marker_and_every_marker_a_test() {
        let mut manual = files("docs");
        manual.push(("README.md".to_owned(), read("README.md")));
        let mut markers = BTreeSet::new();
        for name in names_between(&manual, "<!--test:", "-->") {
            assert!(markers.insert(name.clone()), "the manual has the marker {name} twice");
        }
        let used = BTreeSet::from_iter(names_between(&files("tests"), "manual.block(\"", "\""));
        assert!(used.len() > 20, "the tests were not found: {used:?}");
        let (lost, idle) = (&used - &markers, &markers - &used);
        assert!(lost.is_empty(), "tests run blocks that have no marker in the manual: {lost:?}");
        assert!(idle.is_empty(), "no test runs these blocks of the manual: {idle:?}");
    }

    /// The sections that a source cites: "sections 3.1 to 3.3 and 5." gives 3.1, 3.3 and 5.
    fn cited_sections(text: &str) -> Vec<String> {
        // A citation may go on in the next line of a comment.
        let lines = text.lines().map(|line| line.trim_start().trim_start_matches(['/', '!']));
        let words = lines.flat_map(str::split_whitespace);
        let mut cited = Vec::new();
        let mut is_in_list = false;
        for word in words {
            let number = word.trim_end_matches(|c: char| !c.is_ascii_digit());
            if ["section", "sections", "Section", "Sections"].contains(&word) {
                is_in_list = true;
            } else if is_in_list && !number.is_empty() {
                cited.push(number.to_owned());
                is_in_list = !word.ends_with('.');
            } else {
                is_in_list = is_in_list && ["and", "to"].contains(&word);
            }
        }
        cited
    }

    #[test]
    fn every_cited_section_of_the_rbd_format_exists() {
        let document = read("docs/internals/rbd-format.md");
        let headings = document.lines().filter(|line| line.starts_with("##"));
        let numbers = headings.filter_map(|line| line.split(' ').nth(1));
        let sections: BTreeSet<&str> = numbers.map(|number| number.trim_end_matches('.')).collect();
        let mut citing = 0;
        for (path, text) in files("src/driver/rbd") {
            let cited = cited_sections(&text);
            citing += usize::from(!cited.is_empty());
            for section in cited {
                assert!(
                    sections.contains(section.as_str()),
                    "{path}: the RBD format has no section {section}"
                );
            }
        }
        assert!(citing > 20, "the citations were not found: {citing}");
    }

    #[test]
    fn every_setting_of_ceph_that_an_open_image_looks_up_is_in_the_manual() {
        let manual = read("docs/rbd.md");
        let names: Vec<&str> = rows(&manual).into_iter().flat_map(|row| ticked(row[0])).collect();
        let mut settings = 0;
        for file in ["typed", "qos", "unsupported"] {
            let source = read(format!("src/driver/rbd/config/{file}.rs"));
            for key in
                source.split("c\"rbd_").skip(1).map(|rest| format!("rbd_{}", rest.split('"').next().unwrap()))
            {
                let covers = |name: &&str| {
                    name.split_once('*')
                        .map_or(*name == key, |(start, end)| key.starts_with(start) && key.ends_with(end))
                };
                assert!(names.iter().any(covers), "docs/rbd.md has no row for {key}");
                settings += 1;
            }
        }
        assert!(settings > 60, "the settings were not found: {settings}");
    }

    #[test]
    fn every_driver_is_in_the_readme() {
        let readme = read("README.md");
        for (name, _) in files("adapter") {
            let driver = name.trim_start_matches("adapter/").trim_end_matches(".c");
            if name.ends_with(".c") && !driver.starts_with("qbr-") {
                let has_row = rows(&readme).iter().any(|row| row[0] == driver);
                assert!(has_row, "{driver} is not in README.md's table");
            }
        }
    }

    #[test]
    fn documents_keep_to_their_limits_of_words() {
        fn is_internal(path: &str) -> bool {
            path.starts_with("docs/internals/")
        }
        fn is_for_users(path: &str) -> bool {
            ["README.md", "SECURITY.md", "CHANGELOG.md"].contains(&path)
                || (path.starts_with("docs/") && !is_internal(path))
        }
        let documents = documents();
        let check = |name: &str, limit: usize, includes: fn(&str) -> bool| {
            let pages = documents.iter().filter(|(path, _)| includes(path));
            let words: usize = pages.map(|(_, text)| text.split_whitespace().count()).sum();
            assert!((1..=limit).contains(&words), "{name}: {words} words, and the limit is {limit}");
        };
        check("README.md", 750, |path| path == "README.md");
        check("the pages for users", 21_000, is_for_users);
        check("the pages for contributors", 5_500, |path| {
            ["ARCHITECTURE.md", "CONTRIBUTING.md"].contains(&path)
        });
        check("docs/internals", 23_000, is_internal);
    }
}
