#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""scripts/build/qemu-source.sh: which mirror it takes, what it trusts, and what it says if the source is
missing.

With the real apt, a configuration of our own and repositories in a directory. Only Debian can sign a list, so
a script stands in apt's place where a test needs one.
"""

import hashlib
import os
import shutil
import subprocess
import sys
import tempfile

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
APT = """#!/bin/sh
case "$*" in
*indextargets*) echo "Debian|Debian|bookworm|http://user:SECRET@mirror.example/debian/" ;;
*showsrc*) printf 'Version: 1:10.0.13+ds-1\\nVersion: 1:11.0.1+ds-1\\n' ;;
*update*) exit "${UPDATE_STATUS:-0}" ;;
*source*) exit 100 ;;
esac
"""


class Host:
    """A host whose apt has its files in a directory."""

    def __init__(self, folder):
        self.folder = folder
        self.env = {
            **{name: value for name, value in os.environ.items() if not name.startswith("QBR_")},
            "PATH": f"{folder}/bin:{os.environ['PATH']}",
            "QBR_BUILD": f"{folder}/build",
            "QBR_NO_INSTALL": "1",
            "APT_CONFIG": f"{folder}/apt.conf",
        }
        self.write(
            "apt.conf",
            f'Dir::Etc "{folder}/etc";\nDir::State::lists "{folder}/lists";\nDir::Cache "{folder}/cache";\n'
            'APT::Sandbox::User "root";\nAPT::Architectures "amd64";\n',
        )
        for name in ("lists/partial", "cache", "etc/apt.conf.d"):
            os.makedirs(f"{folder}/{name}")

    def write(self, name, text, mode=0o644):
        path = os.path.join(self.folder, name)
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path, "w", encoding="utf-8") as file:
            file.write(text)
        os.chmod(path, mode)

    def add_repository(self, name, origin, label, suite):
        """An unsigned one with a source of QEMU 10.0, which the host's apt uses."""
        lists = {
            "main/binary-amd64/Packages": "Package: a\nVersion: 1\nArchitecture: all\n",
            "main/source/Sources": "Package: qemu\nBinary: qemu-utils\nVersion: 1:10.0.99-1\n",
        }
        release = (
            f"Origin: {origin}\nLabel: {label}\nCodename: {suite}\nDate: Sat, 01 Jan 2000 00:00:00 "
            "UTC\nSHA256:\n"
        )
        for path, text in lists.items():
            self.write(f"{name}/dists/{suite}/{path}", text)
            release += f" {hashlib.sha256(text.encode()).hexdigest()} {len(text)} {path}\n"
        self.write(f"{name}/dists/{suite}/Release", release)
        self.write(
            f"etc/sources.list.d/{name}.list",
            f"deb [trusted=yes arch=amd64] file:{self.folder}/{name} {suite} main\n",
        )
        subprocess.run(["apt-get", "update"], env=self.env, capture_output=True, check=True)

    def replace_apt(self, installed=""):
        for name in ("apt-get", "apt-cache"):
            self.write(f"bin/{name}", APT, 0o755)
        self.write("bin/dpkg-query", f"#!/bin/sh\nprintf '{installed}'\n", 0o755)

    def fetch(self, what, status, **variables):
        """The messages of an attempt that fails."""
        done = subprocess.run(
            [f"{TOP}/scripts/build/qemu-source.sh", what],
            env={**self.env, **variables},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == status and "SECRET" not in done.stderr, (
            f"exit status {done.returncode}: {done.stderr}"
        )
        return done.stderr

    def mirrors(self):
        """The last parts of the URLs that were asked for QEMU's source."""
        with open(f"{self.folder}/build/src/.apt/sources.list", encoding="utf-8") as file:
            return [os.path.basename(line.split()[2].rstrip("/")) for line in file]


def version_that_debian_has_left_behind_is_skipped(host):
    """Debian's sid goes on to the next QEMU one day."""
    host.replace_apt()
    said = host.fetch("10.2", 77)
    assert "has a source package of QEMU 10.2; there are: 1:10.0.13+ds-1 1:11.0.1+ds-1" in said, said


def source_of_another_vendor_is_not_taken_for_the_mirror(host):
    host.add_repository("ceph", "ceph.com", "Ceph", "trixie")
    host.add_repository("corporate", "Our Company", "Debian-Security", "trixie-security")
    assert "apt has no source of the origin Debian" in host.fetch("10.0", 1)
    host.add_repository("debian", "Debian", "Debian", "trixie")
    host.add_repository("debian-security", "Debian", "Debian-Security", "trixie-security")
    host.fetch("10.0", 77)
    assert host.mirrors() == ["debian", "debian", "debian-security"], host.mirrors()


def variables_name_the_mirrors(host):
    host.add_repository("debian", "Debian", "Debian", "trixie")
    said = host.fetch(
        "10.0", 77, QBR_MIRROR="file:/nonexistent/main", QBR_SECURITY_MIRROR="file:/nonexistent/security"
    )
    assert host.mirrors() == ["main", "main", "security"] and "from file:/nonexistent/main" in said, said


def unsigned_list_is_refused_whatever_the_host_allows(host):
    host.add_repository("debian", "Debian", "Debian", "trixie")
    host.write(
        "etc/apt.conf.d/insecure",
        'Acquire::AllowInsecureRepositories "true";\nAPT::Get::AllowUnauthenticated "true";\n',
    )
    said = host.fetch("10.0", 77)
    assert "is not signed" in said and "lists could not be read" in said, said


def hooks_of_the_host_are_not_run_and_its_proxy_is_used(host):
    host.add_repository("debian", "Debian", "Debian", "trixie")
    hooks = "".join(
        f'APT::Update::{name} {{ "touch {host.folder}/ran"; }};\n' for name in ("Pre-Invoke", "Post-Invoke")
    )
    host.write("etc/apt.conf.d/more", hooks + 'Acquire::http::Proxy "unknown://proxy";\n')
    said = host.fetch("10.0", 77, QBR_MIRROR="http://127.0.0.1:1/debian")
    assert not os.path.exists(f"{host.folder}/ran"), "a hook has run"
    assert "unknown://proxy" in said, said


def source_is_called_gone_only_if_all_lists_were_read(host):
    host.replace_apt(installed="1:10.0.2+ds-1")
    said = host.fetch("installed", 77, UPDATE_STATUS="100")
    assert (
        "not all package lists could be read from http://mirror.example/debian/" in said
        and "any more" not in said
    ), said
    assert "any more" in host.fetch("installed", 1)


def failed_download_is_not_called_gone(host):
    host.replace_apt(installed="1:10.0.13+ds-1")
    said = host.fetch("installed", 77)
    assert "could not be downloaded" in said and "any more" not in said, said


TESTS = [
    version_that_debian_has_left_behind_is_skipped,
    source_of_another_vendor_is_not_taken_for_the_mirror,
    variables_name_the_mirrors,
    unsigned_list_is_refused_whatever_the_host_allows,
    hooks_of_the_host_are_not_run_and_its_proxy_is_used,
    source_is_called_gone_only_if_all_lists_were_read,
    failed_download_is_not_called_gone,
]


def main():
    failed = 0
    for test in TESTS:
        name = f"qemu-source: {test.__name__.replace('_', ' ')}"
        if not shutil.which("apt-config"):
            print(f"skip - {name} # there is no apt")
            continue
        with tempfile.TemporaryDirectory() as folder:
            try:
                test(Host(folder))
                print(f"ok - {name}")
            except AssertionError as error:
                failed += 1
                print(f"not ok - {name}\n# " + str(error).replace("\n", "\n# "))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
