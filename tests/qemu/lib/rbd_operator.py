# SPDX-License-Identifier: GPL-2.0-or-later
"""What tests of maintenance share: a busy guest that checks its data, a client on librbd, and the rbd tool as
a process."""

import contextlib
import json
import os
import random
import re
import sys
import threading
import time
import zlib

from .cell import TOP, Result, Tree
from .forkserver import is_readable, pipe
from .harness import Failure, check, wait_for
from .nbd import NbdError
from .rbd import POOL, plain

OBJECT, BLOCK = 64 << 10, 4096
# Seconds. librbd waits for good when a cluster takes no writes.
LIBRBD_TIMEOUT = 300
PASSPHRASE = "correct horse"
# Options of Served for an image that lib/librbd_client.py has encrypted.
WITH_KEY = {
    "daemon_args": ("--object", f"secret,id=k,data={PASSPHRASE}"),
    "encrypt": {"format": "luks", "key-secret": "k"},
}


@contextlib.contextmanager
def librbd(t, ceph=None, pool=POOL):
    """A function that has lib/librbd_client.py do something. Its attribute `kill` kills that client."""
    ceph, script = ceph or plain(t), os.path.join(TOP, "tests", "qemu", "lib", "librbd_client.py")
    (stdin, requests), (replies, stdout) = pipe(), pipe()
    with stdin, stdout:
        client = ceph.start_tool(t.work, ["python3", script, pool], (stdin, stdout, sys.stderr))

    def call(*words):
        requests.write(json.dumps(words).encode() + b"\n")
        requests.flush()
        if not is_readable(replies, LIBRBD_TIMEOUT):
            client.kill()
            raise TimeoutError(f"librbd does not answer to {words[0]}")
        return json.loads(replies.readline())

    call.kill = client.kill
    try:
        with requests, replies:
            yield call
    finally:
        client.wait()


def far_away(t, seconds):
    """The cell, with that round trip to the cluster."""
    return t.cell.behind(
        "env", f"LD_PRELOAD={Tree.get(t.stock.suite).library('latency')}", f"LATENCY_US={int(seconds * 1e6)}"
    )


class Tool:
    """One run of the rbd tool, which begins at once."""

    def __init__(self, t, *words, ceph=None):
        ceph = ceph or plain(t)
        self._words, self._begin, self._said = ["rbd", *words], time.monotonic(), b""
        self._stderr, stderr = pipe()
        with open(os.devnull, "r+b") as null, stderr:
            self.process = ceph.start_tool(t.work, self._words, (null, null, stderr))

    def wait_progress(self):
        """Wait until the tool shows a percentage between 0 and 100."""
        while not percentages(self._said.decode(errors="replace")):
            said = self._stderr.read1()
            check(said, f"{' '.join(self._words)} has ended without progress: {self._said}")
            self._said += said
        return self

    def wait(self, timeout=120):
        """Its Result; the status is -9 after the timeout."""
        end = time.monotonic() + timeout
        while not self._stderr.closed:
            if time.monotonic() > end or not is_readable(self._stderr, end - time.monotonic()):
                self.process.kill()
            said = self._stderr.read1()
            self._said += said
            if not said:
                self._stderr.close()
        said = self._said.decode(errors="replace").replace("\r", " ")
        return Result(self._words, self.process.wait(), "", said, time.monotonic() - self._begin)

    def succeed(self):
        done = self.wait()
        check(done.status == 0, done)
        return done


def percentages(text):
    """The percentages between 0 and 100 that the tool has shown, in order."""
    return [int(number) for number in re.findall(r"(\d+)% complete", text) if 0 < int(number) < 100]


class Guest:
    """Writes, zeroes, reads or flushes every 20 ms, in the blocks from `start` on that hold `content`; use as
    a context.

    It has written and flushed once when the context begins, so it owns the lock and its writes are cached.
    """

    PACE = 0.02

    def __init__(self, client, start, content, seed=1):
        self._client, self._start, self._random = client, start, random.Random(seed)
        # Of each block its bytes; and the checksums that it has had, each with the number of the request that
        # wrote it.
        self._blocks = [content[at : at + BLOCK] for at in range(0, len(content), BLOCK)]
        self._versions = [[(0, zlib.crc32(block))] for block in self._blocks]
        self._stop, self._thread = threading.Event(), threading.Thread(target=self._run, daemon=True)
        self._trouble = None
        # Requests that have completed; the time of the slowest one, in seconds; NBD's numbers of the errors.
        self.requests, self.longest, self.errors = 0, 0.0, set()
        # Its writes store the bytes that are there already.
        self.changes_nothing = False
        self.only_reads = False

    def __enter__(self):
        self._request("write")
        self._request("flush")
        self._thread.start()
        return self

    def __exit__(self, kind, *_):
        self._stop.set()
        if kind is None:
            self._thread.join()
        # Wrong data counts, whatever else has gone wrong.
        if kind is None or isinstance(self._trouble, Failure):
            self._raise_trouble()

    def _run(self):
        try:
            while not self._stop.wait(self.PACE):
                self._request(
                    "read"
                    if self.only_reads
                    else ("write", "read", "zero", "write", "flush")[self.requests % 5]
                )
        except (Failure, OSError) as error:
            self._trouble = error

    def _raise_trouble(self):
        if self._trouble:
            raise self._trouble

    def _request(self, kind):
        number = self._random.randrange(len(self._blocks))
        offset, begin = self._start + number * BLOCK, time.monotonic()
        try:
            if kind == "flush":
                self._client.flush()
            elif kind == "read":
                data = self._client.read(offset, BLOCK)
                check(data == self._blocks[number], f"the guest reads wrong data at {offset}")
            else:
                data = (
                    self._blocks[number]
                    if self.changes_nothing
                    else bytes(BLOCK)
                    if kind == "zero"
                    else self._random.randbytes(BLOCK)
                )
                if any(data):
                    self._client.write(offset, data)
                else:
                    self._client.zero(offset, BLOCK)
                self._blocks[number] = data
                self._versions[number].append((self.requests + 1, zlib.crc32(data)))
        except NbdError as error:
            self.errors.add(error.code)
        self.longest = max(self.longest, time.monotonic() - begin)
        self.requests += 1

    def go_on(self):
        """Wait until a request of each kind has begun and completed."""
        goal = self.requests + 6
        wait_for(lambda: self.requests >= goal or self._trouble, 60, "further requests of the guest")
        self._raise_trouble()

    def content(self):
        return b"".join(self._blocks)

    def check_snapshot(self, checksums, first, last):
        """The blocks with these checksums must be what the guest had at one moment, between its requests
        `first` and `last`."""

        def at(moment):
            return [
                next(checksum for since, checksum in reversed(versions) if since <= moment)
                for versions in self._versions
            ]

        check(
            any(at(moment) == checksums for moment in range(first, last + 2)),
            "the guest's disk was never as the snapshot is",
        )
