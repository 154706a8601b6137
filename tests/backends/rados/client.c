/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Clients, their settings, and handles of pools. */

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "internal.h"

static struct client *clients;
static struct handle *handles;
static uint64_t last_number = 4100;
static struct pool pools[] = { { .name = "rbd", .id = 2 }, { .name = "data", .id = 3 } };

/* Settings that every client has, with what they are unless somebody changes them. */
static struct {
    const char *key;
    char value[128];
} defaults[] = {
    { "mon_host", "" },
    { "auth_client_required", "cephx, none" },
    { "key", "" },
    { "keyfile", "" },
    { "keyring", "" },
    { "monmap", "" },
    { "client_mount_timeout", "300.000000" },
    { "mon_client_hunt_parallel", "3" },
    { "objecter_inflight_ops", "1024" },
    { "objecter_inflight_op_bytes", "104857600" },
    { "ms_inject_socket_failures", "0" },
    { "ms_tcp_prefetch_max_size", "4096" },
    { "osd_op_complaint_time", "30.000000" },
    { "rados_osd_op_timeout", "0" },
    /* Only libraries after Ceph 18 have it. */
    { "rados_replica_read_policy", "default" },
    { "rbd_blocklist_expire_seconds", "0" },
    { "rbd_cache", "true" },
    { "rbd_cache_max_dirty", "25165824" },
    { "rbd_cache_max_dirty_age", "1.000000" },
    { "rbd_cache_policy", "writearound" },
    { "rbd_cache_size", "33554432" },
    { "rbd_cache_writethrough_until_flush", "true" },
    { "rbd_config_pool_override_update_timestamp", "0" },
    { "rbd_clone_copy_on_read", "false" },
    { "rbd_compression_hint", "none" },
    { "rbd_default_map_options", "" },
    /*
     * Not Ceph's default: most tests tell a plain write from a compound one, which a hint would make of it.
     */
    { "rbd_enable_alloc_hint", "false" },
    /* Not Ceph's defaults either: these operations would come between those that tests count. */
    { "rbd_atime_update_interval", "0" },
    { "rbd_mtime_update_interval", "0" },
    { "rbd_readahead_max_bytes", "0" },
    { "rbd_qos_exclude_ops", "" },
    { "rbd_qos_iops_limit", "0" },
    { "rbd_quiesce_notification_attempts", "10" },
    { "rbd_read_from_replica_policy", "default" },
    { "rbd_readahead_trigger_requests", "10" },
    { "rbd_journal_commit_age", "5.000000" },
    { "rbd_journal_max_concurrent_object_sets", "0" },
    { "rbd_journal_max_payload_bytes", "16384" },
    { "rbd_journal_order", "24" },
    { "rbd_journal_pool", "" },
    { "rbd_journal_splay_width", "4" },
    { "rbd_parent_cache_enabled", "false" },
    { "immutable_object_cache_sock", "/var/run/ceph/immutable_object_cache_sock" },
    { "rbd_default_order", "22" },
    { "rbd_default_format", "2" },
    { "rbd_default_features", "layering,exclusive-lock,object-map,fast-diff,deep-flatten" },
    { "rbd_default_stripe_unit", "0" },
    { "rbd_default_stripe_count", "0" },
    { "rbd_default_data_pool", "" },
    { "rbd_validate_pool", "true" },
    { "rbd_discard_granularity_bytes", "65536" },
    { "rbd_skip_partial_discard", "true" },
    { "rbd_sparse_read_threshold_bytes", "65536" },
};

#define DEFAULTS (sizeof(defaults) / sizeof(defaults[0]))

/* What the configuration files say of them; may be nothing. */
static char configured[DEFAULTS][128];

/* The same for the monitors, which a client hears when it connects. */
static char central[DEFAULTS][128];

static int default_of(const char *key)
{
    unsigned i;

    for (i = 0; i < DEFAULTS; i++) {
        if (!strcmp(defaults[i].key, key)) {
            return i;
        }
    }
    return -1;
}

/* The same for a key that a test names. One that is missing above is a fault of the test. */
static int known_default_of(const char *key)
{
    int index = default_of(key);

    if (index < 0) {
        fprintf(stderr, "the fake librados has no setting %s\n", key);
        abort();
    }
    return index;
}

void ceph_setting(const char *key, const char *value)
{
    ceph_acquire();
    snprintf(defaults[known_default_of(key)].value, sizeof(defaults[0].value), "%s", value);
    ceph_release_lock();
}

