/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Tests whether a QEMU that somebody else has built has its structures as our headers describe them.
 *
 * A module's stamp covers QEMU's version, but not the options of its configure, and some of these move
 * members. So this library lets QEMU's own functions change a structure, and looks for the result where the
 * adapters would. It is compiled with their flags, and is part of no module:
 *
 *     QBR_PROBE=DRIVER LD_PRELOAD=layout.probe qemu-img --version
 *
 * prints "fits" and exits with status 0, or names the structure and exits with status 1.
 * tests/scripts/layout.py checks that it notices each option on which the adapters' code depends.
 */

#include "qemu/osdep.h"

#include "block/block_int.h"
#include "io/channel-socket.h"
#include "qemu/main-loop.h"
#include "qemu/module.h"
#include "qemu/timer.h"

#include "qbr-compat.h"

/* These two are the last members that the adapters use, so they move if any other one does. */
static bool qbr_node_fits(void)
{
    BlockDriverState *bs = bdrv_new();

    bdrv_drained_begin(bs);
    bdrv_inc_in_flight(bs);
    return bs->quiesce_counter == 1 && bs->in_flight == 1;
}

/* aio_timer_new() is inline. At a wrong offset it may find the timers of another clock. */
static bool qbr_context_fits(void)
{
    AioContext *ctx = qemu_get_aio_context();
    QEMUTimer *timer = aio_timer_new(ctx, QEMU_CLOCK_REALTIME, SCALE_MS, NULL, NULL);

    timer_mod(timer, 0);
    return aio_compute_timeout(ctx) == 0 &&
           qemu_clock_deadline_ns_all(QEMU_CLOCK_REALTIME, QEMU_TIMER_ATTR_ALL) == 0;
}

/* The members of each kind of channel follow those of QIOChannel. */
static bool qbr_channel_fits(void)
{
    return qio_channel_socket_new()->fd == -1;
}

static const struct {
    const char *structure;
    /* The driver that uses it; NULL for all. */
    const char *driver;
    bool (*fits)(void);
} qbr_probes[] = {
    { "BlockDriverState", NULL, qbr_node_fits },
    { "AioContext", "quorum", qbr_context_fits },
    { "QIOChannelSocket", "quorum", qbr_channel_fits },
};

static char *qbr_finding;

static void qbr_report(int signal)
{
    G_GNUC_UNUSED ssize_t written = write(STDOUT_FILENO, qbr_finding, strlen(qbr_finding));

    _exit(EXIT_FAILURE);
}

static void qbr_probe(void)
{
    const char *driver = getenv("QBR_PROBE");

    /* A member that has moved may be a wild pointer. */
    signal(SIGSEGV, qbr_report);
    signal(SIGBUS, qbr_report);
    signal(SIGABRT, qbr_report);
    for (size_t i = 0; i < ARRAY_SIZE(qbr_probes); i++) {
        qbr_finding = g_strdup_printf("the module was compiled for another configuration of QEMU: "
                                      "the members of %s have moved\n", qbr_probes[i].structure);
        if ((!qbr_probes[i].driver || !g_strcmp0(driver, qbr_probes[i].driver)) && !qbr_probes[i].fits()) {
            qbr_report(0);
        }
    }
    puts("fits");
    fflush(stdout);
    _exit(EXIT_SUCCESS);
}

/* qemu-img has its main loop and its types when it registers its block drivers. */
static void __attribute__((constructor)) qbr_probe_register(void)
{
    register_module_init(qbr_probe, MODULE_INIT_BLOCK);
}
