// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Ceph's settings for an open image. Source: RBD format document, section 8.4.
//!
//! [`Config`] has the effective values, and [`Settings`] keeps it up to date.

mod map_options;
mod qos;
mod resolver;
mod settings;
#[cfg(test)]
mod tests;
mod typed;
mod unsupported;
pub(super) mod value;

pub(crate) use qos::{Direction, LIMITS, Limit, Qos, Unit};
pub(crate) use settings::Settings;
pub(crate) use typed::{CacheConfig, Config, Origin, ReadPolicy};
