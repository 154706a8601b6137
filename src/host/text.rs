// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Converts names and messages to C strings.

use std::ffi::CString;

/// How many characters stay of each end of a long message. The reason for an error is at its end.
const KEPT: usize = 2048;

/// Converts a name to a C string. Inner NULs, which only corrupt input contains, become question marks.
pub(super) fn c_text(text: &str) -> CString {
    CString::new(text.replace('\0', "?")).unwrap_or_default()
}

/// Converts a message to one line of bounded length. Every message passes here, as it may quote names that
/// another client of a server has chosen: they must not forge a line of the log, or control a terminal.
pub(super) fn c_message(text: &str) -> CString {
    let head = text.char_indices().nth(KEPT).map_or(text.len(), |(at, _)| at);
    let tail = text.char_indices().nth_back(KEPT.saturating_sub(1)).map_or(0, |(at, _)| at);
    let parts = match text.get(..head).zip(text.get(tail..)) {
        Some((start, end)) if head < tail => [start, "[...]", end],
        _ => [text, "", ""],
    };
    let mut line = String::new();
    for character in parts.into_iter().flat_map(str::chars) {
        // Beside the control characters: separators of lines, and changes of the direction of text.
        if character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
            line.extend(character.escape_default());
        } else {
            line.push(character);
        }
    }
    c_text(&line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_is_one_line_without_control_characters() {
        let message = c_message("image 'é\nqemu: \x1b[2J\r\0\u{9b}\u{202e}'");
        assert_eq!(message.to_str().unwrap(), r"image 'é\nqemu: \u{1b}[2J\r\u{0}\u{9b}\u{202e}'");
    }

    #[test]
    fn long_message_keeps_both_ends() {
        let whole = "é".repeat(2 * KEPT);
        assert_eq!(c_message(&whole).to_str().unwrap(), whole);
        let cut = c_message(&format!("image '{}': reason", "é".repeat(1 << 16))).into_string().unwrap();
        assert!(cut.starts_with("image 'é") && cut.contains("é[...]é") && cut.ends_with("é': reason"));
        assert_eq!(cut.chars().count(), 2 * KEPT + 5);
    }
}
