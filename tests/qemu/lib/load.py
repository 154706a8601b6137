# SPDX-License-Identifier: GPL-2.0-or-later
"""A guest that keeps a disk busy, and does not check its data."""

import random
import threading

from .harness import check
from .nbd import READ, WRITE

BLOCK = 4096


class Load:
    """Random reads and writes of 4 KiB on an NBD client, `depth` at a time, with a flush now and then; use as
    a context. `reads`: their share."""

    def __init__(self, client, size, depth=8, pause=0.002, reads=0.5):
        self._client, self._size, self._depth, self._pause, self._reads = client, size, depth, pause, reads
        self._stop, self._thread, self._errors = (
            threading.Event(),
            threading.Thread(target=self._run, daemon=True),
            [],
        )

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, kind, *_):
        self._stop.set()
        if kind is None:
            self._thread.join()
            check(not self._errors, self._errors)

    def _run(self):
        chance, client = random.Random(1), self._client
        try:
            while not self._stop.wait(self._pause):
                for _ in range(self._depth):
                    offset = chance.randrange(self._size // BLOCK) * BLOCK
                    client.submit(
                        *(
                            (READ, offset, BLOCK)
                            if chance.random() < self._reads
                            else (WRITE, offset, BLOCK, bytes([1]) * BLOCK)
                        )
                    )
                while client.in_flight:
                    check(client.receive()[1] == 0, "a request has failed")
                if chance.random() < 0.2:
                    client.flush()
        except Exception as error:  # The test's thread reports it.
            self._errors.append(error)