void ceph_configure(const char *key, const char *value)
{
    ceph_acquire();
    snprintf(configured[known_default_of(key)], sizeof(configured[0]), "%s", value);
    ceph_release_lock();
}

void ceph_monitor_setting(const char *key, const char *value)
{
    ceph_acquire();
    snprintf(central[known_default_of(key)], sizeof(central[0]), "%s", value);
    ceph_release_lock();
}

/* Whether a setting may be changed while the client is connected. */
static bool is_runtime(const char *key)
{
    return !strcmp(key, "client_mount_timeout") || !strcmp(key, "mon_client_hunt_parallel") ||
           !strcmp(key, "rados_replica_read_policy") || !strcmp(key, "ms_inject_socket_failures") ||
           !strcmp(key, "rados_osd_op_timeout");
}

static int64_t milliseconds(void)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

bool client_is_away(const struct client *client)
{
    return client->is_cut_off || client->is_frozen || client->is_suspended;
}

int64_t client_absence(const struct client *client)
{
    return client_is_away(client) ? milliseconds() - client->away_since : 0;
}

/* Changes one of the client's reasons to be away. With the lock. */
static void set_away(struct client *client, bool *reason, bool holds)
{
    bool was_away = client_is_away(client);
    int64_t absence = client_absence(client);

    *reason = holds;
    if (!was_away) {
        client->away_since = milliseconds();
    } else if (!client_is_away(client)) {
        operation_send_unsent(client);
        watch_return(client, absence);
        async_look();
    }
}

static void told(struct client *client, const char *what, const char *a, const char *b)
{
    size_t used = strlen(client->log);

    if (client->connected && is_runtime(a)) {
        return;
    }
    if (client->connected || client->ended) {
        ceph_violate("a client was configured after it had connected");
    }
    snprintf(client->log + used, sizeof(client->log) - used, "%s %s%s%s\n", what, a, *b ? "=" : "", b);
}

static _Atomic unsigned configured_cluster;

void ceph_configure_cluster(unsigned number)
{
    configured_cluster = number;
}

int rados_cluster_fsid(rados_t cluster, char *buf, size_t len)
{
    return snprintf(buf, len, "%u", ((struct client *)cluster)->cluster);
}

int rados_create(rados_t *cluster, const char *const id)
{
    int ret = ceph_begin(CEPH_CREATE);
    struct client *client;

    if (ret) {
        return ret;
    }
    client = calloc(1, sizeof(*client));
    ceph_acquire();
    client->number = ++last_number;
    client->cluster = configured_cluster;
    client->next = clients;
    clients = client;
    told(client, "create", id ? id : "(default)", "");
    ceph_release_lock();
    *cluster = client;
    return 0;
}

int rados_conf_read_file(rados_t cluster, const char *path)
{
    int ret = ceph_begin(CEPH_CONF_READ);
    struct client *client = cluster;

    ceph_acquire();
    told(cluster, "conf", path ? path : "(default)", "");
    client->configured = !ret;
    ceph_release_lock();
    return ret;
}

static int set(struct client *client, const char *option, const char *value, bool is_default)
{
    int ret = ceph_begin(CEPH_CONF_SET);

    ceph_acquire();
    told(client, is_default ? "default" : "set", option, value);
    if (!ret && default_of(option) < 0) {
        ret = -ENOENT;
    }
    if (!ret && !strcmp(option, "ms_inject_socket_failures")) {
        if (client->is_suspended && !strcmp(value, "0")) {
            ceph_violate("a thread of the library may divide by the new ms_inject_socket_failures");
        }
        set_away(client, &client->is_suspended, !strcmp(value, "1"));
    }
    if (!ret && client->settings < 64) {
        snprintf(client->setting[client->settings].key, 64, "%s", option);
        snprintf(client->setting[client->settings].value, 512, "%s", value);
        client->setting[client->settings++].is_default = is_default;
    }
    ceph_release_lock();
    return ret;
}

int rados_conf_set(rados_t cluster, const char *option, const char *value)
{
    return set(cluster, option, value, false);
}

int rados_conf_parse_argv(rados_t cluster, int argc, const char **argv)
{
    char key[64], value[512];

    if (argc != 2 || sscanf(argv[1], "--default-%63[^=]=%511s", key, value) != 2) {
        abort();
    }
    return set(cluster, key, value, true);
}

