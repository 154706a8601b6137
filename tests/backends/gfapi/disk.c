/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * What of an image is on the disks of the bricks: less than its clients have been told while they hold writes
 * back.
 */

#include <stdlib.h>
#include <string.h>

#include "internal.h"

#define SECTOR 512
/* As many clients can owe a sector at the same time. */
#define CLIENTS 64

struct fake_disk {
    off_t size;
    unsigned char *bytes;
    /* For each sector, which clients hold back a write to it: a bit for each. */
    uint64_t *owed;
    /* How often each client has told of lost writes. */
    unsigned lost[CLIENTS];
};

struct fake_disk *fake_disk_new(off_t size)
{
    struct fake_disk *disk = calloc(1, sizeof(*disk));

    disk->size = size;
    disk->bytes = calloc(1, size);
    disk->owed = calloc(size / SECTOR, sizeof(*disk->owed));
    return disk;
}

void fake_disk_owe(struct fake_disk *disk, const struct glfs *fs, off_t offset, off_t bytes)
{
    off_t sector;

    for (sector = offset / SECTOR; disk && sector * SECTOR < offset + bytes; sector++) {
        disk->owed[sector] |= 1ull << fs->number % CLIENTS;
    }
}

void fake_disk_put(struct fake_disk *disk, const unsigned char *image, off_t offset, off_t bytes)
{
    off_t sector;

    if (disk) {
        memcpy(disk->bytes + offset, image + offset, bytes);
        for (sector = offset / SECTOR; sector * SECTOR < offset + bytes; sector++) {
            disk->owed[sector] = 0;
        }
    }
}

void fake_disk_settle(struct fake_disk *disk, const struct glfs *fs, const unsigned char *image, bool is_lost)
{
    uint64_t client = 1ull << fs->number % CLIENTS;
    off_t sector;

    if (!disk) {
        return;
    }
    disk->lost[fs->number % CLIENTS] += is_lost;
    for (sector = 0; sector < disk->size / SECTOR; sector++) {
        if (disk->owed[sector] & client) {
            disk->owed[sector] &= ~client;
            if (!is_lost) {
                memcpy(disk->bytes + sector * SECTOR, image + sector * SECTOR, SECTOR);
            }
        }
    }
}

void fake_disk_read(const struct fake_disk *disk, void *bytes, off_t size)
{
    memcpy(bytes, disk->bytes, size);
}

unsigned fake_disk_losses(const struct fake_disk *disk, unsigned client)
{
    return disk->lost[client % CLIENTS];
}
