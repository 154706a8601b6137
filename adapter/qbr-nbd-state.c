/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The quorum's drop-in module is built only if this compiles. Its object is part of no module. */

#include "block/nbd.c"

#include "qbr-nbd-state.h"
