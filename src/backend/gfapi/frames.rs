// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Parses the list of calls in flight that Gluster's client provides.

use std::ffi::CStr;

/// A virtual file of every client, on no brick. It lists the client's calls in JSON, and ends with their
/// count.
pub(super) const FILE: &CStr = c"/.meta/frames";

/// The number of calls in flight according to `text`, the content of [`FILE`]; `u64::MAX` if the text is cut
/// off.
///
/// The translator open-behind defers an open until another call needs the file, possibly for ever. So a call
/// that only this translator holds does not count.
pub(super) fn in_flight(text: &str) -> u64 {
    let Some((calls, end)) = text.rsplit_once("\"Call_Count\":") else { return u64::MAX };
    let Ok(count) = end.trim_matches([' ', '\n', '}']).parse::<u64>() else { return u64::MAX };
    let deferred = calls.split("\"Frame\":").skip(1).filter(|call| is_deferred(call)).count();
    count.saturating_sub(u64::try_from(deferred).unwrap_or(0))
}

/// Whether `text` lists a call on a dispersed volume.
pub(super) fn has_dispersed(text: &str) -> bool {
    text.contains("-disperse-")
}

/// Whether open-behind holds the call, and has not passed it to another translator.
fn is_deferred(call: &str) -> bool {
    let mut translators =
        call.split("\"Xlator\":").skip(1).map(|rest| rest.split('"').nth(1).unwrap_or_default());
    translators.next().is_some_and(|name| name.ends_with("-open-behind")) && translators.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(translators: &[&str]) -> String {
        let frames = translators.iter().map(|name| {
            format!(
                "\t\t   {{\n\t\t\t\"Number\": 1,\n\t\t\t\"Xlator\": \"{name}\",\n\t\t\t\"Complete\": \
                 0\n\t\t   }}"
            )
        });
        let frames = frames.collect::<Vec<_>>().join(",\n");
        format!(
            "\t   {{\n\t\t\"Number\": 1,\n\t\t\"Frame\": [\n{frames}\n\t\t],\n\t\t\"Type\": \"NULL\"\n\t   }}"
        )
    }

    fn text(calls: &[String], end: &str) -> String {
        format!("{{ \n\t\"Stack\": [\n{}\n\t],\n{end}", calls.join(",\n"))
    }

    #[test]
    fn number_of_calls_is_at_the_end_of_the_text() {
        assert_eq!(in_flight(&text(&[], "\t\"Call_Count\": 12\n}")), 12);
        for cut in ["", "\t\"Call_Cou", "\t\"Call_Count\":"] {
            assert_eq!(in_flight(&text(&[], cut)), u64::MAX, "{cut}");
        }
    }

    #[test]
    fn open_that_is_put_off_is_not_under_way() {
        let read = call(&["meta-autoload", "gfapi"]);
        let deferred = call(&["vol-open-behind"]);
        let opening = call(&["vol-client-0", "vol-open-behind"]);
        let text = text(&[read, deferred.clone(), opening, deferred], "\t\"Call_Count\": 4\n}");
        assert_eq!(in_flight(&text), 2);
    }
}
