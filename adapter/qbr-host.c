/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The services of qbr-host.h on top of QEMU. Each does one thing; none has a policy of its own. */

#include "qemu/osdep.h"

#include <link.h>

#include "block/block_int.h"
#include "block/dirty-bitmap.h"
#include "block/export.h"
#include "block/qdict.h"
#include "qapi/error.h"
#include "qapi/qapi-types-run-state.h"
#include "qapi/qapi-visit-block-core.h"
#include "qapi/qobject-output-visitor.h"
#include "qemu/coroutine.h"
#include "qemu/error-report.h"
#include "qemu/iov.h"
#include "qemu/module.h"
#include "qemu/option.h"

#include "qbr-compat.h"
#include "qbr-host.h"
#include "qemu-block-rs.h"

#include QBR_BLOCK_BACKEND_H

/* Flag values that Rust knows by heart (src/abi.rs). */
QEMU_BUILD_BUG_ON(QBR_O_RDWR != BDRV_O_RDWR);
QEMU_BUILD_BUG_ON(QBR_O_NOCACHE != BDRV_O_NOCACHE);
QEMU_BUILD_BUG_ON(QBR_O_NO_FLUSH != BDRV_O_NO_FLUSH);
QEMU_BUILD_BUG_ON(QBR_O_INACTIVE != BDRV_O_INACTIVE);
QEMU_BUILD_BUG_ON(QBR_PREALLOC_OFF != PREALLOC_MODE_OFF);
QEMU_BUILD_BUG_ON(QBR_PREALLOC_METADATA != PREALLOC_MODE_METADATA);
QEMU_BUILD_BUG_ON(QBR_PREALLOC_FALLOC != PREALLOC_MODE_FALLOC);
QEMU_BUILD_BUG_ON(QBR_PREALLOC_FULL != PREALLOC_MODE_FULL);
QEMU_BUILD_BUG_ON(QBR_BLOCK_DATA != BDRV_BLOCK_DATA);
QEMU_BUILD_BUG_ON(QBR_BLOCK_ZERO != BDRV_BLOCK_ZERO);
QEMU_BUILD_BUG_ON(QBR_BLOCK_OFFSET_VALID != BDRV_BLOCK_OFFSET_VALID);
#ifdef BDRV_WANT_ZERO
QEMU_BUILD_BUG_ON(QBR_WANT_ZERO != BDRV_WANT_ZERO);
QEMU_BUILD_BUG_ON(QBR_WANT_PRECISE & ~BDRV_WANT_PRECISE);
#endif

/* --- Coroutines ----------------------------------------------------------------------------------------- */

bool qbr_host_in_coroutine(void)
{
    return qemu_in_coroutine();
}

QbrTask qbr_host_co_self(void)
{
    Coroutine *co = qemu_coroutine_self();

    return (QbrTask) { .co = co, .ctx = qemu_coroutine_get_aio_context(co) };
}

void qbr_host_co_yield(void)
{
    qemu_coroutine_yield();
}

void qbr_host_co_wake(QbrTask task)
{
    /*
     * A coroutine of the same loop may be waiting for one that ends here and now: then it is entered right
     * after, without a turn of the event loop. From elsewhere, and from a callback, it must be scheduled.
     */
    if (qemu_in_coroutine() && task.ctx == qemu_get_current_aio_context()) {
        aio_co_wake(task.co);
    } else {
        aio_co_schedule(task.ctx, task.co);
    }
}

void qbr_host_next_turn(QbrTurnFn callback, void *opaque)
{
    aio_bh_schedule_oneshot(qemu_get_current_aio_context(), callback, opaque);
}

/*
 * Only a system emulator has the first function. Other programs may have a stub of the second, which says
 * "prelaunch".
 */
bool runstate_is_running(void) __attribute__((weak));
bool runstate_check(RunState state) __attribute__((weak));

bool qbr_host_vm_is_running(void)
{
    return runstate_is_running && runstate_is_running();
}

bool qbr_host_vm_is_in_prelaunch(void)
{
    return runstate_is_running && runstate_check(RUN_STATE_PRELAUNCH);
}

bool qbr_host_migration_is_ending(void)
{
    return runstate_check && runstate_check(RUN_STATE_FINISH_MIGRATE);
}

