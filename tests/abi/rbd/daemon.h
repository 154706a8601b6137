/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * A ceph-immutable-object-cache for the cluster in memory, which fails on demand.
 * tests/qemu/rbd/test_parents.py uses the real one.
 */
#ifndef QBR_TEST_RBD_DAEMON_H
#define QBR_TEST_RBD_DAEMON_H

#include <stdbool.h>

/* What the daemon does with the request for an object. */
enum daemon_mode {
    /*
     * Names the object's file, which it writes if it is missing; or an empty path if the object is missing.
     */
    DAEMON_WARM,
    /* Says that the cluster has to be asked. */
    DAEMON_COLD,
    /* Says that the object is missing. */
    DAEMON_HOLES,
    /* Closes the connection. */
    DAEMON_KILLED,
    /* Answers with random bytes. */
    DAEMON_NONSENSE,
    /* Names a file with the right length and the name of another object. */
    DAEMON_OTHER_FILE,
    /* Names a file that has only the first half of the object. */
    DAEMON_SHORT_FILE,
    /* Names a file that does not exist. */
    DAEMON_NO_FILE,
    /* Names a pipe. */
    DAEMON_PIPE,
    /*
     * Names a file whose first byte is wrong, as one of another cluster, or of an older state of the
     * template.
     */
    DAEMON_WRONG_BYTE,
    /* Never answers. */
    DAEMON_SILENT
};

/* Starts the daemon, and has clients that are made from now on use it. */
void daemon_start(enum daemon_mode mode);
void daemon_set(enum daemon_mode mode);
/* How many objects it was asked for. */
unsigned daemon_requests(void);
/* Removes all files, or cuts them to 100 bytes. Any thread. */
void daemon_evict(void);
void daemon_cut_files(void);
/* Until it is called with false, each open of a file hangs. */
void daemon_disk_hangs(bool on);
/* Stops it, and removes its folder. */
void daemon_stop(void);

#endif
