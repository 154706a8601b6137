/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */

/* The shard translator replaces the flags of a read or write. So shard-hooks.c sets this flag of the
 * request's stack for O_RSYNC or O_DSYNC, and the translators below look at both. */
#define ASKS_FOR_SYNC (1u << 30)
