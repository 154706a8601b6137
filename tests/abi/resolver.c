/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Replaces the C library's resolver, so that no test asks a name server. A name that ends in ".invalid" has
 * no address, one that ends in ".v6" has only an address of IPv6, and any other has one of each family.
 */

#include <fnmatch.h>
#include <netdb.h>
#include <stdlib.h>

struct answer {
    struct addrinfo info;
    struct sockaddr_in6 address;
};

static struct addrinfo *answer_new(int family, struct addrinfo *next)
{
    struct answer *answer = calloc(1, sizeof(*answer));

    answer->address.sin6_family = family;
    answer->info = (struct addrinfo){ .ai_family = family,
                                      .ai_addrlen = sizeof(answer->address),
                                      .ai_addr = (struct sockaddr *)&answer->address,
                                      .ai_next = next };
    return &answer->info;
}

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found)
{
    (void)service;
    (void)hints;
    if (!fnmatch("*.invalid", name, 0)) {
        return EAI_NONAME;
    }
    *found = answer_new(AF_INET6, fnmatch("*.v6", name, 0) ? answer_new(AF_INET, NULL) : NULL);
    return 0;
}

void freeaddrinfo(struct addrinfo *info)
{
    while (info) {
        struct addrinfo *next = info->ai_next;

        free(info);
        info = next;
    }
}