/* qemu-img and qemu-io have no exports, and qemu-nbd has no monitor. */
#pragma weak blk_exp_close_all
void monitor_cleanup(void) __attribute__((weak));

/* The tools have a stub of it at most. */
const char *qemu_get_vm_name(void) __attribute__((weak));

void qbr_host_process_name(char *name, size_t size)
{
    const char *vm = qemu_get_vm_name ? qemu_get_vm_name() : NULL;

    snprintf(name, size, "%s%.80s, process %d on %s", vm ? "VM " : "", vm ?: g_get_prgname() ?: "QEMU",
             getpid(), g_get_host_name());
}

bool qbr_host_is_qemu_img(void)
{
    return g_strcmp0(g_get_prgname(), "qemu-img") == 0;
}

void qbr_host_close_nodes_for_exit(void)
{
    /*
     * Only qemu-nbd closes its nodes in an exit handler. Its name says nothing, as it may be a link or a
     * copy.
     */
    if (blk_exp_close_all && !monitor_cleanup) {
        job_cancel_sync_all();
        blk_exp_close_all();
        bdrv_close_all();
    }
}

/* glibc allows exit() in a handler: it runs the remaining handlers, and uses the last status. */
static void exit_with_failure(int status, void *unused)
{
    if (status == EXIT_SUCCESS) {
        exit(EXIT_FAILURE);
    }
}

void qbr_host_fail_exit_status(void)
{
    static bool is_registered;

    if (!qatomic_xchg(&is_registered, true)) {
        on_exit(exit_with_failure, NULL);
    }
}

/* --- Node state ----------------------------------------------------------------------------------------- */

void **qbr_host_bs_state(BlockDriverState *bs)
{
    return bs->opaque;
}

/* A drain reaches the parents of a node, but not its children. A request keeps the graph from changing. */
bool GRAPH_RDLOCK qbr_host_bs_is_draining(BlockDriverState *bs)
{
    BdrvChild *edge;

    QLIST_FOREACH(edge, &bs->parents, next_parent) {
        if (edge->klass->parent_is_bds && qbr_host_bs_is_draining(edge->opaque)) {
            return true;
        }
    }
    return qatomic_read(&bs->quiesce_counter) > 0;
}

static bool is_backup_filter(BlockDriverState *bs)
{
    return !g_strcmp0(bdrv_get_format_name(bs), "copy-before-write");
}

bool GRAPH_RDLOCK qbr_host_bs_is_in_backup(BlockDriverState *bs)
{
    BdrvChild *edge;

    QLIST_FOREACH(edge, &bs->parents, next_parent) {
        BlockDriverState *parent = edge->klass->parent_is_bds ? edge->opaque : NULL;

        if (!parent || !parent->drv) {
            continue;
        }
        /* The filter's other child is the target. */
        if (is_backup_filter(parent) ? edge->role & BDRV_CHILD_FILTERED : qbr_host_bs_is_in_backup(parent)) {
            return true;
        }
    }
    return false;
}

/* The formats raw and luks have no tables, so they pass the sharing of writes on, as a filter does. */
static bool is_transparent(BdrvChild *edge)
{
    BlockDriverState *parent = edge->klass->parent_is_bds ? edge->opaque : NULL;

    return parent && ((edge->role & BDRV_CHILD_FILTERED) || !g_strcmp0(bdrv_get_format_name(parent), "raw") ||
                      !g_strcmp0(bdrv_get_format_name(parent), "luks"));
}

/* The data file of a qcow2 image has no tables either. It gets the permissions of the image's users. */
static bool passes_writes(BdrvChild *edge)
{
    return is_transparent(edge) || (edge->klass->parent_is_bds && !strcmp(edge->name, "data-file"));
}

bool GRAPH_RDLOCK qbr_host_bs_is_thin_backup_target(BlockDriverState *bs)
{
    BdrvChild *edge;

    QLIST_FOREACH(edge, &bs->parents, next_parent) {
        if (!(bs->open_flags & BDRV_O_UNMAP) || !edge->klass->parent_is_bds) {
            continue;
        }
        if (is_transparent(edge) ? qbr_host_bs_is_thin_backup_target(edge->opaque)
                                 : is_backup_filter(edge->opaque)) {
            return true;
        }
    }
    return false;
}

