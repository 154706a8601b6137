/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* What saves round trips in our build of the replicate translator. make-translator adds the calls. */

/* Whether two transactions give the same result in any order, even if their locks overlap. */
gf_boolean_t qbr_commute(afr_local_t *one, afr_local_t *other);

/* Whether a series of discards has to release the lock. Call it after each change, with the inode locked. */
gf_boolean_t qbr_ends_discards(afr_local_t *local, afr_lock_t *lock);

/* The flags of a write, with an O_DSYNC that the shard translator has dropped. */
uint32_t qbr_write_flags(call_frame_t *frame, uint32_t flags);

/* Counts a doubt unless all replicas have synced a write with O_DSYNC. Call it when they have answered. */
void qbr_check_stable_write(call_frame_t *frame, xlator_t *this);

/* The first doubt tells the driver that the process uses this translator. */
void qbr_add_doubt(void);
