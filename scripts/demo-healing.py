#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""A section of make demo: a server of a quorum dies beside a writing guest, comes back, and is resynced.

usage: demo-healing.py PROGRAMS IMAGE     the folder with QEMU's programs, and a raw image of at least 101 MiB
Works in the current folder, and leaves nothing there.
"""

import contextlib
import filecmp
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time

PROGRAMS, IMAGE = map(os.path.abspath, sys.argv[1:])
NAMES = "abc"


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
    return start(stack, f"{name}.sock", "qemu-nbd", "-f", "raw", "-t", "-k", f"/proc/self/cwd/{name}.sock", f"{name}.img",
                 stderr=subprocess.DEVNULL)


def start_quorum(stack):
    """The storage daemon with the quorum "q" and its export; a function that sends a command to its monitor."""
    children = [{"driver": "nbd", "node-name": name, "server": {"type": "unix", "path": f"{name}.sock"}} for name in NAMES]
    start(stack, "monitor", "qemu-storage-daemon",
          "--blockdev", json.dumps({"driver": "quorum", "node-name": "q", "vote-threshold": 2, "children": children}),
          "--nbd-server", "addr.type=unix,addr.path=guest", "--export", "nbd,id=e,node-name=q,writable=on",
          "--chardev", "socket,id=m,path=monitor,server=on,wait=off", "--monitor", "chardev=m",
          stderr=stack.enter_context(open("log", "wb")))
    connection = stack.enter_context(socket.socket(socket.AF_UNIX))
    wait_for(lambda: connection.connect_ex("monitor") == 0, "a connection to the monitor")
    lines = connection.makefile()
    lines.readline()

    def command(name, **arguments):
        connection.sendall(json.dumps({"execute": name, "arguments": arguments}).encode())
        return next(message for message in map(json.loads, lines) if "event" not in message and "QMP" not in message)["return"]

    command("qmp_capabilities")
    return command


def guest(*commands):
    words = [word for command in commands for word in ("-c", command)]
    subprocess.run([os.path.join(PROGRAMS, "qemu-io"), "-f", "raw", *words, "nbd+unix:///q?socket=guest"], check=True,
                   stdout=subprocess.DEVNULL)


def show_log_line(part):
    def found():
        with open("log", encoding="utf-8") as log:
            return [line for line in log if part in line]

    wait_for(found, f"a line with '{part}'")
    say("QEMU's log: " + found()[0].split(": ", 1)[1].strip())


def show_children(command):
    children = command("qom-get", path="/quorum/q", property="children")
    say("qom-get /quorum/q children: " + "; ".join(f"{child['node-name']} {child['state']}, lacks {child['missing-bytes'] >> 10} KiB"
                                                    for child in children))
    return children


def main(stack):
    for name in NAMES:
        shutil.copyfile(IMAGE, f"{name}.img")
    servers = {name: start_server(stack, name) for name in NAMES}
    command = start_quorum(stack)
    show_children(command)
    servers["b"].kill()
    servers["b"].wait()
    guest("write -P 0x68 100M 300k", "flush", "read -P 0x68 100M 300k")
    say("server b is killed; the guest writes 300 KiB and reads them back, without an error")
    show_log_line("is degraded")
    show_children(command)
    start_server(stack, "b")
    begin = time.monotonic()
    say("server b is started again")
    show_log_line("is whole again")
    took, copied = time.monotonic() - begin, show_children(command)[1]["copied-bytes"]
    if not all(filecmp.cmp("a.img", f"{name}.img", shallow=False) for name in NAMES[1:]):
        sys.exit("the images differ")
    say(f"after {took:.1f} s the three images are equal: {copied >> 10} KiB of {os.path.getsize(IMAGE) >> 20} MiB were copied")


with tempfile.TemporaryDirectory(dir=os.getcwd()) as folder, contextlib.ExitStack() as running:
    os.chdir(folder)
    main(running)