/* What the client has set last, at one of the two levels; else @value. */
static const char *own_value(const struct client *client, const char *option, bool is_default,
                             const char *value)
{
    unsigned i;

    for (i = 0; i < client->settings; i++) {
        if (!strcmp(client->setting[i].key, option) && client->setting[i].is_default == is_default) {
            value = client->setting[i].value;
        }
    }
    return value;
}

static const char *ceph_value(const struct client *client, const char *option)
{
    int index = known_default_of(option);
    const char *value = own_value(client, option, true, defaults[index].value);

    value = client->connected && *central[index] ? central[index] : value;
    value = client->configured && *configured[index] ? configured[index] : value;
    return own_value(client, option, false, value);
}

int rados_conf_get(rados_t cluster, const char *option, char *buf, size_t len)
{
    const char *value;
    int ret = 0;

    if (default_of(option) < 0) {
        return -ENOENT;
    }
    ceph_acquire();
    value = ceph_value(cluster, option);
    if (strlen(value) >= len) {
        ret = -ENAMETOOLONG;
    } else {
        strcpy(buf, value);
    }
    ceph_release_lock();
    return ret;
}

int rados_connect(rados_t cluster)
{
    struct client *client = cluster;
    int ret;

    ceph_blocks("a callback connects");
    ret = ceph_begin(CEPH_CONNECT);
    ceph_acquire();
    if (client->connected || client->ended) {
        ceph_violate("a client was connected twice, or after its end");
    }
    client->connected = !ret;
    client->most_in_flight = atoi(ceph_value(client, "objecter_inflight_ops"));
    ceph_release_lock();
    return ret;
}

void rados_shutdown(rados_t cluster)
{
    struct client *client = cluster;

    ceph_blocks("a callback ends its client");
    ceph_begin(CEPH_SHUTDOWN);
    ceph_acquire();
    if (client->ended) {
        ceph_violate("a client was ended twice");
    }
    if (client->handles) {
        ceph_violate("a client was ended whose pools are in use");
    }
    if (client->in_flight) {
        ceph_violate("a client was ended with operations in flight");
    }
    if (watch_count(client)) {
        ceph_violate("a client was ended with watches");
    }
    client->ended = true;
    ceph_release_lock();
}

uint64_t rados_get_instance_id(rados_t cluster)
{
    struct client *client = cluster;

    ceph_acquire();
    if (!client->connected || client->ended) {
        ceph_violate("a client was asked for its number that is not connected");
    }
    ceph_release_lock();
    return client->number;
}

int rados_get_min_compatible_osd(rados_t cluster, int8_t *require_osd_release)
{
    (void)cluster;
    *require_osd_release = 18;
    return 0;
}

int rados_blocklist_add(rados_t cluster, char *client_address, uint32_t expire_seconds)
{
    const char *number = strchr(client_address, '/');
    struct client *client;
    int ret;

    (void)cluster;
    ceph_blocks("a callback shuts a client out");
    ret = ceph_begin(CEPH_BLOCKLIST);
    if (ret) {
        return ret;
    }
    if (!number) {
        return -EINVAL;
    }
    ceph_acquire();
    ceph_note("blocklist %s\nfor %u s\n", client_address, expire_seconds);
    for (client = clients; client; client = client->next) {
        client->blocked |= client->number == strtoull(number + 1, NULL, 10);
    }
    ceph_release_lock();
    return 0;
}

int rados_wait_for_latest_osdmap(rados_t cluster)
{
    (void)cluster;
    ceph_blocks("a callback waits for a map");
    return ceph_begin(CEPH_OSD_MAP);
}

/* --- Handles -------------------------------------------------------------------------------------------- */

struct pool *ceph_pool(int64_t id)
{
    unsigned i;

    for (i = 0; i < sizeof(pools) / sizeof(pools[0]); i++) {
        if (pools[i].id == id) {
            return &pools[i];
        }
    }
    return NULL;
}

int rados_pool_list(rados_t cluster, char *buf, size_t len)
{
    size_t needed = 0, size;
    unsigned i;

    (void)cluster;
    ceph_blocks("a callback lists the pools");
    memset(buf, 0, len);
    for (i = 0; i < sizeof(pools) / sizeof(pools[0]); i++) {
        size = strlen(pools[i].name) + 1;
        if (needed + size <= len) {
            memcpy(buf + needed, pools[i].name, size);
        }
        needed += size;
    }
    return needed + 1;
}

