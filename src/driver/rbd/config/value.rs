// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The values of settings, parsed as Ceph parses them. Source: RBD format document, section 8.4.

use std::time::Duration;

/// A value of Ceph's type `uint`, whose units are powers of 1000.
pub(crate) fn uint(text: &str) -> Option<u64> {
    match text.strip_suffix(UNITS) {
        Some(number) => scale(number, 1000, text.chars().next_back()?),
        None if text.chars().all(is_numeric) => scale(text, 1000, 'B'),
        None => None,
    }
}

/// A value of Ceph's type `uint` that is at least 1.
pub(crate) fn positive(text: &str) -> Option<u64> {
    uint(text).filter(|number| *number > 0)
}

/// A value of Ceph's type `size`, whose units are powers of 1024. One character may follow the unit, as in
/// `Ki` and `KB`.
pub(crate) fn size(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at_checked(text.find(|c| !is_numeric(c)).unwrap_or(text.len()))?;
    if unit.len() > 2 || unit == "Bi" {
        return None;
    }
    scale(number, 1024, unit.chars().next().unwrap_or('B'))
}

/// A value of Ceph's type `bool`: `true`, `false`, or an integer.
pub(crate) fn boolean(text: &str) -> Option<bool> {
    let word = [false, true].into_iter().find(|value| text.eq_ignore_ascii_case(&value.to_string()));
    word.or_else(|| Some(text.trim_start().parse::<i32>().ok()? != 0))
}

/// A value of Ceph's type `float` that counts seconds.
pub(crate) fn seconds(text: &str) -> Option<Duration> {
    Duration::try_from_secs_f64(text.trim_start().parse().ok()?).ok()
}

/// A parser for a value that is one of `words`.
pub(crate) fn one_of<'a, T: Copy>(words: &'a [(&str, T)]) -> impl Fn(&str) -> Option<T> + 'a {
    |text| words.iter().find(|(word, _)| *word == text).map(|(_, value)| *value)
}

/// The units from the first power on.
const UNITS: [char; 6] = ['K', 'M', 'G', 'T', 'P', 'E'];

fn is_numeric(character: char) -> bool {
    character.is_ascii_digit() || ['+', '-'].contains(&character)
}

/// A number times the power of `base` that a unit stands for; `B` stands for 1.
fn scale(number: &str, base: u64, unit: char) -> Option<u64> {
    let (_, power) = ['B'].into_iter().chain(UNITS).zip(0..).find(|(known, _)| *known == unit)?;
    u64::try_from(number.trim_start().parse::<i64>().ok()?).ok()?.checked_mul(base.checked_pow(power)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn units_of_a_size_are_binary() {
        assert_eq!(["22", "+22", "512B", "4M"].map(size), [Some(22), Some(22), Some(512), Some(4 << 20)]);
        assert_eq!(["64K", "64Ki", "64KB"].map(size), [Some(65536); 3]);
        for text in
            ["", "K", "4 K", " 4", "4 ", "-1", "64k", "4KiB", "4Bi", "1.5M", "16E", "18446744073709551615"]
        {
            assert_eq!(size(text), None, "{text:?}");
        }
    }

    #[test]
    fn units_of_a_uint_are_decimal() {
        assert_eq!(["22", "2K", "3M"].map(uint), [Some(22), Some(2000), Some(3_000_000)]);
        assert_eq!(["", "2Ki", "2B", "20E", "-1", " 2", "2 ", "0x10", "1.5"].map(uint), [None; 9]);
    }

    #[test]
    fn boolean_is_a_word_in_any_case_or_an_integer() {
        assert_eq!(["true", "TRUE", "1", "-7"].map(boolean), [Some(true); 4]);
        assert_eq!(["false", "False", "0"].map(boolean), [Some(false); 3]);
        assert_eq!(["", "yes", "off", "1 "].map(boolean), [None; 4]);
    }

    #[test]
    fn seconds_are_finite_and_not_negative() {
        assert_eq!(["0.250000", "25e-2"].map(seconds), [Some(Duration::from_millis(250)); 2]);
        assert_eq!(["", "-1", "inf", "nan", "1s"].map(seconds), [None; 5]);
    }

    proptest! {
        #[test]
        fn both_kinds_of_numbers_agree_without_a_unit(text in "[-+0-9 KiBä]{0,22}") {
            let has_unit = !text.chars().all(is_numeric);
            prop_assert!((uint(&text) == size(&text)) || has_unit);
        }
    }
}
