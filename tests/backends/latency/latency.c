/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Gives a client's TCP connections on loopback a fixed round trip time, as a real cluster has:
 *
 *     LD_PRELOAD=latency.so LATENCY_US=1000 [LATENCY_PORT=6800] [LINK_BYTES_PER_SECOND=12000000] COMMAND
 *
 * Each connection goes through a relay in the same process, which holds the server's bytes back. The relay's
 * threads count as the client's processor time. With LATENCY_PORT, only the connections to that port do. With
 * LINK_BYTES_PER_SECOND, the connections take turns on one link of that speed.
 *
 * With LATENCY_ROUNDS=FILE the first long of that file counts the round trips that follow one another. The
 * count is a logical clock, so a slow host adds nothing to a chain of single requests: what the client sends
 * belongs to the round after the last one that it has received, and an answer belongs to the last round that
 * was sent on its connection. Concurrent requests count once if the client sends them, and the server answers
 * them, within one round trip. A second long in the file counts the bytes in both directions. Several
 * processes may share the file.
 */

#define _GNU_SOURCE
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { SLOTS = 512, CHUNK = 1 << 18, TURN = 1 << 15 };

/* Bytes of the server, and when the client gets them. No bytes: the server has closed the connection. */
struct chunk {
    struct timespec due;
    long round;
    ssize_t length;
    char *bytes;
};

struct relay {
    int listener, client, server;
    atomic_long sent_round;
    sem_t full, empty;
    struct chunk ring[SLOTS];
};

static atomic_long own_counts[2], *rounds = own_counts;

__attribute__((constructor)) static void map_rounds(void)
{
    const char *path = getenv("LATENCY_ROUNDS");
    int fd;

    if (path) {
        fd = open(path, O_RDWR);
        rounds = mmap(NULL, sizeof(own_counts), PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
        if (rounds == MAP_FAILED) {
            abort();
        }
        close(fd);
    }
}

static void reach_round(long round)
{
    long last = *rounds;

    while (last < round && !atomic_compare_exchange_weak(rounds, &last, round)) {
    }
}

/* Waits until the link has carried the first of `length` bytes. Returns how many those are. */
static ssize_t take_turn(ssize_t length)
{
    static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
    static long long free_ns;
    const char *speed = getenv("LINK_BYTES_PER_SECOND");
    struct timespec time;
    long long now_ns;

    if (!speed) {
        return length;
    }
    length = length < TURN ? length : TURN;
    clock_gettime(CLOCK_MONOTONIC, &time);
    now_ns = time.tv_sec * 1000000000LL + time.tv_nsec;
    pthread_mutex_lock(&lock);
    free_ns = (free_ns > now_ns ? free_ns : now_ns) + length * 1000000000LL / atol(speed);
    time = (struct timespec) { free_ns / 1000000000, free_ns % 1000000000 };
    pthread_mutex_unlock(&lock);
    clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &time, NULL);
    return length;
}

static void send_all(int fd, const char *bytes, ssize_t length)
{
    ssize_t sent;

    rounds[1] += length;
    while (length > 0 && (sent = send(fd, bytes, take_turn(length), MSG_NOSIGNAL)) > 0) {
        bytes += sent;
        length -= sent;
    }
}

static void spawn(void *(*entry)(void *), struct relay *relay)
{
    pthread_t thread;

    pthread_create(&thread, NULL, entry, relay);
    pthread_detach(thread);
}

/* From the server into the ring. */
static void *receive(void *opaque)
{
    struct relay *relay = opaque;
    long delay_ns = atol(getenv("LATENCY_US")) * 1000;

    for (int i = 0;; i = (i + 1) % SLOTS) {
        struct chunk *chunk = &relay->ring[i];
        ssize_t length;

        sem_wait(&relay->empty);
        if (!chunk->bytes) {
            chunk->bytes = malloc(CHUNK);
        }
        length = chunk->length = read(relay->server, chunk->bytes, CHUNK);
        chunk->round = relay->sent_round;
        clock_gettime(CLOCK_MONOTONIC, &chunk->due);
        chunk->due.tv_nsec += delay_ns;
        chunk->due.tv_sec += chunk->due.tv_nsec / 1000000000;
        chunk->due.tv_nsec %= 1000000000;
        sem_post(&relay->full);
        if (length <= 0) {
            return NULL;
        }
    }
}

/* From the ring to the client. */
static void *deliver(void *opaque)
{
    struct relay *relay = opaque;

    prctl(PR_SET_TIMERSLACK, 1000);
    for (int i = 0;; i = (i + 1) % SLOTS) {
        struct chunk *chunk = &relay->ring[i];

        sem_wait(&relay->full);
        if (chunk->length <= 0) {
            shutdown(relay->client, SHUT_RDWR);
            return NULL;
        }
        clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &chunk->due, NULL);
        reach_round(chunk->round);
        send_all(relay->client, chunk->bytes, chunk->length);
        sem_post(&relay->empty);
    }
}

/* From the client to the server, at once. */
static void *forward(void *opaque)
{
    struct relay *relay = opaque;
    char *bytes = malloc(CHUNK);
    ssize_t length;
    int on = 1;

    relay->client = accept(relay->listener, NULL, NULL);
    close(relay->listener);
    setsockopt(relay->client, IPPROTO_TCP, TCP_NODELAY, &on, sizeof(on));
    setsockopt(relay->server, IPPROTO_TCP, TCP_NODELAY, &on, sizeof(on));
    spawn(receive, relay);
    spawn(deliver, relay);
    while ((length = read(relay->client, bytes, CHUNK)) > 0) {
        relay->sent_round = *rounds + 1;
        send_all(relay->server, bytes, length);
    }
    shutdown(relay->server, SHUT_RDWR);
    free(bytes);
    return NULL;
}

int connect(int fd, const struct sockaddr *to, socklen_t to_length)
{
    struct sockaddr_in here = { .sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK) };
    socklen_t length = sizeof(here);
    struct relay *relay;
    const struct sockaddr_in *there = (const struct sockaddr_in *)to;
    const char *port = getenv("LATENCY_PORT");
    int server;

    if (to->sa_family != AF_INET || there->sin_addr.s_addr != here.sin_addr.s_addr || !getenv("LATENCY_US") ||
        (port && atoi(port) != ntohs(there->sin_port))) {
        return syscall(SYS_connect, fd, to, to_length);
    }
    server = socket(AF_INET, SOCK_STREAM, 0);
    if (syscall(SYS_connect, server, to, to_length)) {
        close(server);
        return -1;
    }
    relay = calloc(1, sizeof(*relay));
    relay->server = server;
    sem_init(&relay->full, 0, 0);
    sem_init(&relay->empty, 0, SLOTS);
    relay->listener = socket(AF_INET, SOCK_STREAM, 0);
    bind(relay->listener, (void *)&here, length);
    listen(relay->listener, 1);
    getsockname(relay->listener, (void *)&here, &length);
    spawn(forward, relay);
    return syscall(SYS_connect, fd, &here, length);
}