int rados_pool_reverse_lookup(rados_t cluster, int64_t id, char *buf, size_t maxlen)
{
    unsigned i;

    (void)cluster;
    ceph_blocks("a callback asks for the name of a pool");
    for (i = 0; i < sizeof(pools) / sizeof(pools[0]); i++) {
        if (pools[i].id == id) {
            return strlen(pools[i].name) < maxlen ? sprintf(buf, "%s", pools[i].name) : -ERANGE;
        }
    }
    return -ENOENT;
}

int rados_mon_command(rados_t cluster, const char **cmd, size_t cmdlen, const char *inbuf, size_t inbuflen,
                      char **outbuf, size_t *outbuflen, char **outs, size_t *outslen)
{
    int ret;

    (void)cluster, (void)inbuf, (void)inbuflen, (void)outs, (void)outslen;
    ceph_blocks("a callback asks a monitor");
    ret = ceph_begin(CEPH_MON_COMMAND);
    if (ret || cmdlen != 1) {
        return ret ? ret : -EINVAL;
    }
    if (strstr(cmd[0], "\"prefix\":\"osd map\"")) {
        *outbuf = strdup("{\"pgid\":\"2.1f\",\"acting\":[4,1,2],\"acting_primary\":4}");
    } else if (strstr(cmd[0], "\"prefix\":\"mon dump\"")) {
        *outbuf = strdup("{\"mons\":[{\"public_addrs\":"
                         "{\"addrvec\":[{\"type\":\"v2\",\"addr\":\"new:1\"}]}}]}");
    } else if (strstr(cmd[0], "\"prefix\":\"osd pool get\"")) {
        *outbuf = strdup("{\"min_size\":2}");
    } else {
        return -EINVAL;
    }
    *outbuflen = strlen(*outbuf);
    ceph_acquire();
    ceph_count_alive(1);
    ceph_release_lock();
    return 0;
}

static int open_pool(struct client *client, struct pool *pool, rados_ioctx_t *ioctx)
{
    int ret = ceph_begin(CEPH_POOL);
    struct handle *handle;

    if (!ret && !pool) {
        ret = -ENOENT;
    }
    if (ret) {
        return ret;
    }
    handle = calloc(1, sizeof(*handle));
    ceph_acquire();
    if (!client->connected || client->ended) {
        ceph_violate("a pool was opened by a client that is not connected");
    }
    *handle = (struct handle) { .next = handles, .client = client, .pool = pool, .snap = NO_SNAP };
    handles = handle;
    client->handles++;
    ceph_count_alive(1);
    ceph_release_lock();
    *ioctx = handle;
    return 0;
}

int rados_ioctx_create(rados_t cluster, const char *pool_name, rados_ioctx_t *ioctx)
{
    struct pool *found = NULL;
    unsigned i;

    for (i = 0; i < sizeof(pools) / sizeof(pools[0]); i++) {
        if (!strcmp(pools[i].name, pool_name)) {
            found = &pools[i];
        }
    }
    return open_pool(cluster, found, ioctx);
}

int rados_ioctx_create2(rados_t cluster, int64_t pool_id, rados_ioctx_t *ioctx)
{
    return open_pool(cluster, ceph_pool(pool_id), ioctx);
}

bool ceph_usable(struct handle *handle)
{
    if (handle->ended || handle->client->ended) {
        ceph_violate("a pool was used after its end");
        return false;
    }
    return true;
}

/* Begins to change a handle; what is submitted with it at the same time might see half of it. */
static bool change(struct handle *handle)
{
    if (handle->used) {
        ceph_violate("a pool handle was changed that was used before");
    }
    return ceph_usable(handle);
}

void rados_ioctx_destroy(rados_ioctx_t io)
{
    struct handle *handle = io;

    ceph_acquire();
    if (ceph_usable(handle)) {
        handle->ended = true;
        handle->client->handles--;
        ceph_count_alive(-1);
    }
    ceph_release_lock();
}

int64_t rados_ioctx_get_id(rados_ioctx_t io)
{
    struct handle *handle = io;

    ceph_acquire();
    ceph_usable(handle);
    ceph_release_lock();
    return handle->pool->id;
}

