/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The comparisons behind the CHECK macros. */

#include <string.h>

#include "test.h"

void test_check_int(const char *file, int line, const char *what, intmax_t actual, intmax_t expected)
{
    if (actual != expected) {
        test_fail(file, line, "%s is %jd and not %jd", what, actual, expected);
    }
}

void test_check_text(const char *file, int line, const char *what, const char *actual, const char *expected)
{
    if (!actual || strcmp(actual, expected)) {
        test_fail(file, line, "%s is \"%s\" and not \"%s\"", what, actual ? actual : "(NULL)", expected);
    }
}

void test_check_contains(const char *file, int line, const char *what, const char *actual, const char *part)
{
    if (!actual || !strstr(actual, part)) {
        test_fail(file, line, "%s is \"%s\", without \"%s\"", what, actual ? actual : "(NULL)", part);
    }
}
