/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* No change of a file returns before the bricks have recorded who has missed it. make-patch puts this code
 * into afr-transaction.c. */

/* The shift of a transaction's bitmap of bricks in read_subvol and write_subvol. */
#define AFR_BITMAP_SHIFT(local) ((local)->transaction.type == AFR_DATA_TRANSACTION ? 16 : 0)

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

/* Whether the pre-op has reached a copy that none of the replies accuses. */
static gf_boolean_t afr_pre_op_found_good_copy(afr_local_t *local, afr_private_t *priv)
{
    int index = afr_index_for_transaction_type(local->transaction.type);

    for (int copy = 0; copy < priv->child_count; copy++) {
        gf_boolean_t is_good = !local->transaction.failed_subvols[copy] && !AFR_IS_ARBITER_BRICK(priv, copy);

        for (int i = 0; is_good && i < priv->child_count; i++) {
            dict_t *reply = local->transaction.changelog_xdata[i];
            void *counters = NULL;

            if (reply && dict_get_ptr(reply, priv->pending_key[copy], &counters) == 0) {
                is_good = ((int32_t *)counters)[index] == 0;
            }
        }
        if (is_good) {
            return _gf_true;
        }
    }
    return _gf_false;
}

static int afr_accusal_retracted(call_frame_t *frame, xlator_t *this)
{
    afr_set_pending(frame->local, this->private, 0, 0);
    return afr_transaction_perform_fop(frame, this);
}

/* Another client may have accused our good copy since the refresh, or a second brick may have failed. The
 * write then fails, and an accusal of the skipped brick could leave the file without a source. */
static int afr_pre_op_sent(call_frame_t *frame, xlator_t *this)
{
    afr_local_t *local = frame->local;
    afr_private_t *priv = this->private;

    if (!local->transaction.has_accused) {
        return afr_transaction_perform_fop(frame, this);
    }
    if (afr_changelog_has_quorum(local, this) && afr_pre_op_found_good_copy(local, priv)) {
        afr_stop_reading_accused(local, priv);
        return afr_transaction_perform_fop(frame, this);
    }
    local->transaction.has_accused = _gf_false;
    afr_set_pending(local, priv, afr_pending_bitmap(local, priv), -1);
    return afr_send_pending(frame, this, afr_accusal_retracted);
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

static int afr_post_op_recorded(call_frame_t *frame, xlator_t *this)
{
    afr_local_t *local = frame->local;

    if (afr_tracks_missed_writes(local, this->private) && afr_changelog_has_quorum(local, this)) {
        afr_stop_reading_accused(local, this->private);
    }
    return afr_changelog_post_op_done(frame, this);
}

/* A brick that misses the post-op keeps its dirty mark, which would make it the source of the heal. */
static int afr_post_op_sent(call_frame_t *frame, xlator_t *this)
{
    afr_local_t *local = frame->local;
    afr_private_t *priv = this->private;

    if (local->transaction.type == AFR_DATA_TRANSACTION && afr_tracks_missed_writes(local, priv) &&
        afr_failed_bitmap(local, priv) & ~afr_pending_bitmap(local, priv) &&
        afr_changelog_has_quorum(local, this) && afr_drop_failed_copies(local, priv)) {
        afr_set_pending(local, priv, afr_failed_bitmap(local, priv), 1);
        return afr_send_pending(frame, this, afr_post_op_recorded);
    }
    return afr_post_op_recorded(frame, this);
}
