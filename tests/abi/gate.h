/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Holds back the requests of a node, as the block layer does while it changes one. */
#ifndef QBR_TEST_GATE_H
#define QBR_TEST_GATE_H

/* One per node; all zeroes at first. */
struct gate {
    unsigned requests;
    unsigned held;
};

/* A request begins, as soon as nobody holds it back. In a coroutine. */
void gate_enter(struct gate *gate);
void gate_leave(struct gate *gate);
/*
 * Waits until no request is left, and holds back all others until each caller has let them go. Not in a
 * coroutine.
 */
void gate_hold(struct gate *gate);
void gate_let_go(struct gate *gate);

#endif
