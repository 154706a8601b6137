// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Settings from the environment. QEMU's schema refuses options that its own driver lacks, but every program
//! has an environment.

use std::env;
use std::time::Duration;

use super::options::OptionsError;

const TIMEOUT: &str = "QBR_QUORUM_TIMEOUT";
const PLAIN: &str = "QBR_QUORUM_PLAIN";
const OWNER: &str = "QBR_QUORUM_OWNER";

/// Half of the 30 s after which a Linux guest gives up on a SCSI command.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(15);

/// The settings of a node, read when it is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// How long a member may be silent after enough others have answered; `None` for no limit.
    pub timeout: Option<Duration>,
    /// Whether the operator says that the children are plain, whatever their first bytes are.
    pub is_plain: bool,
    /// Stands for a daemon that is restarted without an operator. Its sessions begin with this number, and it
    /// opens no set whose last session doesn't.
    pub owner: Option<u32>,
}

impl Settings {
    /// Reads the environment of the process, for the node with this name.
    ///
    /// # Errors
    /// If a variable has a value that is not allowed.
    pub fn from_environment(node: &str) -> Result<Self, OptionsError> {
        let value = |key| env::var_os(key).map(|value| value.to_string_lossy().into_owned());
        let is_plain = value(PLAIN).is_some_and(|nodes| nodes.split(',').any(|name| name.trim() == node));
        let parse_owner = |value: String| {
            value.parse().map_err(|_| OptionsError::Value {
                key: OWNER,
                expected: "a number of 32 bits",
                value,
            })
        };
        let owner = value(OWNER).map(parse_owner).transpose()?;
        Ok(Self { is_plain, owner, ..Self::parse(value(TIMEOUT))? })
    }

    fn parse(timeout: Option<String>) -> Result<Self, OptionsError> {
        let timeout = match timeout {
            None => DEFAULT_TIMEOUT,
            Some(value) => {
                value.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()).ok_or(
                    OptionsError::Value { key: TIMEOUT, expected: "seconds, or 0 for no limit", value },
                )?
            }
        };
        Ok(Self { timeout: (!timeout.is_zero()).then_some(timeout), is_plain: false, owner: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timeout(text: &str) -> Result<Option<Duration>, OptionsError> {
        Settings::parse(Some(text.to_owned())).map(|settings| settings.timeout)
    }

    #[test]
    fn parse_of_nothing_gives_15_seconds() {
        let expected = Settings { timeout: Some(Duration::from_secs(15)), is_plain: false, owner: None };
        assert_eq!(Settings::parse(None), Ok(expected));
    }

    #[test]
    fn parse_takes_fractions_of_seconds_and_zero_for_no_limit() {
        assert_eq!(timeout("0.5"), Ok(Some(Duration::from_millis(500))));
        assert_eq!(timeout("0"), Ok(None));
    }

    #[test]
    fn parse_of_a_bad_setting_names_the_variable() {
        for text in ["", "-1", "15s", "inf", "nan"] {
            assert!(timeout(text).unwrap_err().to_string().contains(TIMEOUT), "{text}");
        }
    }
}
