/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* A read that leaves out the holes of an object. The functions are weak, so that a test's librados can replace them. */
#ifndef QBR_SPARSE_READ_H
#define QBR_SPARSE_READ_H

#include <rados/librados.h>

#ifdef __cplusplus
#define QBR_SPARSE_API extern "C" __attribute__((weak, visibility("hidden")))
#else
#define QBR_SPARSE_API
#endif

/* What one read has received. */
struct qbr_sparse_read;

/* NULL if this librados has no sparse reads, or memory is short. */
QBR_SPARSE_API struct qbr_sparse_read *qbr_sparse_read_new(void);
/* As rados_aio_read_op_operate(). @read has to stay until the completion has called back. */
QBR_SPARSE_API int qbr_sparse_read_submit(struct qbr_sparse_read *read, rados_ioctx_t io, rados_completion_t completion,
                                          const char *object, uint64_t offset, size_t length, int flags);
/*
 * After a success: copies the data to @to, with zeroes for holes. Returns the bytes up to the end of the last extent, or -errno.
 * @received gets the bytes of all extents.
 */
QBR_SPARSE_API int64_t qbr_sparse_read_copy(struct qbr_sparse_read *read, uint64_t offset, char *to, size_t length, size_t *received);
QBR_SPARSE_API void qbr_sparse_read_free(struct qbr_sparse_read *read);

#endif
