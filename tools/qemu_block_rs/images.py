# SPDX-License-Identifier: GPL-2.0-or-later
"""Images as the user of `qemu-block-rs quorum` names them, and QEMU's programs, which do all I/O on
images."""

import contextlib
import copy
import json
import os
import re
import socket
import stat
import subprocess
import sys
import tempfile
import time
import urllib.parse
from collections.abc import Iterable, Iterator, Sequence
from typing import IO, Any

from . import ceph_keys
from .privileges import Failure, end_with_parent

FORMATS = ("raw", "qcow2", "qed", "vdi", "vhdx", "vmdk", "vpc")
# After this many seconds a short command says what it may be waiting for.
PATIENCE = 15
# A key in the name of an rbd image, the data of a secret object, and a password in a URL.
SECRET = re.compile(
    r""":key=((?:\\.|[^:"])+)|^secret,(?:.*,)?data=((?:,,|[^,])+)|"data"\s*:\s*"([^"]+)|://[^/@]*?[:%]([^/"""
    r"""@]+)@"""
)

# Options of QEMU, or an answer, as in JSON.
Options = dict[str, Any]


class CommandError(Failure):
    """QEMU has answered a command with an error, and still runs."""


def without_secrets(text: str) -> str:
    """The text without the keys and passwords that the command line has."""
    words = (word.removeprefix("--object=") for word in sys.argv[1:])
    for secret in sorted(
        {part for word in words for match in SECRET.findall(word) for part in match if part},
        key=len,
        reverse=True,
    ):
        text = text.replace(secret, "***").replace(secret.replace("\\", ""), "***")
    return text


def say(text: str, file: IO[str] | None = None) -> None:
    """Prints a line, or several."""
    print(without_secrets(text), file=file or sys.stdout, flush=True)


def flattened(value: object, key: str = "") -> Iterator[tuple[str, str]]:
    """Yields the dotted keys of nested options, each with its value as text."""
    if isinstance(value, (dict, list)):
        for name, part in value.items() if isinstance(value, dict) else enumerate(value):
            yield from flattened(part, f"{key}.{name}" if key else str(name))
    elif isinstance(value, bool):
        yield key, "on" if value else "off"
    else:
        yield key, "" if value is None else str(value)


def image_options(options: Options) -> str:
    """Nested options as the text for --image-opts."""
    return ",".join(f"{key}={value.replace(',', ',,')}" for key, value in flattened(options))


def file_identity(path: str) -> object:
    """Equal for two names of one file or device."""
    if not os.path.exists(path):
        return os.path.realpath(path)
    found = os.stat(path)
    return found.st_rdev if stat.S_ISBLK(found.st_mode) else (found.st_dev, found.st_ino)


def options_of(name: str) -> dict[str, str]:
    """The options that QEMU makes of the name of a remote image, as far as they say where the image is."""
    if name.startswith("rbd:"):
        parts = re.split("[:@]", name)[1].split("/")
        return {"driver": "rbd", "pool": parts[0], "image": parts[-1]}
    if old := re.fullmatch(r"nbd:(?!//)(?:unix:(.*?)|(.*?):(\d+))(?::exportname=(.*))?", name):
        return {
            "driver": "nbd",
            "server.path": old[1] or "",
            "server.host": old[2] or "",
            "server.port": old[3] or "",
            "export": old[4] or "",
        }
    url = urllib.parse.urlsplit(name)
    path = urllib.parse.unquote(url.path).removeprefix("/")
    volume, _, file = path.partition("/")
    return {
        "driver": url.scheme.partition("+")[0],
        "server.host": url.hostname or "",
        "server.port": str(url.port or ""),
        "export": path,
        "server.path": dict(urllib.parse.parse_qsl(url.query)).get("socket", ""),
        "volume": volume,
        "path": file,
    }


