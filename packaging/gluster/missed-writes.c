/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* No change of a file returns before the bricks have recorded who has missed it. make-patch puts this code
 * into afr-transaction.c. */

/* The shift of a transaction's bitmap of bricks in read_subvol and write_subvol. */
#define AFR_BITMAP_SHIFT(local) ((local)->transaction.type == AFR_DATA_TRANSACTION ? 16 : 0)

static gf_boolean_t afr_has_fop_cbk_quorum(call_frame_t *frame);

/* A thin arbiter has rules of its own, and a bitmap has 16 bits. */
static gf_boolean_t afr_tracks_missed_writes(afr_local_t *local, afr_private_t *priv)
{
    afr_transaction_type type = local->transaction.type;

    return (type == AFR_DATA_TRANSACTION || type == AFR_METADATA_TRANSACTION) && !priv->thin_arbiter_count &&
           priv->child_count <= 16;
}

static uint64_t afr_failed_bitmap(afr_local_t *local, afr_private_t *priv)
{
    uint64_t bitmap = 0;

    for (int i = 0; i < priv->child_count; i++) {
        bitmap |= (uint64_t)!!local->transaction.failed_subvols[i] << i;
    }
    return bitmap;
}

/* The bricks that the transaction's last xattrop has accused. */
static uint64_t afr_pending_bitmap(afr_local_t *local, afr_private_t *priv)
{
    int index = afr_index_for_transaction_type(local->transaction.type);
    uint64_t bitmap = 0;

    for (int i = 0; i < priv->child_count; i++) {
        bitmap |= (uint64_t)!!local->pending[i][index] << i;
    }
    return bitmap;
}

/* The next xattrop adds `change` to the pending counters of the bricks in `bitmap`, and nothing to others. */
static void afr_set_pending(afr_local_t *local, afr_private_t *priv, uint64_t bitmap, int change)
{
    int index = afr_index_for_transaction_type(local->transaction.type);

    for (int i = 0; i < priv->child_count; i++) {
        local->pending[i][index] = bitmap >> i & 1 ? htobe32(change) : 0;
    }
}

/* Sends only the pending counters, to the bricks that have not failed. */
static int afr_send_pending(call_frame_t *frame, xlator_t *this, afr_changelog_resume_t resume)
{
    afr_local_t *local = frame->local;
    dict_t *counters = dict_new();

    if (counters && afr_set_pending_dict(this->private, counters, local->pending) == 0) {
        afr_changelog_do(frame, this, counters, resume, AFR_TRANSACTION_POST_OP);
    } else {
        local->op_errno = ENOMEM;
        memset(local->transaction.failed_subvols, 1, ((afr_private_t *)this->private)->child_count);
        resume(frame, this);
    }
    if (counters) {
        dict_unref(counters);
    }
    return 0;
}

/* Stops reads from the bricks that were just accused. A refresh that began earlier may still find them
 * readable, so afr_inode_store_refresh() compares the clock. */
static void afr_stop_reading_accused(afr_local_t *local, afr_private_t *priv)
{
    uint64_t accused = afr_pending_bitmap(local, priv), now;

    if (!accused) {
        return;
    }
    now = __atomic_add_fetch(&priv->accusal_clock, 1, __ATOMIC_SEQ_CST);
    LOCK(&local->inode->lock);
    for (int i = 0; i < priv->child_count; i++) {
        uint64_t *accused_at = &local->inode_ctx->accused_at[local->transaction.type][i];

        if (accused >> i & 1 && *accused_at < now) {
            *accused_at = now;
        }
    }
    local->inode_ctx->read_subvol &= ~(accused << AFR_BITMAP_SHIFT(local));
    UNLOCK(&local->inode->lock);
}

/* Lets the pre-op accuse the bricks that the transaction skips, which costs no operation. That needs a
 * current refresh, for which those bricks are unreadable and another brick is readable. Otherwise the
 * transaction returns only after its post-op, which leaves that state behind. */
static void afr_accuse_in_pre_op(afr_local_t *local, afr_private_t *priv)
{
    uint64_t skipped, known, readable;

    if (!afr_tracks_missed_writes(local, priv) || !local->pre_op_compat) {
        return;
    }
    skipped = afr_failed_bitmap(local, priv);
    if (!skipped) {
        return;
    }
    LOCK(&local->inode->lock);
    known = local->inode_ctx->read_subvol;
    UNLOCK(&local->inode->lock);
    readable = known >> AFR_BITMAP_SHIFT(local) & 0xffff;
    if (known >> 32 == local->event_generation && readable && !(readable & skipped)) {
        afr_set_pending(local, priv, skipped, 1);
        local->transaction.has_accused = _gf_true;
    }
}

/* The bricks with data that have answered the last xattrop, and that one of the replies accuses, or none. */
static uint64_t afr_copies(afr_local_t *local, afr_private_t *priv, gf_boolean_t are_accused)
{
    int index = afr_index_for_transaction_type(local->transaction.type);
    uint64_t bitmap = 0;

    for (int copy = 0; copy < priv->child_count; copy++) {
        gf_boolean_t is_accused = _gf_false;

        if (!local->transaction.changelog_xdata[copy] || local->transaction.failed_subvols[copy] ||
            AFR_IS_ARBITER_BRICK(priv, copy)) {
            continue;
        }
        for (int i = 0; !is_accused && i < priv->child_count; i++) {
            dict_t *reply = local->transaction.changelog_xdata[i];
            void *counters = NULL;

            if (reply && dict_get_ptr(reply, priv->pending_key[copy], &counters) == 0) {
                is_accused = ((int32_t *)counters)[index] != 0;
            }
        }
        bitmap |= (uint64_t)(is_accused == are_accused) << copy;
    }
    return bitmap;
}

