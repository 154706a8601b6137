# SPDX-License-Identifier: GPL-2.0-or-later
"""A TCP proxy on loopback that can drop the packets of its clients, as a broken link does."""

import contextlib
import ctypes
import socket
import struct
import threading

SO_ATTACH_FILTER, SO_DETACH_FILTER = 26, 27
# A socket filter of one instruction: accept 0 bytes.
DROP = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))


def _forward(source, target):
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


class Proxy:
    """Leads from its `port` at the local address `host` to `target`, a port of loopback; use as a context."""

    def __init__(self, target, host="127.0.0.1"):
        self._target = target
        self._listener = socket.create_server(
            (host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET
        )
        self.port = self._listener.getsockname()[1]
        self._clients, self._upstreams = [], []
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self):
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                upstream = socket.create_connection(("127.0.0.1", self._target))
                self._clients.append(client)
                self._upstreams.append(upstream)
                for pair in ((client, upstream), (upstream, client)):
                    threading.Thread(target=_forward, args=pair, daemon=True).start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for own in (self._listener, *self._clients, *self._upstreams):
            with contextlib.suppress(OSError):
                own.shutdown(socket.SHUT_RDWR)
            own.close()


class LossyLink(Proxy):
    """Leads to a Server."""

    def __init__(self, server):
        self._node, self._cut = server.node(), {}
        super().__init__(int(self._node["server"]["port"]))

    def node(self):
        return {
            **self._node,
            "server": {**self._node["server"], "port": str(self.port)},
        }

    def cut(self):
        """Drops all packets of the latest connection."""
        client = self._clients[-1]
        self._cut[client] = client.getpeername()[1]
        client.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(DROP)))

    def refuse(self):
        """Takes no new connection."""
        self._listener.shutdown(socket.SHUT_RDWR)

    def mend(self):
        for client in self._cut:
            client.setsockopt(socket.SOL_SOCKET, SO_DETACH_FILTER, 0)

    def narrow(self):
        """The latest connection buffers little, so that a server that stops reading closes its window."""
        self._clients[-1].setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 18)
        self._upstreams[-1].setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)

    def send_queues(self):
        """The length of the queue of each connection that was cut, until the client's kernel has ended it."""
        ends = [(f":{port:04X}", f":{self.port:04X}") for port in self._cut.values()]
        with open("/proc/net/tcp", encoding="ascii") as table:
            rows = [line.split() for line in table][1:]
        return [int(row[4].partition(":")[0], 16) for row in rows if (row[1][-5:], row[2][-5:]) in ends]

    def unsent_bytes(self):
        """What the kernel still tries to send on the connections that were cut."""
        return sum(self.send_queues())