def places_of(node: dict[str, str]) -> set[object]:
    """Where the image of a remote node may be. Any server of Ceph or Gluster leads to the whole cluster, so
    these servers don't count."""
    if node["driver"] == "rbd":
        return {("rbd", node.get("pool"), node.get("image"))}
    if node["driver"] == "gluster":
        return {("gluster", node.get("volume"), os.path.normpath(node.get("path", "")).lstrip("/"))}
    if node["driver"] != "nbd":
        return set()
    if node.get("server.path"):
        return {(file_identity(node["server.path"]), node.get("export", ""))}
    with contextlib.suppress(OSError):
        addresses = socket.getaddrinfo(
            node.get("server.host"), node.get("server.port") or 10809, type=socket.SOCK_STREAM
        )
        return {(address[4][:2], node.get("export", "")) for address in addresses}
    return set()


class Image:
    """`[FORMAT:]NAME` or `json:{OPTIONS}`. The format is never probed: a guest could forge it."""

    def __init__(self, name: str) -> None:
        self.name, self.format, self.is_explicit = name, "raw", True
        # Empty for json:{...}.
        self.filename = name
        prefix, _, rest = name.partition(":")
        if prefix == "json":
            self.filename = ""
            try:
                self.options: Options = json.loads(rest)
                self.format = self.options["driver"]
            except (ValueError, TypeError, KeyError):
                raise Failure(f'{name}: expected a JSON object with a "driver"') from None
            return
        if prefix in FORMATS and rest:
            self.format, self.filename = prefix, rest
        elif name.endswith(tuple(f".{other}" for other in FORMATS[1:])):
            raise Failure(
                f"{name}: formats are not guessed; write {name.rpartition('.')[2]}:{name}, or raw:{name} "
                "for the file's bytes"
            )
        else:
            self.is_explicit = False
        self.options = {"driver": self.format, "file": {"filename": self.filename}}
        if not self.is_local():
            # Among options QEMU takes any "filename" for a file. blkdebug, which does nothing else here, has
            # it parse a protocol's name.
            self.options = {"driver": "blkdebug", "x-image": self.filename, "image": {"driver": self.format}}

    def __str__(self) -> str:
        return self.name

    def address(self) -> str:
        """A short name for the operator. An NBD export, a file or a device has the same one however it was
        given."""
        options = dict(flattened(self.options))
        prefix = "file." if options.get("driver") == "raw" else ""
        own = {key.removeprefix(prefix): value for key, value in options.items() if key.startswith(prefix)}
        if self.filename:
            return self.filename if self.format == "raw" else self.name
        if own.get("driver") == "nbd" and (host := own.get("server.host")):
            port = own.get("server.port", "10809")
            server = (f"[{host}]" if ":" in host else host) + ("" if port == "10809" else f":{port}")
            return f"nbd://{server}/{urllib.parse.quote(own.get('export', ''))}"
        return (
            own["filename"]
            if own.get("driver") in ("file", "host_device") and "filename" in own
            else self.name
        )

    def is_local(self) -> bool:
        """Whether the image is a file or a device, which QEMU locks."""
        return not self.name.startswith("json:") and not re.match(r"[^/]*:", self.filename)

    def is_public(self) -> bool:
        """Whether every user of this host has the same access to the image: it is an export of NBD over
        TCP."""
        return bool(re.match(r"nbd(\+tcp)?://", self.filename))

    def _values(self, *names: str) -> list[str]:
        return [value for key, value in flattened(self.options) if key.rpartition(".")[2] in names]

    def files(self) -> list[str]:
        """The files and devices of this host that the name has."""
        names = (re.sub("^(file|host_device):", "", name) for name in self._values("filename", "x-image"))
        return [name for name in names if not re.match(r"[^/]*:", name)]

    def has_remote_format(self) -> bool:
        """Whether a format that caches its tables on this host is above a server."""
        return not self.files() and not set(FORMATS[1:]).isdisjoint(self._values("driver"))

    def configurations(self) -> list[str]:
        """The configuration files that Ceph reads for the image."""
        found = [
            ceph_keys.options_in(name).get("conf")
            for name in self._values("filename", "x-image")
            if name.startswith("rbd:")
        ]
        found += self._values("conf") + [None] * (
            self._values("driver").count("rbd") - len(self._values("conf"))
        )
        return list(filter(None, (path or ceph_keys.default_conf() for path in found)))

    def is_regular_file(self) -> bool:
        return self.is_local() and os.path.isfile(self.filename)

    def identity(self) -> object:
        """Equal for two names of one file or device."""
        return file_identity(self.filename) if self.is_local() else self.filename or self.name

    def places(self) -> set[object]:
        """Two images that share data have a place in common, however their names are spelled."""
        options = dict(flattened(self.options))
        prefixes = [key.removesuffix("driver") for key in options if key.rpartition(".")[2] == "driver"]
        nodes = [
            {key.removeprefix(prefix): value for key, value in options.items() if key.startswith(prefix)}
            for prefix in prefixes
        ]
        with contextlib.suppress(ValueError):
            nodes += [
                options_of(name)
                for name in self._values("filename", "x-image")
                if re.match("nbd|rbd|gluster", name) and ":" in name
            ]
        return {self.identity(), *map(file_identity, self.files())}.union(*map(places_of, nodes))