bool GRAPH_RDLOCK qbr_host_bs_is_backing(BlockDriverState *bs)
{
    BdrvChild *edge;

    QLIST_FOREACH(edge, &bs->parents, next_parent) {
        if (edge->klass->parent_is_bds &&
            (edge->role & BDRV_CHILD_COW || qbr_host_bs_is_backing(edge->opaque))) {
            return true;
        }
    }
    return false;
}

void qbr_host_bs_set_length(BlockDriverState *bs, int64_t length)
{
    int64_t sectors = DIV_ROUND_UP(length, BDRV_SECTOR_SIZE);
    bool differs = sectors != bs->total_sectors;
    BdrvDirtyBitmap *bitmap;

    /* QEMU aborts at a write behind the end of a bitmap, and if one is resized that a job or an export
     * uses. */
    FOR_EACH_DIRTY_BITMAP(bs, bitmap) {
        if (!bdrv_dirty_bitmap_name(bitmap) || bdrv_dirty_bitmap_check(bitmap, BDRV_BITMAP_BUSY, NULL)) {
            return;
        }
        /* A reopen changes the length of the node alone. */
        differs |= bdrv_dirty_bitmap_size(bitmap) != sectors * BDRV_SECTOR_SIZE;
    }
    if (differs) {
        bs->total_sectors = sectors;
        bdrv_dirty_bitmap_truncate(bs, sectors * BDRV_SECTOR_SIZE);
    }
}

/* Each module has a copy of this file. GLib answers each of them with the name of the first copy. */
uint64_t *qbr_host_read_ahead_bytes(void)
{
    static struct shared {
        char name[32];
        uint64_t bytes;
    } own = { "qbr-read-ahead-bytes" };

    return &((struct shared *)g_intern_static_string(own.name))->bytes;
}

/* QEMU updates the permissions of all parents before those of a node. */
uint64_t GRAPH_RDLOCK qbr_host_bs_shared_by_users(BlockDriverState *bs, uint64_t shared)
{
    BdrvChild *edge;

    QLIST_FOREACH(edge, &bs->parents, next_parent) {
        uint64_t above =
            passes_writes(edge) ? qbr_host_bs_shared_by_users(edge->opaque, 0) : edge->shared_perm;

        if (!(above & BLK_PERM_WRITE)) {
            return shared & ~BLK_PERM_WRITE;
        }
    }
    return shared | BLK_PERM_WRITE;
}

static BlockBackend *backend_of(BdrvChild *edge)
{
    BlockBackend *blk = blk_all_next(NULL);

    while (blk && blk != edge->opaque) {
        blk = blk_all_next(blk);
    }
    return blk;
}

/*
 * A backend records its permissions only after the graph has granted them. It keeps them while its node is
 * inactive, and while the target of a migration shares everything.
 */
static unsigned device_of(BdrvChild *edge)
{
    BlockBackend *blk = backend_of(edge);
    uint64_t perm, shared;

    if (!blk || !blk_get_attached_dev(blk)) {
        return 0;
    }
    blk_get_perm(blk, &perm, &shared);
    if (!((perm | edge->perm) & BLK_PERM_WRITE)) {
        return 0;
    }
    return QBR_DEVICE_WRITES | (shared & edge->shared_perm & BLK_PERM_WRITE ? 0 : QBR_DEVICE_IS_ALONE) |
           (perm & BLK_PERM_WRITE ? 0 : QBR_DEVICE_IS_NEW);
}

static unsigned GRAPH_RDLOCK devices_above(BlockDriverState *bs)
{
    unsigned devices = 0;
    BdrvChild *edge;

    QLIST_FOREACH(edge, &bs->parents, next_parent) {
        if (!edge->klass->parent_is_bds) {
            devices |= device_of(edge);
        } else if (passes_writes(edge)) {
            devices |= devices_above(edge->opaque);
        } else {
            unsigned above = devices_above(edge->opaque);
            bool is_backing = (edge->role & BDRV_CHILD_COW) && above;
            bool is_file = (edge->role & BDRV_CHILD_PRIMARY) && !(above & QBR_DEVICE_IS_NEW) &&
                           (above & (QBR_DEVICE_WRITES | QBR_DEVICE_HAS_FORMAT));

            devices |= is_file ? QBR_DEVICE_HAS_FORMAT : 0;
            devices |= is_backing || (above & QBR_DEVICE_HAS_OVERLAY) ? QBR_DEVICE_HAS_OVERLAY : 0;
        }
    }
    return devices;
}