int rados_ioctx_get_pool_name(rados_ioctx_t io, char *buf, unsigned maxlen)
{
    struct handle *handle = io;

    ceph_acquire();
    ceph_usable(handle);
    ceph_release_lock();
    return strlen(handle->pool->name) < maxlen ? sprintf(buf, "%s", handle->pool->name) : -ERANGE;
}

void rados_ioctx_set_namespace(rados_ioctx_t io, const char *nspace)
{
    struct handle *handle = io;

    ceph_acquire();
    if (change(handle)) {
        snprintf(handle->namespace, sizeof(handle->namespace), "%s", nspace);
    }
    ceph_release_lock();
}

void rados_ioctx_snap_set_read(rados_ioctx_t io, rados_snap_t snap)
{
    struct handle *handle = io;

    ceph_acquire();
    if (change(handle)) {
        handle->snap = snap;
    }
    ceph_release_lock();
}

int rados_ioctx_selfmanaged_snap_set_write_ctx(rados_ioctx_t io, rados_snap_t seq, rados_snap_t *snaps,
                                               int num_snaps)
{
    struct handle *handle = io;
    uint64_t above = seq + 1;
    int i;

    if (num_snaps > MAX_SNAPS) {
        abort();
    }
    for (i = 0; i < num_snaps; i++) {
        if (snaps[i] >= above) {
            return -EINVAL;
        }
        above = snaps[i];
    }
    ceph_acquire();
    if (change(handle)) {
        handle->context = (struct context) { .seq = seq, .count = num_snaps };
        if (num_snaps) {
            memcpy(handle->context.ids, snaps, num_snaps * sizeof(*snaps));
        }
    }
    ceph_release_lock();
    return 0;
}

void rados_set_pool_full_try(rados_ioctx_t io)
{
    struct handle *handle = io;

    ceph_acquire();
    change(handle);
    handle->full_try = true;
    ceph_release_lock();
}

/* --- For tests ------------------------------------------------------------------------------------------ */

static unsigned live_clients(void)
{
    const struct client *client;
    unsigned count = 0;

    for (client = clients; client; client = client->next) {
        count += !client->ended;
    }
    return count;
}

unsigned ceph_clients(void)
{
    unsigned count;

    ceph_acquire();
    count = live_clients();
    ceph_release_lock();
    return count;
}

void ceph_forget(void)
{
    struct client *client;

    ceph_acquire();
    for (client = clients; client; client = client->next) {
        client->ended = true;
    }
    ceph_none_alive();
    ceph_release_lock();
}

void ceph_wait_for_no_client(void)
{
    ceph_acquire();
    while (live_clients()) {
        pthread_cond_wait(&ceph_changed, &ceph_lock);
    }
    ceph_release_lock();
}

uint64_t ceph_last_client(void)
{
    const struct client *client = clients;

    /* A node on a shared connection leaves a client that has never connected. */
    while (client && client->ended && !client->connected) {
        client = client->next;
    }
    return client ? client->number : 0;
}

const char *ceph_client_setting(const char *key)
{
    return ceph_value(clients, key);
}

const char *ceph_client_log(void)
{
    return clients ? clients->log : "";
}

void ceph_block(uint64_t number)
{
    struct client *client;

    ceph_acquire();
    for (client = clients; client; client = client->next) {
        client->blocked |= client->number == number;
    }
    ceph_release_lock();
}

void ceph_unblock(uint64_t number)
{
    struct client *client;

    ceph_acquire();
    for (client = clients; client; client = client->next) {
        client->blocked &= client->number != number;
    }
    ceph_release_lock();
}

/* Takes the lock. */
static struct client *lock_client(uint64_t number)
{
    struct client *client;

    ceph_acquire();
    for (client = clients; client->number != number; client = client->next) {
    }
    return client;
}

void ceph_cut_off(uint64_t number)
{
    struct client *client = lock_client(number);

    set_away(client, &client->is_cut_off, true);
    ceph_release_lock();
}

void ceph_freeze(uint64_t number)
{
    struct client *client = lock_client(number);

    set_away(client, &client->is_frozen, true);
    ceph_release_lock();
}

void ceph_return(uint64_t number)
{
    struct client *client = lock_client(number);

    set_away(client, &client->is_cut_off, false);
    set_away(client, &client->is_frozen, false);
    ceph_release_lock();
}

bool ceph_is_suspended(uint64_t number)
{
    bool is_suspended = lock_client(number)->is_suspended;

    ceph_release_lock();
    return is_suspended;
}