class Progress:
    """A percentage on standard error: one line on a terminal, else a line for each tenth. Use as a
    context."""

    def __init__(self, title: str) -> None:
        self.title, self.is_terminal = title, sys.stderr.isatty()
        self.shown: int | None = None

    def show(self, percent: float) -> None:
        step = int(percent) if self.is_terminal else int(percent) // 10 * 10
        if step != self.shown:
            self.shown = step
            print(
                without_secrets(f"{self.title}: {step:3}%"),
                end="\r" if self.is_terminal else "\n",
                file=sys.stderr,
                flush=True,
            )

    def __enter__(self) -> "Progress":
        return self

    def __exit__(self, *_: object) -> None:
        if self.is_terminal and self.shown is not None:
            print(file=sys.stderr)


def explain(output: str, images: Sequence[Image]) -> str:
    """What a program has printed, with the names of the `images` in the place of children and nodes."""

    def name(match: re.Match[str]) -> str:
        return str(images[int(match[1])]) if int(match[1]) < len(images) else match[0]

    text = re.sub(
        r"(?m)^qemu-[a-z-]+: (Could not open 'driver=.*?': |can't open(?: device .*?)?: )?",
        "",
        output.strip(),
    )
    text = re.sub(r"quorum node '[^']*'", "the set", text)
    return re.sub(r"children\.(\d+) \(node '[^']*'\)", name, text).replace("\n", "\n  ")


