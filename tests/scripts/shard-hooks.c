/* SPDX-License-Identifier: GPL-2.0-or-later */
/* The order in which the hooks send calls, with a fake disperse translator. test-shard-hooks.py builds it. */

#include "../../packaging/gluster/shard-hooks.c"

#include <stdio.h>

/* More than fit on a stack if each call nests in the one before. */
#define CALLS 20000
#define STACK_LIMIT 4096

static xlator_t set = { .type = "cluster/disperse" };
static call_frame_t frames[CALLS];
static size_t begun, sent, ended;
/* The calls then fail at once, as in an outage. */
static gf_boolean_t is_down;
static char *lowest;
static int failures;

static int32_t count_end(void)
{
    char *here = __builtin_frame_address(0);

    lowest = lowest && lowest < here ? lowest : here;
    ended++;
    return 0;
}

static int32_t lookup_ended(call_frame_t *parent, void *cookie, xlator_t *this, int32_t op_ret,
                            int32_t op_errno, inode_t *inode, struct iatt *stat, dict_t *xdata,
                            struct iatt *directory)
{
    return count_end();
}

static int32_t mknod_ended(call_frame_t *parent, void *cookie, xlator_t *this, int32_t op_ret,
                           int32_t op_errno, inode_t *inode, struct iatt *stat, struct iatt *before,
                           struct iatt *after, dict_t *xdata)
{
    return count_end();
}

static void answer(call_frame_t *frame)
{
    if (frame->op == GF_FOP_MKNOD) {
        ((fop_mknod_cbk_t)frame->ret)(NULL, frame->cookie, &set, -1, EIO, NULL, NULL, NULL, NULL, NULL);
    } else {
        ((fop_lookup_cbk_t)frame->ret)(NULL, frame->cookie, &set, -1, EIO, NULL, NULL, NULL, NULL);
    }
}

static int32_t fake_lookup(call_frame_t *frame, xlator_t *this, loc_t *loc, dict_t *xdata)
{
    sent++;
    if (is_down) {
        answer(frame);
    }
    return 0;
}

static int32_t fake_mknod(call_frame_t *frame, xlator_t *this, loc_t *loc, mode_t mode, dev_t device,
                          mode_t umask, dict_t *xdata)
{
    return fake_lookup(frame, this, loc, xdata);
}

static call_frame_t *call(glusterfs_fop_t op, const char *path)
{
    call_frame_t *frame = &frames[begun++];
    loc_t loc = { .path = path, .name = strrchr(path, '/') + 1 };

    *frame = (call_frame_t){ .this = &set, .op = op };
    if (op == GF_FOP_MKNOD) {
        frame->ret = (ret_fn_t)mknod_ended;
        create(frame, &set, &loc, 0, 0, 0, NULL);
    } else {
        frame->ret = (ret_fn_t)lookup_ended;
        lookup(frame, &set, &loc, NULL);
    }
    return frame;
}

/* Prints a test's result, and prepares the next test. */
static void report(gf_boolean_t has_passed, const char *name)
{
    has_passed = has_passed && ended == begun;
    printf("%sok - %s\n", has_passed ? "" : "not ", name);
    failures += !has_passed;
    begun = sent = ended = 0;
    is_down = _gf_false;
    lowest = NULL;
}

static void take_turns(void)
{
    call_frame_t *first = call(GF_FOP_LOOKUP, "/a.1"), *second = call(GF_FOP_LOOKUP, "/a.1");
    call_frame_t *creation = call(GF_FOP_MKNOD, "/a.1"), *late = call(GF_FOP_LOOKUP, "/a.1");
    call_frame_t *other = call(GF_FOP_MKNOD, "/a.2");
    gf_boolean_t is_right = sent == 3;

    answer(other);
    answer(first);
    is_right &= sent == 3;
    answer(second);
    is_right &= sent == 4;
    answer(creation);
    is_right &= sent == 5;
    answer(late);
    report(is_right, "a mknod runs apart from the lookups of its name, and beside other names");
}

static void fail_a_long_queue(void)
{
    call_frame_t *creation = call(GF_FOP_MKNOD, "/a.1");

    while (begun < CALLS) {
        call(begun % 2 ? GF_FOP_LOOKUP : GF_FOP_MKNOD, "/a.1");
    }
    is_down = _gf_true;
    answer(creation);
    report((char *)__builtin_frame_address(0) - lowest < STACK_LIMIT,
           "an outage fails thousands of waiting calls on a small stack");
}

int main(void)
{
    disperse.lookup = fake_lookup;
    disperse.mknod = fake_mknod;
    take_turns();
    fail_a_long_queue();
    return failures > 0;
}
