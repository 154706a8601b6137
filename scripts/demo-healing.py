#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""A section of make demo: a server of a quorum dies beside a writing guest, QEMU is killed too, and the next
start resyncs the server.

usage: demo-healing.py PROGRAMS IMAGE     the folder with QEMU's programs, and a raw image of at least 101 MiB
Works in the current folder, and leaves nothing there.
"""

import contextlib
import hashlib
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time

import demo_monitor

PROGRAMS, IMAGE = map(os.path.abspath, sys.argv[1:])
TOOL = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "tools", "main")
NAMES = "abc"
MEMBERS = [f"{name}.img" for name in NAMES]
HEADER = 1 << 20


def say(text):
    print(f"    {text}", flush=True)


def wait_for(condition, what):
    end = time.monotonic() + 60
    while not condition():
        if time.monotonic() > end:
            sys.exit(f"{what} did not happen within 60 s")
        time.sleep(0.02)


def start(stack, socket_name, program, *args, **more):
    """Start a program, wait for its socket, and have `stack` end it."""
    with contextlib.suppress(FileNotFoundError):
        os.unlink(socket_name)
    process = stack.enter_context(subprocess.Popen([os.path.join(PROGRAMS, program), *args], **more))
    stack.callback(process.kill)
    wait_for(lambda: os.path.exists(socket_name), f"the start of {program}")
    return process


def start_server(stack, name):
    # Through /proc the absolute path that qemu-nbd wants is short enough for a socket.
    return start(
        stack,
        f"{name}.sock",
        "qemu-nbd",
        "-f",
        "raw",
        "-t",
        "-k",
        f"/proc/self/cwd/{name}.sock",
        f"{name}.img",
        stderr=subprocess.DEVNULL,
    )


def start_quorum(stack):
    """The storage daemon with the quorum "q" and its export."""
    children = [
        {"driver": "nbd", "node-name": name, "server": {"type": "unix", "path": f"{name}.sock"}}
        for name in NAMES
    ]
    daemon = start(
        stack,
        "monitor",
        "qemu-storage-daemon",
        "--blockdev",
        json.dumps({"driver": "quorum", "node-name": "q", "vote-threshold": 2, "children": children}),
        "--nbd-server",
        "addr.type=unix,addr.path=guest",
        "--export",
        "nbd,id=e,node-name=q,writable=on",
        "--chardev",
        "socket,id=m,path=monitor,server=on,wait=off",
        "--monitor",
        "chardev=m",
        stderr=stack.enter_context(open("log", "wb")),
    )
    with socket.socket(socket.AF_UNIX) as probe:
        wait_for(lambda: probe.connect_ex("monitor") == 0, "a connection to the monitor")
    return daemon


def guest(*commands):
    words = [word for command in commands for word in ("-c", command)]
    subprocess.run(
        [os.path.join(PROGRAMS, "qemu-io"), "-f", "raw", *words, "nbd+unix:///q?socket=guest"],
        check=True,
        stdout=subprocess.DEVNULL,
    )


def show_log_line(part):
    def found():
        with open("log", encoding="utf-8") as log:
            return [line for line in log if part in line]

    wait_for(found, f"a line with '{part}'")
    say("QEMU's log: " + re.search("(warning|info): .*", found()[0])[0])


def show_children():
    children = demo_monitor.run("monitor", "qom-get", {"path": "/quorum/q", "property": "children"})
    say(
        "qom-get /quorum/q children: "
        + "; ".join(
            f"{child['node-name']} {child['state']}, lacks {child['missing-bytes'] >> 10} KiB"
            for child in children
        )
    )
    return children


def show_tool(*arguments):
    """Runs `qemu-block-rs quorum`, and shows its verdict."""
    done = subprocess.run(
        [sys.executable, "-B", TOOL, "quorum", *arguments],
        env={**os.environ, "PATH": f"{PROGRAMS}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
        check=False,
    )
    # 3 stands for a degraded set.
    if done.returncode not in (0, 3):
        sys.exit(done.stderr)
    say(f"qemu-block-rs quorum {arguments[0]}: {done.stdout.splitlines()[-1]}")


def digest(member):
    with open(member, "rb") as file:
        file.seek(HEADER)
        return hashlib.file_digest(file, "sha256").digest()


def kill(process):
    process.kill()
    process.wait()


def main(stack):
    # With an absolute path, root would become the owner of the checkout.
    show_tool("create", "--from", f"raw:{os.path.relpath(IMAGE)}", *MEMBERS)
    servers = {name: start_server(stack, name) for name in NAMES}
    daemon = start_quorum(stack)
    show_children()
    kill(servers["b"])
    guest("write -P 0x68 100M 300k", "flush", "read -P 0x68 100M 300k")
    say("server b is killed; the guest writes 300 KiB and reads them back, without an error")
    show_log_line("is degraded")
    show_children()
    kill(daemon)
    say("QEMU is killed too, with SIGKILL")
    show_tool("examine", *MEMBERS)
    start_server(stack, "b")
    begin = time.monotonic()
    start_quorum(stack)
    say("server b and QEMU are started again, with the same command lines")
    guest("read -P 0x68 100M 300k")
    show_log_line("is degraded")
    show_log_line("is whole again")
    took, copied = time.monotonic() - begin, show_children()[1]["copied-bytes"]
    with open("log", encoding="utf-8", errors="replace") as log:
        if "panicked at" in (text := log.read()):
            sys.exit(text)
    if len(set(map(digest, MEMBERS))) != 1:
        sys.exit("the members differ")
    say(
        f"after {took:.1f} s the three members are equal: b got {copied >> 20} MiB of "
        f"{os.path.getsize(IMAGE) >> 20} MiB"
    )


with tempfile.TemporaryDirectory(dir=os.getcwd()) as folder, contextlib.ExitStack() as running:
    os.chdir(folder)
    main(running)
