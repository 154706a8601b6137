/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * The clock of a test and of its drivers. It stands still while any thread of the process can run. When all
 * of them wait, it jumps to the earliest deadline. So the load of the host decides nothing:
 *
 * - No timer fires, and no lease ends, between two steps of a test.
 * - A test that waits for the effect of a timer gets it at once, even after a minute of this clock.
 * - clock_pass() lets exactly that much time pass. So do sleep() and its relatives.
 * - A loop that is always busy sees no time pass.
 */
#ifndef QBR_TEST_CLOCK_H
#define QBR_TEST_CLOCK_H

#include <stdbool.h>

/* Replaces the host's clock for the rest of the process. For the runner, before any thread exists. */
void clock_simulate(void);
bool clock_is_simulated(void);
/* Returns when the drivers have done all that is due within @seconds. With 0: all that they can do now. */
void clock_pass(double seconds);
/* The host was suspended for @seconds, which only CLOCK_BOOTTIME counts. */
void clock_suspend(unsigned seconds);
/*
 * The pause of a loop that has polled for @waited seconds. The first pauses let next to no time pass. Returns
 * also while other threads stay busy.
 */
void clock_pause(double waited);

#endif
