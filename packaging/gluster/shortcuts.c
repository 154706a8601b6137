/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */

#include "afr.h"
#include "afr-transaction.h"
#include "shortcuts.h"
#include "stack-flag.h"

/* The driver calls fsync after a write with O_DSYNC if this count has grown meanwhile. */
uint64_t qbr_doubts;

/* After each first write to a block, the shard translator adds to the file's length and its count of blocks.
 * It caches the sums that it gets back, so an update that changes the length needs its place in the order. */
static gf_boolean_t only_counts_blocks(afr_local_t *local)
{
    void *changes = NULL;
    int bytes = 0;

    return (local->op == GF_FOP_FXATTROP || local->op == GF_FOP_XATTROP) &&
           local->cont.xattrop.optype == GF_XATTROP_ADD_ARRAY64 && local->cont.xattrop.xattr->count == 1 &&
           dict_get_ptr_and_len(local->cont.xattrop.xattr, GF_XATTR_SHARD_FILE_SIZE, &changes, &bytes) == 0 &&
           bytes >= 8 && *(int64_t *)changes == 0;
}

gf_boolean_t qbr_commute(afr_local_t *one, afr_local_t *other)
{
    /* An fsync changes no byte, and need not cover a write in flight; that write marks the file as unsynced
     * when it ends. */
    return one->op == GF_FOP_FSYNC || other->op == GF_FOP_FSYNC ||
           (only_counts_blocks(one) && only_counts_blocks(other));
}

/* The answer to a write says whether another client waits for the lock, and that to a discard doesn't. So
 * discards alone keep it for a second, as long as an idle writer does. */
gf_boolean_t qbr_ends_discards(afr_local_t *local, afr_lock_t *lock)
{
    struct timespec time;
    int64_t milliseconds;
    gf_boolean_t ends;

    if (local->op != GF_FOP_DISCARD) {
        lock->qbr_discards_since = 0;
        return _gf_false;
    }
    clock_gettime(CLOCK_MONOTONIC, &time);
    milliseconds = time.tv_sec * INT64_C(1000) + time.tv_nsec / 1000000;
    ends = lock->qbr_discards_since && milliseconds - lock->qbr_discards_since >= 1000;
    lock->qbr_discards_since = ends ? 0 : lock->qbr_discards_since ?: milliseconds;
    return ends;
}

uint32_t qbr_write_flags(call_frame_t *frame, uint32_t flags)
{
    return flags | (frame->root->flags & ASKS_FOR_SYNC ? O_DSYNC : 0);
}

void qbr_add_doubt(void)
{
    __atomic_add_fetch(&qbr_doubts, 1, __ATOMIC_SEQ_CST);
}

static gf_boolean_t has_stamp(call_frame_t *frame, struct iatt *stat)
{
    return stat->ia_mtime == frame->root->ctime.tv_sec && stat->ia_mtime_nsec == frame->root->ctime.tv_nsec;
}

/* With linux-aio or io_uring a brick ignores O_DSYNC. Only the code that obeys the flag also puts the
 * request's stamp into its answer. */
static gf_boolean_t has_synced(call_frame_t *frame, struct afr_reply *reply)
{
    /* The creation of the write's shard has the same stamp. */
    return has_stamp(frame, &reply->poststat) && !has_stamp(frame, &reply->prestat);
}

void qbr_check_stable_write(call_frame_t *frame, xlator_t *this)
{
    afr_local_t *local = frame->local;
    afr_private_t *priv = this->private;

    for (int i = 0; local->stable_write && i < priv->child_count; i++) {
        struct afr_reply *reply = &local->replies[i];

        /* The record of a brick that has missed the write comes later, and needs a sync too. */
        if (!reply->valid || reply->op_ret < 0 || local->transaction.failed_subvols[i] ||
            !(AFR_IS_ARBITER_BRICK(priv, i) || has_synced(frame, reply))) {
            qbr_add_doubt();
        }
    }
}