/* The filter of a backup gets its target before it has a parent. */
static unsigned GRAPH_RDLOCK writers_above(BlockDriverState *bs)
{
    unsigned writers = 0;
    BdrvChild *edge;

    QLIST_FOREACH(edge, &bs->parents, next_parent) {
        BlockDriverState *parent = edge->opaque;

        if (!edge->klass->parent_is_bds || !(edge->perm & BLK_PERM_WRITE)) {
            continue;
        }
        if (passes_writes(edge)) {
            writers |= writers_above(parent);
        } else if (is_backup_filter(parent)) {
            writers |= QBR_USER_IS_BACKUP | (QLIST_EMPTY(&parent->parents) ? QBR_USER_IS_LOOSE_BACKUP : 0);
        } else {
            writers |= QBR_USER_IS_FORMAT | (edge->role & BDRV_CHILD_PRIMARY ? writers_above(parent) : 0);
        }
    }
    return writers;
}

static bool GRAPH_RDLOCK has_backend_above(BlockDriverState *bs)
{
    BdrvChild *edge;

    QLIST_FOREACH(edge, &bs->parents, next_parent) {
        if (edge->klass->parent_is_bds ? has_backend_above(edge->opaque) : backend_of(edge) != NULL) {
            return true;
        }
    }
    return false;
}

/* The filter of a job that ends passes no permission on, but the backend above it keeps its own. */
static bool GRAPH_RDLOCK has_writing_backend(BlockDriverState *bs)
{
    BdrvChild *edge;

    QLIST_FOREACH(edge, &bs->parents, next_parent) {
        if (passes_writes(edge) ? has_writing_backend(edge->opaque)
                                : (edge->perm & BLK_PERM_WRITE) && backend_of(edge)) {
            return true;
        }
    }
    return false;
}

unsigned GRAPH_RDLOCK qbr_host_bs_devices(BlockDriverState *bs)
{
    bool is_only_backup = qbr_host_bs_is_in_backup(bs) && !has_backend_above(bs);

    return devices_above(bs) | writers_above(bs) | (is_only_backup ? QBR_USER_IS_ONLY_BACKUP : 0) |
           (has_writing_backend(bs) ? QBR_USER_WANTS_WRITE : 0);
}

bool qbr_host_bs_is_inactive(BlockDriverState *bs)
{
    return bs->open_flags & BDRV_O_INACTIVE;
}

void qbr_host_bs_drained_begin(BlockDriverState *bs)
{
    /* The event loop may take the node's last parent away. */
    bdrv_ref(bs);
    bdrv_drained_begin(bs);
}

void qbr_host_bs_drained_end(BlockDriverState *bs)
{
    bdrv_drained_end(bs);
    bdrv_unref(bs);
}

void **qbr_host_reopen_state(BDRVReopenState *state)
{
    return &state->opaque;
}

BlockDriverState *qbr_host_reopen_bs(BDRVReopenState *state)
{
    return state->bs;
}

int qbr_host_reopen_flags(BDRVReopenState *state)
{
    return state->flags;
}

QDict *qbr_host_reopen_options(BDRVReopenState *state)
{
    return state->options;
}

const char *qbr_host_bs_name(BlockDriverState *bs)
{
    return bs->node_name;
}

void qbr_host_bs_set_limits(BlockDriverState *bs, const QbrLimits *limits)
{
    if (limits->request_alignment) {
        bs->bl.request_alignment = limits->request_alignment;
    }
    if (limits->max_transfer) {
        bs->bl.max_transfer = limits->max_transfer;
    }
    if (limits->max_pdiscard) {
        /* The block layer wants a multiple of the request alignment. */
        bs->bl.max_pdiscard = QEMU_ALIGN_DOWN(limits->max_pdiscard, MAX(bs->bl.request_alignment, 1));
    }
    if (limits->max_pwrite_zeroes) {
        bs->bl.max_pwrite_zeroes = limits->max_pwrite_zeroes;
    }
}

