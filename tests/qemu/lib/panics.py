# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the panics of a process. One on a thread of the drivers leaves only its message on standard error."""

import contextlib
import os
import re
import subprocess
import threading

PANIC = re.compile(rb"thread .* panicked at .*\n.*\n")


def in_file(path):
    """The message of the first panic in a file, or None."""
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return _first(file.read())
    return None


def _first(output):
    found = b"panicked at" in output and PANIC.search(output)
    return " ".join(found[0].decode(errors="replace").split()) if found else None


class Watch:
    """Starts a process with `spawn`, and watches its standard error, wherever `popen` sends that."""

    def __init__(self, spawn, argv, popen):
        stream = "stdout" if popen.get("stderr") == subprocess.STDOUT else "stderr"
        target = popen.get(stream)
        self._path = self._thread = self._found = None
        if target not in (None, subprocess.PIPE, subprocess.DEVNULL):
            self._path = os.readlink(f"/proc/self/fd/{target.fileno()}")
            self.process = spawn(argv, **popen)
            return
        self.process = spawn(argv, **popen | {stream: subprocess.PIPE})
        pipe = getattr(self.process, stream)
        source = os.dup(pipe.fileno())
        if target == subprocess.PIPE:
            # The test reads from a second pipe, under the same descriptor.
            reader, sink = os.pipe()
            os.dup2(reader, pipe.fileno(), inheritable=False)
            os.close(reader)
        else:
            pipe.close()
            setattr(self.process, stream, None)
            sink = os.dup(2) if target is None else os.open(os.devnull, os.O_WRONLY)
        self._thread = threading.Thread(target=self._copy, args=(source, sink), daemon=True)
        self._thread.start()

    def _copy(self, source, sink):
        recent = b""
        while data := os.read(source, 1 << 16):
            recent = recent[-4096:] + data
            self._found = self._found or _first(recent)
            with contextlib.suppress(BrokenPipeError):
                while data:
                    data = data[os.write(sink, data) :]
        os.close(source)
        os.close(sink)

    def panic(self):
        """The message of the first panic so far, or None."""
        if self._path:
            return in_file(self._path)
        if self.process.poll() is not None:
            # A child of the process may still have the pipe open.
            self._thread.join(1)
        return self._found
