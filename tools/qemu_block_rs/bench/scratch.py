# SPDX-License-Identifier: GPL-2.0-or-later
"""The scratch image. Ceph's own libraries create and remove it, so it has the pool's default features."""

import contextlib
import errno
import importlib
import os
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

from ..check.ceph import QUIET, TIMEOUTS, reason
from ..privileges import Failure
from .workloads import BOOT_SIZE

# Seconds for a request to the cluster, and for the watch of a killed client to expire.
TIMEOUT, WATCH_SECONDS = 30, 90


class Scratch(NamedTuple):
    """The image, and the Ceph client that uses it. `conf`: the path of its configuration."""

    pool: str
    namespace: str
    name: str
    user: str
    conf: str

    @contextlib.contextmanager
    def _connected(self) -> Iterator[tuple[Any, Any]]:
        """Yields librbd and the pool. Raises Failure. No connection outlasts a call, as its threads must not
        meet a fork."""
        rados, rbd = map(importlib.import_module, ("rados", "rbd"))
        settings = {**QUIET, **dict.fromkeys((*TIMEOUTS, "client_mount_timeout"), str(TIMEOUT))}
        place = f"can't connect to the cluster as client.{self.user}"
        try:
            with rados.Rados(rados_id=self.user, conffile=self.conf, conf=settings) as cluster:
                place = f"pool {self.pool}/{self.namespace}".removesuffix("/")
                with cluster.open_ioctx(self.pool) as pool:
                    pool.set_namespace(self.namespace)
                    yield rbd.RBD(), pool
        except (rados.Error, rbd.Error) as error:
            raise Failure(f"{place}: {reason(error)}") from None

    def exists(self) -> bool:
        with self._connected() as (librbd, pool):
            return self.name in librbd.list(pool)

    def create(self) -> None:
        with self._connected() as (librbd, pool):
            librbd.create(pool, self.name, BOOT_SIZE)

    def remove(self) -> None:
        """Does nothing if the image is missing."""
        end = time.monotonic() + WATCH_SECONDS
        while self.exists():
            try:
                with self._connected() as (librbd, pool):
                    librbd.remove(pool, self.name)
            except Failure as failure:
                if not str(failure).endswith(os.strerror(errno.EBUSY)) or time.monotonic() > end:
                    raise
                time.sleep(1)