void qbr_host_bs_set_encrypted(BlockDriverState *bs)
{
    bs->encrypted = true;
}

void qbr_host_bs_set_flags(BlockDriverState *bs, const QbrFlags *flags)
{
    bs->supported_write_flags = flags->write;
    bs->supported_zero_flags = flags->zero;
    bs->supported_truncate_flags = flags->truncate;
}

int qbr_host_apply_auto_read_only(BlockDriverState *bs, const char *reason, Error **errp)
{
    int ret;

    bdrv_graph_rdlock_main_loop();
    ret = bdrv_apply_auto_read_only(bs, reason, errp);
    bdrv_graph_rdunlock_main_loop();
    return ret;
}

/* --- Options -------------------------------------------------------------------------------------------- */

/* Reports one scalar in its option spelling. False for anything else. */
static bool qbr_report_scalar(const char *key, QObject *value, QbrOptionFn fn, void *opaque)
{
    switch (qobject_type(value)) {
    case QTYPE_QSTRING:
        fn(opaque, key, qstring_get_str(qobject_to(QString, value)));
        return true;
    case QTYPE_QNUM: {
        g_autofree char *text = qnum_to_string(qobject_to(QNum, value));

        fn(opaque, key, text);
        return true;
    }
    case QTYPE_QBOOL:
        fn(opaque, key, qbool_get_bool(qobject_to(QBool, value)) ? "on" : "off");
        return true;
    default:
        return false;
    }
}

/* Takes an empty list out, which flattening has left where it was. */
static void qbr_drop_empty_list(QDict *options, const char *prefix)
{
    g_autofree char *name = g_strndup(prefix, strlen(prefix) - 1);
    QList *list = qobject_to(QList, qdict_get(options, name));

    if (list && qlist_empty(list)) {
        qdict_del(options, name);
    }
}

void qbr_host_qdict_take(QDict *options, const char *key, QbrOptionFn fn, void *opaque)
{
    bool is_prefix = g_str_has_suffix(key, ".");
    const QDictEntry *entry;

    if (is_prefix) {
        qbr_drop_empty_list(options, key);
    }
    entry = qdict_first(options);
    while (entry) {
        const QDictEntry *next = qdict_next(options, entry);
        const char *name = qdict_entry_key(entry);
        bool wanted = is_prefix ? g_str_has_prefix(name, key) : g_str_equal(name, key);

        if (wanted && qbr_report_scalar(name, qdict_entry_value(entry), fn, opaque)) {
            qdict_del(options, name);
        }
        entry = next;
    }
}

void qbr_host_qdict_put(QDict *options, const char *key, const char *value)
{
    qdict_put_str(options, key, value);
}

int64_t qbr_host_qdict_array_entries(QDict *options, const char *prefix)
{
    qdict_flatten(options);
    return MAX(qdict_array_entries(options, prefix), -1);
}

void qbr_host_create_options_visit(BlockdevCreateOptions *options, QbrOptionFn fn, void *opaque)
{
    QObject *object = NULL;
    Visitor *visitor = qobject_output_visitor_new(&object);
    const QDictEntry *entry;
    QDict *flat;

    if (visit_type_BlockdevCreateOptions(visitor, NULL, &options, NULL)) {
        visit_complete(visitor, &object);
    }
    visit_free(visitor);
    flat = qobject_to(QDict, object);
    if (flat) {
        qdict_flatten(flat);
        for (entry = qdict_first(flat); entry; entry = qdict_next(flat, entry)) {
            qbr_report_scalar(qdict_entry_key(entry), qdict_entry_value(entry), fn, opaque);
        }
    }
    qobject_unref(object);
}

char *qbr_host_opts_take(QemuOpts *opts, const char *key)
{
    return qemu_opt_get_del(opts, key);
}

uint64_t qbr_host_opts_take_size(QemuOpts *opts, const char *key, uint64_t fallback)
{
    return qemu_opt_get_size_del(opts, key, fallback);
}

void qbr_host_free(void *ptr)
{
    g_free(ptr);
}

/* --- Guest memory --------------------------------------------------------------------------------------- */

const struct iovec *qbr_host_qiov_elements(QEMUIOVector *qiov, size_t *count, size_t *bytes)
{
    *count = qiov->niov;
    *bytes = qiov->size;
    return qiov->iov;
}