class Qemu:
    """Starts QEMU's programs, each with the user's --object options, and with `variables` in its
    environment."""

    def __init__(self, objects: Iterable[str] = (), **variables: str) -> None:
        self._variables = variables
        self._objects = [word for text in objects for word in ("--object", text)]

    def with_variables(self, **variables: str) -> "Qemu":
        """The same, with more variables."""
        other = copy.copy(self)
        other._variables = {**self._variables, **variables}
        return other

    def start(self, command: str, *arguments: str, **popen: Any) -> subprocess.Popen[str]:
        """Starts a program, which gets SIGTERM if this process dies. `command` includes the subcommand of
        qemu-img."""
        words = command.split()
        # A slow image is no reason to go on without it.
        environment = {**os.environ, "LC_ALL": "C", "QBR_QUORUM_TIMEOUT": "0", **self._variables}
        popen = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **popen}
        try:
            return subprocess.Popen(
                [*words, *self._objects, *arguments],
                env=environment,
                text=True,
                errors="replace",
                start_new_session=True,
                preexec_fn=end_with_parent,
                **popen,
            )
        except FileNotFoundError:
            raise Failure(
                f"{words[0]} is missing; install qemu-utils (Debian 12: and qemu-system-common)"
            ) from None

    def run(self, command: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Runs a short command. Returns its CompletedProcess."""
        with running(self.start(command, *arguments)) as process:
            try:
                output = process.communicate(timeout=PATIENCE)
            except subprocess.TimeoutExpired:
                say(
                    "still waiting for an image; note that qemu-nbd without --shared serves one client at a "
                    "time",
                    sys.stderr,
                )
                output = process.communicate()
        return subprocess.CompletedProcess(command, process.returncode, *output)

    def must(
        self, what: object, images: Sequence[Image], command: str, *arguments: str
    ) -> subprocess.CompletedProcess[str]:
        """Runs a short command that has to succeed. Returns its CompletedProcess."""
        done = self.run(command, *arguments)
        if done.returncode:
            raise Failure(f"{what}: {explain(done.stderr + done.stdout, images)}")
        return done

    def run_with_progress(self, title: str, command: str, *arguments: str) -> tuple[int, str]:
        """Runs a command of qemu-img that has the option -p. Returns its exit status and its messages."""
        with tempfile.TemporaryFile("w+", errors="replace") as log, Progress(title) as progress:
            with running(self.start(command, "-p", *arguments, stderr=log)) as process:
                for line in process.stdout or ():
                    for percent in re.findall(r"\((\d+)\.\d+/100%\)", line):
                        progress.show(int(percent))
                process.wait()
            log.seek(0)
            return process.returncode, log.read()

    @contextlib.contextmanager
    def daemon(self, images: Sequence[Image]) -> Iterator["Monitor"]:
        """A storage daemon that has the nodes "image0" and so on. Yields its Monitor.

        The daemon takes no file names or URIs, but only their parts, so a qemu-nbd opens each image.
        """
        with contextlib.ExitStack() as stack:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="qemu-block-rs-"))
            log = stack.enter_context(
                open(os.path.join(directory, "log"), "a+", encoding="utf-8", errors="replace")
            )
            nodes = []
            for number, image in enumerate(images):
                path = os.path.join(directory, str(number))
                server = stack.enter_context(
                    running(
                        self.start(
                            "qemu-nbd",
                            "--persistent",
                            "--discard=unmap",
                            f"--socket={path}",
                            f"--pid-file={path}.pid",
                            "--image-opts",
                            image_options(image.options),
                            stdout=log,
                            stderr=log,
                        )
                    )
                )
                # The file appears when the image is open.
                while not os.path.exists(f"{path}.pid"):
                    if server.poll() is not None:
                        raise Failure(f"{image}: {explain(read_all(log), images)}")
                    time.sleep(0.02)
                node = {
                    "driver": "nbd",
                    "node-name": f"image{number}",
                    "discard": "unmap",
                    "server": {"type": "unix", "path": path},
                }
                nodes += ["--blockdev", json.dumps(node)]
            yield stack.enter_context(self.monitor(nodes, log, images))

    @contextlib.contextmanager
    def monitor(
        self, arguments: list[str], log: IO[Any], images: Sequence[Image] = (), **popen: Any
    ) -> Iterator["Monitor"]:
        """A storage daemon with these arguments, whose messages go to the file `log`. Yields its Monitor."""
        with running(
            self.start(
                "qemu-storage-daemon",
                *arguments,
                "--chardev",
                "stdio,id=m",
                "--monitor",
                "chardev=m",
                stdin=subprocess.PIPE,
                stderr=log,
                **popen,
            )
        ) as process:
            yield Monitor(process, log, images)


@contextlib.contextmanager
def running(process: subprocess.Popen[str]) -> Iterator[subprocess.Popen[str]]:
    """Ends the process when the context ends. It gets some time to close its images."""
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(PATIENCE)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def read_all(file: IO[Any]) -> str:
    with open(file.name, encoding="utf-8", errors="replace") as again:
        return again.read()


class Monitor:
    """QMP on the standard input and output of a storage daemon."""

    def __init__(self, process: subprocess.Popen[str], log: IO[Any], images: Sequence[Image]) -> None:
        self._process, self._log, self._images = process, log, images
        self.pid = process.pid
        self._receive("QMP")
        self.command("qmp_capabilities", {})

    def log(self) -> str:
        """What the daemon and the servers have printed."""
        return explain(read_all(self._log), self._images)

    def command(self, name: str, arguments: Options) -> Any:
        """Returns the command's result."""
        with contextlib.suppress(BrokenPipeError):
            print(json.dumps({"execute": name, "arguments": arguments}), file=self._process.stdin, flush=True)
        return self._receive("return")

    def _receive(self, key: str) -> Any:
        for message in map(json.loads, self._process.stdout or ()):
            if "error" in message:
                raise CommandError(explain(message["error"]["desc"], self._images))
            if key in message:
                return message[key]
        raise Failure(f"qemu-storage-daemon has exited: {self.log()}")
