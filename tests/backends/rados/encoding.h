/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Ceph's encoding of arguments and replies. */
#ifndef QBR_FAKE_RADOS_ENCODING_H
#define QBR_FAKE_RADOS_ENCODING_H

#include <string.h>

#include "internal.h"

/* Begins a versioned structure; where its length goes. */
static inline size_t begin(struct bytes *bytes, uint8_t version)
{
    bytes_u8(bytes, version);
    bytes_u8(bytes, 1);
    bytes_u32(bytes, 0);
    return bytes->length;
}

static inline void end(struct bytes *bytes, size_t start)
{
    uint32_t length = bytes->length - start;

    memcpy(bytes->data + start - sizeof(length), &length, sizeof(length));
}

/* Arguments of a method. */
struct input {
    const unsigned char *at;
    size_t left;
    bool short_of;
};

static inline void take(struct input *input, void *place, size_t length)
{
    memset(place, 0, length);
    if (input->left < length) {
        input->short_of = true;
        return;
    }
    memcpy(place, input->at, length);
    input->at += length;
    input->left -= length;
}

static inline uint8_t take_u8(struct input *input)
{
    uint8_t value;

    take(input, &value, sizeof(value));
    return value;
}

static inline uint32_t take_u32(struct input *input)
{
    uint32_t value;

    take(input, &value, sizeof(value));
    return value;
}

static inline uint64_t take_u64(struct input *input)
{
    uint64_t value;

    take(input, &value, sizeof(value));
    return value;
}

static inline void take_text(struct input *input, char text[MAX_NAME])
{
    uint32_t length = take_u32(input);

    memset(text, 0, MAX_NAME);
    if (length >= MAX_NAME) {
        input->short_of = true;
    } else {
        take(input, text, length);
    }
}

/* A string of any bytes, which stay where they are. */
static inline struct input take_bytes(struct input *input)
{
    uint32_t length = take_u32(input);
    struct input bytes = { .at = input->at, .left = length <= input->left ? length : 0 };

    input->short_of |= length > input->left;
    input->at += bytes.left;
    input->left -= bytes.left;
    return bytes;
}

/* The members of a versioned structure. */
static inline struct input take_versioned(struct input *input)
{
    take_u8(input);
    take_u8(input);
    return take_bytes(input);
}

#endif
