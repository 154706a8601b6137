/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * What qbr-quorum.c assumes of the private state of QEMU's NBD driver. Only block/nbd.c knows that
 * structure, so this is compiled behind it: by qbr-nbd-state.c, or by a line that integrate.py adds to it.
 */

_Static_assert(offsetof(BDRVNBDState, ioc) == 0 &&
                   __builtin_types_compatible_p(typeof(((BDRVNBDState *) NULL)->ioc), QIOChannel *),
               "qemu-block-rs: BDRVNBDState in block/nbd.c does not begin with its QIOChannel, "
               "so the quorum driver would crash with members on NBD servers");
_Static_assert(offsetof(BDRVNBDState, requests_lock) == sizeof(QIOChannel *) + sizeof(NBDExportInfo) &&
                   offsetof(BDRVNBDState, state) ==
                       offsetof(BDRVNBDState, requests_lock) + sizeof(QemuMutex) &&
                   sizeof(NBDClientState) == sizeof(int) && NBD_CLIENT_CONNECTED == 2 && NBD_CLIENT_QUIT == 3,
               "qemu-block-rs: BDRVNBDState in block/nbd.c has another requests_lock or state, "
               "so the quorum driver would crash with members on NBD servers");