void qbr_host_qiov_zero(QEMUIOVector *qiov, size_t offset, size_t bytes)
{
    qemu_iovec_memset(qiov, offset, 0, bytes);
}

/* --- Messages ------------------------------------------------------------------------------------------- */

void qbr_host_error_set(Error **errp, const char *message, const char *hint)
{
    ERRP_GUARD();

    error_setg(errp, "%s", message);
    if (hint) {
        error_append_hint(errp, "%s\n", hint);
    }
}

void qbr_host_error_propagate(Error **errp, Error *error)
{
    error_propagate(errp, error);
}

const char *qbr_host_error_message(Error *error)
{
    return error_get_pretty(error);
}

void qbr_host_error_free(Error *error)
{
    error_free(error);
}

void qbr_host_info_report(const char *message)
{
    info_report("%s", message);
}

void qbr_host_error_report(const char *message)
{
    error_report("%s", message);
}

void qbr_host_warn_report(const char *message)
{
    warn_report("%s", message);
}

void qbr_host_exit_with(const char *line)
{
    fprintf(stderr, "%s\n", line);
    exit(EXIT_FAILURE);
}

/* --- Registration --------------------------------------------------------------------------------------- */

bool qbr_host_accepts_archive(const char *driver)
{
    if (qbr_abi_version() == QBR_ABI_VERSION && qbr_host_version() == QBR_HOST_VERSION) {
        return true;
    }
    error_report(
        "block driver %s is not available: its adapter is for qemu-block-rs ABI %u and host services %u, "
        "but the archive has ABI %u and host services %u; build both from the same version",
        driver, QBR_ABI_VERSION, QBR_HOST_VERSION, qbr_abi_version(), qbr_host_version());
    return false;
}

#ifdef BUILD_DSO
/*
 * Whether one of a program's segments with these flags has the name of the function that QEMU looks for in
 * its modules.
 */
static bool qbr_has_stamp(const struct dl_phdr_info *program, ElfW(Word) flags)
{
    static const char stamp[] = DSO_STAMP_FUN_STR;
    int i;

    for (i = 0; i < program->dlpi_phnum; i++) {
        const ElfW(Phdr) *segment = &program->dlpi_phdr[i];

        if (segment->p_type == PT_LOAD && segment->p_flags == flags &&
            memmem((const void *)(program->dlpi_addr + segment->p_vaddr), segment->p_filesz, stamp,
                   sizeof(stamp))) {
            return true;
        }
    }
    return false;
}

static int qbr_is_of_our_build(struct dl_phdr_info *program, size_t size, void *opaque)
{
    /* Strings are in the first kind of segment, unless the linker has put code and constants together. */
    *(bool *) opaque = qbr_has_stamp(program, PF_R) || qbr_has_stamp(program, PF_R | PF_X);
    /* The program comes first, and its libraries don't matter. */
    return 1;
}

/* Of qbr-loader.c, if the program was started with it. */
bool qbr_loader_claim(void) __attribute__((weak));

static void (*qbr_preloaded_init)(void);

/*
 * Of two drivers with one name, QEMU finds the one that was registered last. This function is queued before
 * the init functions of the built-in drivers, and queues ours behind them.
 */
static void qbr_queue_preloaded_init(void)
{
    register_module_init(qbr_preloaded_init, MODULE_INIT_BLOCK);
}

void qbr_host_register(void (*init)(void))
{
    bool is_of_our_build = false;
    bool archive_fits = qbr_abi_version() == QBR_ABI_VERSION && qbr_host_version() == QBR_HOST_VERSION;

    dl_iterate_phdr(qbr_is_of_our_build, &is_of_our_build);
    if (!is_of_our_build) {
        return;
    }
    /* Without the claim the loader ends the program, which would otherwise go on with QEMU's own driver. */
    if (qbr_loader_claim && archive_fits && qbr_loader_claim()) {
        qbr_preloaded_init = init;
        register_module_init(qbr_queue_preloaded_init, MODULE_INIT_BLOCK);
    } else {
        register_dso_module_init(init, MODULE_INIT_BLOCK);
    }
}
#else
void qbr_host_register(void (*init)(void))
{
    register_module_init(init, MODULE_INIT_BLOCK);
}
#endif