/* Whether the last xattrop has reached a quorum and a good copy. */
static gf_boolean_t afr_accusal_holds(call_frame_t *frame, afr_private_t *priv)
{
    return afr_has_fop_cbk_quorum(frame) && afr_copies(frame->local, priv, _gf_false);
}

/* Follows an accusal that has reached a quorum. A heal that has begun earlier may have the accused brick as
 * its source, and then copies old data to its sinks. The heal subtracts only the counts that it has seen at
 * its start, so one more count keeps the sinks accused. */
static int afr_accusal_recorded(call_frame_t *frame, xlator_t *this, afr_changelog_resume_t resume)
{
    afr_local_t *local = frame->local;
    afr_private_t *priv = this->private;
    uint64_t sinks = afr_copies(local, priv, _gf_true);

    afr_stop_reading_accused(local, priv);
    if (local->transaction.type != AFR_DATA_TRANSACTION || !sinks || !afr_accusal_holds(frame, priv)) {
        return resume(frame, this);
    }
    afr_set_pending(local, priv, sinks, 1);
    return afr_send_pending(frame, this, resume);
}

/* Follows the accusal of bricks that have missed no write yet. Another client may have accused our good copy,
 * or a second brick may have failed. The accusal could then leave the file without a source. */
static int afr_keep_or_retract(call_frame_t *frame, xlator_t *this, afr_changelog_resume_t resume)
{
    afr_local_t *local = frame->local;
    afr_private_t *priv = this->private;

    if (afr_accusal_holds(frame, priv)) {
        return afr_accusal_recorded(frame, this, resume);
    }
    local->transaction.has_accused = _gf_false;
    afr_set_pending(local, priv, afr_pending_bitmap(local, priv), -1);
    return afr_send_pending(frame, this, resume);
}

static int afr_pre_op_recorded(call_frame_t *frame, xlator_t *this)
{
    afr_local_t *local = frame->local;

    afr_set_pending(local, this->private, 0, 0);
    /* Nobody inherits this pre-op. If the transaction took the place of one that has inherited another
     * pre-op, a dirty mark would stay, and the heal would overwrite a good copy too. */
    if (!afr_txn_nothing_failed(frame, this)) {
        local->transaction.no_uninherit = _gf_true;
    }
    return afr_transaction_perform_fop(frame, this);
}

static int afr_pre_op_sent(call_frame_t *frame, xlator_t *this)
{
    afr_local_t *local = frame->local;

    if (!afr_tracks_missed_writes(local, this->private)) {
        return afr_transaction_perform_fop(frame, this);
    }
    if (local->transaction.has_accused) {
        return afr_keep_or_retract(frame, this, afr_pre_op_recorded);
    }
    return afr_pre_op_recorded(frame, this);
}

/* Removes the failed bricks from the good copies under this lock, unless no good copy would remain. The
 * transactions in flight then know that they must not accuse the rest. */
static gf_boolean_t afr_drop_failed_copies(afr_local_t *local, afr_private_t *priv)
{
    uint64_t failed = afr_failed_bitmap(local, priv) << AFR_BITMAP_SHIFT(local);
    gf_boolean_t has_good_copy;

    LOCK(&local->inode->lock);
    has_good_copy = ((local->inode_ctx->write_subvol & ~failed) >> AFR_BITMAP_SHIFT(local) & 0xffff) != 0;
    if (has_good_copy) {
        local->inode_ctx->write_subvol &= ~failed;
    }
    UNLOCK(&local->inode->lock);
    return has_good_copy;
}

static int afr_missed_post_op_sent(call_frame_t *frame, xlator_t *this)
{
    return afr_keep_or_retract(frame, this, afr_changelog_post_op_done);
}

static int afr_post_op_sent(call_frame_t *frame, xlator_t *this)
{
    afr_local_t *local = frame->local;
    afr_private_t *priv = this->private;

    /* afr_changelog_has_quorum() would count a skipped brick if the operation was not sent, or has failed on
     * all bricks alike. */
    if (!afr_tracks_missed_writes(local, priv) || !afr_has_fop_cbk_quorum(frame)) {
        return afr_changelog_post_op_done(frame, this);
    }
    /* A brick that misses the post-op keeps its dirty mark, which would make it the source of the heal. */
    if (local->transaction.type == AFR_DATA_TRANSACTION &&
        afr_failed_bitmap(local, priv) & ~afr_pending_bitmap(local, priv) &&
        afr_drop_failed_copies(local, priv)) {
        afr_stop_reading_accused(local, priv);
        afr_set_pending(local, priv, afr_failed_bitmap(local, priv), 1);
        return afr_send_pending(frame, this, afr_missed_post_op_sent);
    }
    if (afr_pending_bitmap(local, priv)) {
        return afr_accusal_recorded(frame, this, afr_changelog_post_op_done);
    }
    return afr_changelog_post_op_done(frame, this);
}
