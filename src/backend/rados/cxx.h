/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Wrappers for features that only the C++ API of librados has. The functions are weak, so that a test's
 * librados can replace them.
 */
#ifndef QBR_RADOS_CXX_H
#define QBR_RADOS_CXX_H

#include <rados/librados.h>

#ifdef __cplusplus
#define QBR_CXX_API extern "C" __attribute__((weak, visibility("hidden")))
#else
#define QBR_CXX_API
#endif

/* The result of a sparse read, which omits the holes of an object. */
struct qbr_sparse_read;

/* NULL if this librados has no sparse reads, or memory is short. */
QBR_CXX_API struct qbr_sparse_read *qbr_sparse_read_new(void);
/* As rados_aio_read_op_operate(). @read must stay valid until the completion callback has run. */
QBR_CXX_API int qbr_sparse_read_submit(struct qbr_sparse_read *read, rados_ioctx_t io,
                                       rados_completion_t completion, const char *object, uint64_t offset,
                                       size_t length, int flags);
/*
 * After a success: copies the data to @to, with zeroes for holes. Returns the bytes up to the end of the last
 * extent, or -errno. @received gets the bytes of all extents.
 */
QBR_CXX_API int64_t qbr_sparse_read_copy(struct qbr_sparse_read *read, uint64_t offset, char *to,
                                         size_t length, size_t *received);
QBR_CXX_API void qbr_sparse_read_free(struct qbr_sparse_read *read);

/* A buffer that librados sends without copying, and that outlives the write. */
struct qbr_payload;

/* A copy of the bytes. NULL if this librados can't send it, or memory is short. */
QBR_CXX_API struct qbr_payload *qbr_payload_new(const char *from, size_t length);
/* Submits a write of the bytes at @offset; before it an allocation hint, if @has_hint. 0 or -errno. */
QBR_CXX_API int qbr_payload_submit(const struct qbr_payload *payload, rados_ioctx_t io,
                                   rados_completion_t completion, const char *object, uint64_t offset,
                                   int has_hint, uint64_t hint_size, uint32_t hint_flags);
/* Copies @length bytes at offset @from of the payload. The range must be within the payload. */
QBR_CXX_API void qbr_payload_copy(const struct qbr_payload *payload, size_t from, char *to, size_t length);
QBR_CXX_API void qbr_payload_free(struct qbr_payload *payload);

#endif
