#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""What the commands do on a Debian that has no Rust that is new enough. The host is that of test-host.py."""

import importlib
import sys

sys.dont_write_bytecode = True
base = importlib.import_module("test-host")

# The lists that apt has read offer only an old Rust.
OLD_OFFER = """echo 'rust-version = "1.96"' > Cargo.toml
    for name in rustc cargo; do stub tools/$name 'exit 127'; done
    offer() { package rustc-web "$1" rust; package cargo-web "$1" rust; publish; }
    package libclang-dev 1 llvm; offer 1.85.0+dfsg3-1; apt-get -qq update; : > /var/log/dpkg.log
"""


def new_rust_is_found_in_lists_that_apt_has_not_read():
    said = base.host(f"{OLD_OFFER} offer 1.96.0+dfsg1-1; lib rust_packages; apt-cache policy rustc-web")
    assert "\nrustc-web cargo-web\n" in said and "Candidate: 1.96.0" in said, said


def commands_install_nothing_and_say_where_rust_is():
    for command in ("check.sh", "build/archive.sh", "test/rust.sh test"):
        said = base.host(f"{OLD_OFFER} scripts/{command} || echo status $?; changes")
        assert "-security main" in said and "rustup" in said and "installing" not in said, said
        assert said.endswith("status 1\nchanges: 0\n"), said


def demo_says_where_rust_is_and_leaves_the_compilers_to_the_tree():
    said = base.host(
        f"""{OLD_OFFER} stub scripts/servers/root.sh true; stub scripts/servers/in-network true
        echo 'try_packages() {{ echo "packages: $*"; }}' >> scripts/lib.sh; scripts/demo.sh"""
    )
    assert "-security main" in said and said.endswith("packages: e2fsprogs python3 procps iproute2\n"), said


def old_rust_that_is_installed_gets_the_command_for_the_upgrade():
    said = base.host(f"{OLD_OFFER} apt-get -qq install rustc-web; offer 1.96.0; lib need_rust")
    assert "apt-get install rustc-web cargo-web" in said and "status 1" in said, said


if __name__ == "__main__":
    base.TESTS = [
        new_rust_is_found_in_lists_that_apt_has_not_read,
        commands_install_nothing_and_say_where_rust_is,
        demo_says_where_rust_is_and_leaves_the_compilers_to_the_tree,
        old_rust_that_is_installed_gets_the_command_for_the_upgrade,
    ]
    sys.exit(base.main())
