// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

// Sparse reads and shared buffers, which only the C++ API of librados has. That API may change with a release
// of Ceph. So build.rs compiles this file twice: the second time QBR_IMPORTS lists the C++ symbols that it
// needs. They are weak, and each *_new() checks that all are there.

#include <rados/librados.hpp>

#include "cxx.h"

struct qbr_sparse_read {
    std::map<uint64_t, uint64_t> extents;
    ceph::bufferlist data;
    int result = 0;
};

struct qbr_payload {
    ceph::bufferlist data;
};

// The C++ handle of a completion. It is never destroyed, as its destructor would release the caller's
// completion.
union Completion {
    librados::AioCompletion wrapped;

    explicit Completion(rados_completion_t completion)
        : wrapped(static_cast<librados::AioCompletionImpl *>(completion))
    {
    }
    ~Completion() {}
};

// ObjectReadOperation::sparse_read of Ceph 16, and of Ceph 18, which has two more arguments.
#define SPARSE_READ                                      \
    "_ZN8librados7v14_2_019ObjectReadOperation11sparse_" \
    "readEmmPSt3mapImmSt4lessImESaISt4pairIKmmEEEPN4ceph6buffer7v15_2_04listEPi"
#define ARGUMENTS                                                                                            \
    librados::ObjectReadOperation *, uint64_t, uint64_t, std::map<uint64_t, uint64_t> *, ceph::bufferlist *, \
        int *
[[gnu::weak]] void sparse_read_16(ARGUMENTS) asm(SPARSE_READ);
[[gnu::weak]] void sparse_read_18(ARGUMENTS, uint64_t, uint32_t) asm(SPARSE_READ "mj");

#define X(symbol) [[gnu::weak]] void import##symbol() asm(#symbol);
QBR_IMPORTS
#undef X
#define X(symbol) && import##symbol

qbr_sparse_read *qbr_sparse_read_new()
{
    return (sparse_read_16 || sparse_read_18) QBR_IMPORTS ? new (std::nothrow) qbr_sparse_read : nullptr;
}

int qbr_sparse_read_submit(qbr_sparse_read *read, rados_ioctx_t io, rados_completion_t completion,
                           const char *object, uint64_t offset, size_t length, int flags)
try {
    librados::IoCtx pool;
    librados::ObjectReadOperation op;
    Completion handle(completion);

    librados::IoCtx::from_rados_ioctx_t(io, pool);
    if (sparse_read_18) {
        sparse_read_18(&op, offset, length, &read->extents, &read->data, &read->result, 0, 0);
    } else {
        sparse_read_16(&op, offset, length, &read->extents, &read->data, &read->result);
    }
    return pool.aio_operate(object, &handle.wrapped, &op, flags, nullptr);
} catch (...) {
    return -ENOMEM;
}

int64_t qbr_sparse_read_copy(qbr_sparse_read *read, uint64_t offset, char *to, size_t length,
                             size_t *received)
try {
    auto from = read->data.cbegin();
    uint64_t filled = 0;

    *received = read->data.length();
    for (auto [start, bytes] : read->extents) {
        if (!bytes) {
            continue;
        }
        if (start < offset + filled || start - offset > length || bytes > length - (start - offset)) {
            return -EIO;
        }
        memset(to + filled, 0, start - offset - filled);
        from.copy(bytes, to + (start - offset));
        filled = start - offset + bytes;
    }
    // The operation has succeeded. `result` is -EIO all the same behind the end of an erasure-coded object,
    // where the reply has no data.
    return static_cast<int64_t>(filled);
} catch (...) {
    return -EIO;
}

void qbr_sparse_read_free(qbr_sparse_read *read)
{
    delete read;
}

qbr_payload *qbr_payload_new(const char *from, size_t length)
{
    if (!(true QBR_IMPORTS)) {
        return nullptr;
    }
    try {
        auto payload = std::make_unique<qbr_payload>();

        payload->data.append(from, length);
        return payload.release();
    } catch (...) {
        return nullptr;
    }
}

int qbr_payload_submit(const qbr_payload *payload, rados_ioctx_t io, rados_completion_t completion,
                       const char *object, uint64_t offset, int has_hint, uint64_t hint_size,
                       uint32_t hint_flags)
try {
    librados::IoCtx pool;
    librados::ObjectWriteOperation op;
    Completion handle(completion);

    librados::IoCtx::from_rados_ioctx_t(io, pool);
    if (has_hint) {
        op.set_alloc_hint2(hint_size, hint_size, hint_flags);
    }
    op.write(offset, payload->data);
    return pool.aio_operate(object, &handle.wrapped, &op, 0);
} catch (...) {
    return -ENOMEM;
}

void qbr_payload_copy(const qbr_payload *payload, size_t from, char *to, size_t length)
{
    payload->data.cbegin(from).copy(length, to);
}

void qbr_payload_free(qbr_payload *payload)
{
    delete payload;
}
