#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""What the commands install on a host, what they take for a container, and how a private tree recovers.

The host is an overlay of this one, in memory. Its real apt and dpkg know only a few empty packages.
"""

import os
import subprocess
import sys
import tempfile

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
# Mounts the overlay on $1/root, with the scripts of the checkout $2, and runs $3 in it as process 1.
ENTER = """
cd "$1"; mount -t tmpfs layers .; cd "$PWD"; mkdir upper work root
mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work host root || exit 77
cd root; mkdir -p qbr/tools; cp -r "$2/scripts" "$2/packaging" qbr/
rm -f .complete .dockerenv sbin/init
for path in run tmp etc/apt var/cache/apt var/lib/apt var/lib/dpkg; do mount -t tmpfs empty $path; done
mount -t proc proc proc; mount --rbind /dev dev
exec chroot . bash -ec "$3"
"""
FUNCTIONS = r"""
cd /qbr; PATH=/qbr/tools:$PATH
mkdir -p /repo /etc/apt/{apt.conf.d,preferences.d} /var/lib/dpkg/{info,updates}; touch /var/lib/dpkg/status
echo 'deb [trusted=yes] copy:/repo ./' > /etc/apt/sources.list

# package NAME VERSION SOURCE [FIELD [POSTINST]]: replace it in the repository.
package() {
    rm -rf /tmp/p /repo/"$1"_*; mkdir -p /tmp/p/DEBIAN
    printf '%s\n' "Package: $1" "Version: $2" "Source: $3" 'Architecture: all' 'Maintainer: A <a@b.invalid>' \
        'Description: empty' ${4:+"$4"} > /tmp/p/DEBIAN/control
    printf '#!/bin/sh\n%s\n' "${5:-}" | install /dev/stdin /tmp/p/DEBIAN/postinst
    dpkg-deb -Znone -b /tmp/p /repo > /dev/null
}
publish() {
    for file in /repo/*.deb; do
        dpkg-deb -f "$file"
        printf 'Filename: %s\nSize: %s\n' "${file##*/}" "$(stat -c %s "$file")"
        printf 'SHA256: %s\n\n' "$(sha256sum < "$file" | cut -c 1-64)"
    done > /repo/Packages
}
# release VERSION SOURCE: a server and the headers of its library.
release() {
    package server "$1" "$2" "Depends: library (= $1)"
    package library "$1" "$2"
    package librados-dev "$1" "$2" "Depends: library (= $1)"
    publish
}
# old_server SOURCE: it is installed, and the mirror has an update that apt doesn't know yet.
old_server() {
    release 1 "$1"; apt-get -qq update; apt-get -qq install server > /dev/null; release 2 "$1"
    : > /var/log/dpkg.log
}
# stub FILE SCRIPT
stub() { printf '#!/bin/bash\n%s\n' "$2" | install /dev/stdin "$1"; }
lib() { bash -ec "source scripts/lib.sh; $1" || echo "status $?"; }
without_mounts() { setpriv --bounding-set=-sys_admin --inh-caps=-all "$@" || echo "status $?"; }
changes() { echo "changes: $(grep -cE ' (install|upgrade|remove) ' /var/log/dpkg.log)"; }
# lacks NAME: of all that the commands ask for, only this package is missing. It needs the pending update.
lacks() {
    package "$1" 2 other 'Depends: library (= 2)'; publish
    stub tools/dpkg-query '[[ $* != *Abbrev* || $* == *" '"$1"'" ]] || exec echo ii
        exec /usr/bin/dpkg-query "$@"'
}
"""
SYSTEMD = "mkdir -p /run/systemd/system"


class Skip(Exception):
    """The test can't run here."""


def host(script):
    """Run a script on a new host; what it prints."""
    namespaces = ["unshare", "--mount", "--net", "--pid", "--kill-child"]
    if subprocess.run([*namespaces, "true"], capture_output=True, check=False).returncode:
        raise Skip("this needs to mount file systems")
    with tempfile.TemporaryDirectory() as folder:
        done = subprocess.run(
            [*namespaces, "bash", "-ec", ENTER, "-", folder, TOP, f"{FUNCTIONS}\n{script}\nexit"],
            env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
    if done.returncode == 77:
        raise Skip("this needs an overlay of the root directory")
    assert done.returncode == 0, done.stdout
    return done.stdout


def check_refusal(prepare):
    said = host(f"{prepare}; lib 'need_packages librados-dev'; changes")
    assert "status 77" in said and "changes: 0" in said, said
    assert "upgrade or remove library server" in said and "sudo apt-get install" in said, said


def servers_and_hypervisor_are_not_upgraded():
    for source in ("ceph", "glusterfs", "qemu", "libvirt"):
        check_refusal(f"old_server {source}; apt-get -qq update")


def nothing_is_upgraded_under_systemd():
    check_refusal(f"old_server other; {SYSTEMD}")


def nothing_is_removed_under_systemd():
    check_refusal(f"old_server other; {SYSTEMD}; package librados-dev 2 other 'Conflicts: library'; publish")


def new_package_is_installed_under_systemd_beside_a_pending_update():
    said = host(
        f"old_server other; {SYSTEMD}; package new 1 new 'Depends: library'; publish\n"
        "lib 'need_packages new'; changes"
    )
    assert "changes: 1" in said and "1 new, 0 upgraded" in said, said


def update_that_arrives_after_the_plan_is_not_installed():
    fetch = '[[ $* != *--no-remove* ]] || /usr/bin/apt-get -qq update; exec /usr/bin/apt-get "$@"'
    check_refusal(f"old_server other; {SYSTEMD}; stub tools/apt-get '{fetch}'")


def dnf_is_not_run_under_systemd():
    programs = "scripts/servers/debootstrap.sh programs || true"
    said = host(
        f"""rm -f /etc/debian_version /usr/bin/{{apt-get,wget}}; stub tools/dnf 'echo called >> /tmp/dnf'
        {programs}; {SYSTEMD}; {programs}; cat /tmp/dnf"""
    )
    assert "install these programs" in said and said.count("called") == 1, said


def systemd_is_upgraded_in_a_chroot():
    said = host("old_server systemd; lib 'need_packages librados-dev'; changes")
    assert "changes: 3" in said and "this upgrades" in said, said


def systemd_is_upgraded_in_a_container():
    said = host(
        """old_server systemd; touch /sbin/init /.dockerenv
        without_mounts bash -ec 'source scripts/lib.sh; need_packages librados-dev'; changes"""
    )
    assert "changes: 3" in said and "installing in this container" in said, said


def update_that_only_the_second_attempt_finds_is_not_installed():
    check_refusal("old_server ceph")


def held_server_is_named():
    check_refusal("old_server ceph; apt-mark hold server library")


def server_is_not_removed():
    check_refusal("old_server ceph; package librados-dev 2 other 'Conflicts: library'; publish")


def pinned_server_leaves_the_way_to_the_tree():
    said = host(
        """old_server ceph; printf 'Package: server library\\nPin: version 1\\nPin-Priority: 1001\\n' \\
            > /etc/apt/preferences
        lib 'try_packages librados-dev || echo "tree, as $harm"'; changes"""
    )
    assert "tree, as what is missing does not fit" in said and "changes: 0" in said, said


def check_advice(said, packages):
    assert f"unfinished work on this host, for {packages}. Nothing was installed" in said, said
    assert "again: sudo dpkg --configure -a" in said and "status 77" in said, said


def interrupted_upgrade_of_a_server_is_not_finished():
    said = host(
        """old_server ceph; dpkg --unpack /repo/{library,server}_*; : > /var/log/dpkg.log
        lib 'need_packages librados-dev'; changes"""
    )
    check_advice(said, "library server")
    assert "changes: 0" in said, said


def interrupted_first_installation_is_finished():
    said = host(
        """release 1 ceph; apt-get -qq update; dpkg --unpack /repo/library_*
        lib 'need_packages librados-dev; echo installed'"""
    )
    assert said.endswith("\ninstalled\n"), said


def check_unfinished_work(interruption):
    """`interruption` leaves work for the script of the package "old"."""
    said = host(
        f"""package new 1 new; package old 1 other '' 'echo "$1" >> /tmp/runs'; publish; apt-get -qq update
        echo 'interest-noawait event' > /tmp/p/DEBIAN/triggers; dpkg-deb -b /tmp/p /tmp/old.deb
        {interruption}; : > /tmp/runs; {SYSTEMD}; lib 'need_packages new'; echo "runs: $(< /tmp/runs)." """
    )
    check_advice(said, "old")
    assert "runs: ." in said, said


def pending_trigger_is_not_run_under_systemd():
    check_unfinished_work("dpkg -i /tmp/old.deb; dpkg-trigger --no-await event; dpkg --no-triggers -P none")


def interrupted_first_installation_is_not_finished_under_systemd():
    check_unfinished_work("dpkg --unpack /tmp/old.deb")


def advice_after_a_killed_dpkg_works():
    """dpkg is killed while it unpacks a package, or while it configures one."""
    for script in ("preinst", "postinst"):
        said = host(
            f"""package new 1 new; package old 1 other
            stub /tmp/p/DEBIAN/{script} '[ -e /again ] || {{ touch /again; kill -KILL $PPID; }}'
            dpkg-deb -b /tmp/p /repo; publish; apt-get -qq update; apt-get -qq install old || true
            {SYSTEMD}; lib 'need_packages new' 2>&1 | tee /tmp/said; stub tools/sudo 'exec "$@"'
            yes | bash -c "$(sed -n 's/.* again: //p' /tmp/said)"; lib 'need_packages new; echo installed'"""
        )
        check_advice(said, "old")
        assert said.endswith("\ninstalled\n"), said


def demo_without_debootstrap_names_the_unfinished_work():
    said = host(
        f"""package debootstrap 1 other; package debian-archive-keyring 1 other; package old 1 other; publish
        apt-get -qq update; dpkg --unpack /repo/old_*; rm -f /usr/sbin/debootstrap; {SYSTEMD}
        lib scripts/demo.sh"""
    )
    check_advice(said, "old")


def check_failed_installation(prepare, error):
    """`prepare` makes the package "new", whose installation fails. apt's lists are current, or missing."""
    for update in ("apt-get -qq update", "true"):
        said = host(f"{prepare}; publish; {update}; {SYSTEMD}; lib 'need_packages new'")
        assert error in said and "/qbr/build/log/apt.log" in said and said.endswith("\nstatus 1\n"), said
        assert "Nothing was installed" not in said, said


def error_of_a_packages_script_is_shown():
    """dpkg configures many other packages after the error."""
    check_failed_installation(
        """package a 1 other '' 'echo the script fails; exit 1'
        for name in p{1..45}; do package $name 1 other; done
        package new 1 new "Depends: $(printf '%s, ' p{1..45})a" """,
        "the script fails",
    )


def full_disk_during_the_installation_is_shown():
    check_failed_installation(
        """package a 1 other; package new 1 new 'Depends: a'; mount --mkdir -t tmpfs -o size=4k small /small
        mkdir /tmp/p/small; head -c 1M /dev/zero > /tmp/p/small/file; dpkg-deb -b /tmp/p /repo""",
        "No space left on device",
    )


def other_upgrades_are_named():
    said = host("old_server other; lib 'need_packages librados-dev'; changes")
    assert "changes: 3" in said and "1 new, 2 upgraded" in said and "this upgrades" in said, said


def asking_for_the_price_installs_nothing():
    said = host("release 1 other; apt-get -qq update; : > /var/log/dpkg.log; lib 'price library'; changes")
    assert "changes: 0" in said and " to download, " in said, said


def check_way_to_the_tree(command, prepare):
    """Returns the words that enter the tree."""
    said = host(
        f"""old_server other; {SYSTEMD}
        for name in rustc cargo; do stub tools/$name 'echo rust 1.100.0'; done
        stub scripts/servers/root.sh true; stub scripts/servers/in-root 'echo "in the tree: $*"'
        {prepare}; scripts/{command}.sh; changes"""
    )
    *_, reason, entry, changes = said.splitlines()
    assert "configure, upgrade or remove library server" in reason and "private tree" in reason, said
    assert entry.startswith("in the tree: ") and command in entry and changes == "changes: 0", said
    return entry


def demo_and_check_continue_in_the_tree():
    for command in ("demo", "check"):
        check_way_to_the_tree(command, "lacks librados-dev")


def check_continues_in_the_tree_if_only_rust_needs_an_upgrade():
    check_way_to_the_tree("check", "echo 'rust_packages() { echo rustc; }' >> scripts/lib.sh; lacks rustc")


def lint_continues_in_the_tree_if_only_clippy_needs_an_upgrade():
    check_way_to_the_tree(
        "lint", "echo 'rust_lint_package() { echo clippy; }' >> scripts/lib.sh; lacks clippy"
    )


def demo_continues_in_the_tree_if_only_its_network_needs_an_upgrade():
    check_way_to_the_tree("demo", "rm -f /usr/{,s}bin/ip; lacks iproute2")


def demo_continues_in_the_tree_if_only_the_source_of_the_installed_qemu_needs_an_upgrade():
    check_way_to_the_tree("demo", "sed -i 's/^reason=.*/reason=/' scripts/demo.sh; lacks xz-utils")


def caller_of_sudo_is_known_in_the_tree():
    """Otherwise git refuses the caller's checkout."""
    assert " SUDO_UID=1 " in (entry := check_way_to_the_tree("check", "lacks make; export SUDO_UID=1")), entry


def reason_names_three_packages():
    said = host(
        f"""for n in 1 2 3 4 5; do package p$n 1 other; done; publish; apt-get -qq update
        apt-get -qq install p{{1..5}} > /dev/null; for n in 1 2 3 4 5; do package p$n 2 other; done
        package new 1 new "Depends: $(echo p{{1..4}}' (= 2),') p5 (= 2)"; publish
        {SYSTEMD}; lib 'need_packages new'"""
    )
    assert "upgrade or remove p1 p2 p3 and 2 more. " in said, said


def packages_are_built_if_git_or_python_needs_an_upgrade():
    for name in ("git", "python3"):
        said = host(
            f"""old_server other; {SYSTEMD}; lacks {name}; mkdir .git; rm -f /usr/{{,local/}}bin/{name}
            echo 'version = "1.2.3"' > Cargo.toml; stub scripts/servers/root.sh 'echo creating; exit 1'
            scripts/deb.sh trixie || changes; [ {name} != git ] || scripts/build/version.sh"""
        )
        assert "creating\nchanges: 0\n" in said and (name != "git" or said.endswith("\n1.2.3\n")), said


def demo_compares_with_qemus_driver_on_a_switched_host():
    """Only the demo's functions run. The stub of qemu-img looks for a module as QEMU does."""
    said = host(
        r"""export MODULES=/usr/lib/test/qemu DEB_HOST_MULTIARCH=test
        mkdir -p $MODULES /usr/lib/qemu-block-rs/off build/demo
        echo ours > $MODULES/block-rbd.so; echo theirs > $MODULES/block-rbd.so.distrib
        while read -r target link; do ln -sf "/${target@P}" "/$link"; done \
            < packaging/debian/qemu-block-rs.links
        stub tools/qemu-img 'cat "$QEMU_MODULE_DIR/block-rbd.so" 2> /dev/null || cat $MODULES/block-rbd.so'
        sed -i '/^# --- set-up/i tree=; cd "$DEMO"; on_debian stock qemu-img; exit' scripts/demo.sh
        QBR_HOST_NETWORK=own scripts/demo.sh; cat build/demo/output"""
    )
    assert said.endswith("\ntheirs\n"), said


def container(prepare):
    """What the demo says without the right to mount. It ends where it would install the servers."""
    stubs = "stub scripts/servers/root.sh 'echo installing servers >&2; exit 1'"
    return host(f"{stubs}; {prepare}; QBR_NO_INSTALL=1 without_mounts scripts/demo.sh")


def container_runs_the_servers_if_no_init_system_runs():
    for files in ("/tmp/a", "/sbin/init /.dockerenv", "/sbin/init /run/.containerenv"):
        assert "installing servers" in (said := container(f"touch {files}")), said


def refusal_of_a_container_names_the_condition():
    for prepare, reason in (
        ("touch /sbin/init", "a host's files"),
        (f"touch /.dockerenv; {SYSTEMD}", "an init system runs"),
        ("touch /.dockerenv; printf runit > /proc/1/comm", "an init system runs"),
        ("touch /.dockerenv; ln -s /bin/bash /sbin/init", "an init system runs"),
    ):
        said = container(prepare)
        assert "status 77" in said and reason in said and "debian:13" in said, said


def servers_in_a_container_get_debians_python():
    said = host(
        """mkdir -p /usr/local/bin; rm -f /usr/local/bin/python3; stub /usr/local/bin/python3 true
        without_mounts scripts/servers/in-root "$(lib host_suite)" sh -c 'command -v python3'"""
    )
    assert said == "/usr/bin/python3\n", said


def tree_recovers_from_an_interrupted_installation():
    """The host stands in for the tree."""
    said = host(
        r"""package slow 1 slow '' '[ -e /again ] || { touch /again; kill -KILL $PPID; }'
        package next 1 next; publish; apt-get -qq update
        stub scripts/servers/in-root 'exec env "${@:2}"'
        sed -i '/^(($# >= 2))/i is_complete() { true; }; configure_apt() { true; }' scripts/servers/root.sh
        mkdir -p build/roots; ln -s / build/roots/trixie; touch /.complete /etc/host-ca-certificates.crt
        lib 'need_packages slow'; echo interrupted
        scripts/servers/root.sh create trixie; lib 'need_packages slow next; echo installed'"""
    )
    assert "status 1\ninterrupted" in said and said.endswith("\ninstalled\n"), said


# overlay CMD...: run it with an overlay of /tmp/tree on /tmp/copy.
OVERLAY = """mkdir /tmp/tree; touch /tmp/tree/.complete
    overlay() { scripts/servers/overlay.sh /tmp/tree /tmp/layers /tmp/copy "$@"; }"""


def overlay_waits_for_an_installation_in_the_tree():
    said = host(
        f"""{OVERLAY}; exec 9< /tmp/tree/.complete; flock 9
        overlay ls /tmp/copy &
        until grep -q -e '-> FLOCK' /proc/locks; do kill -0 $!; done
        touch /tmp/tree/installed; test ! -e /tmp/copy; flock -u 9; wait $!"""
    )
    assert said == "installed\n", said


def installation_in_the_tree_waits_until_the_command_of_an_overlay_ends():
    attempt = "flock -n /tmp/tree/.complete echo free || echo locked"
    said = host(f"{OVERLAY}; overlay sh -c '{attempt}'; {attempt}")
    assert said == "locked\nfree\n", said


def installation_in_an_overlay_does_not_wait():
    said = host(f"{OVERLAY}; overlay flock -n /tmp/copy/.complete echo free")
    assert said == "free\n", said


# root.sh finds what it would install.
BOOTSTRAP = """mkdir -p /usr/share/{keyrings,debootstrap/scripts}; export QBR_NO_INSTALL=1
    touch /usr/share/debootstrap/scripts/trixie"""


def killed_debootstrap_leaves_no_mount():
    said = host(
        f"""{BOOTSTRAP}; stub tools/debootstrap 'mount --mkdir -t proc proc "${{@: -2:1}}/proc"; kill -HUP $$'
        scripts/servers/root.sh create trixie || ! grep /qbr/build/ /proc/mounts"""
    )
    assert "debootstrap trixie failed" in said, said


def file_system_without_devices_is_named():
    said = host(
        f"""{BOOTSTRAP}; mount --mkdir -t tmpfs -o nodev build build
        scripts/servers/root.sh create trixie || true"""
    )
    assert "nodev" in said and "QBR_BUILD" in said, said


TESTS = [
    servers_and_hypervisor_are_not_upgraded,
    nothing_is_upgraded_under_systemd,
    nothing_is_removed_under_systemd,
    new_package_is_installed_under_systemd_beside_a_pending_update,
    update_that_arrives_after_the_plan_is_not_installed,
    dnf_is_not_run_under_systemd,
    systemd_is_upgraded_in_a_chroot,
    systemd_is_upgraded_in_a_container,
    update_that_only_the_second_attempt_finds_is_not_installed,
    held_server_is_named,
    server_is_not_removed,
    pinned_server_leaves_the_way_to_the_tree,
    interrupted_upgrade_of_a_server_is_not_finished,
    interrupted_first_installation_is_finished,
    pending_trigger_is_not_run_under_systemd,
    interrupted_first_installation_is_not_finished_under_systemd,
    advice_after_a_killed_dpkg_works,
    demo_without_debootstrap_names_the_unfinished_work,
    error_of_a_packages_script_is_shown,
    full_disk_during_the_installation_is_shown,
    other_upgrades_are_named,
    asking_for_the_price_installs_nothing,
    demo_and_check_continue_in_the_tree,
    check_continues_in_the_tree_if_only_rust_needs_an_upgrade,
    lint_continues_in_the_tree_if_only_clippy_needs_an_upgrade,
    demo_continues_in_the_tree_if_only_its_network_needs_an_upgrade,
    demo_continues_in_the_tree_if_only_the_source_of_the_installed_qemu_needs_an_upgrade,
    caller_of_sudo_is_known_in_the_tree,
    reason_names_three_packages,
    packages_are_built_if_git_or_python_needs_an_upgrade,
    demo_compares_with_qemus_driver_on_a_switched_host,
    container_runs_the_servers_if_no_init_system_runs,
    refusal_of_a_container_names_the_condition,
    servers_in_a_container_get_debians_python,
    tree_recovers_from_an_interrupted_installation,
    overlay_waits_for_an_installation_in_the_tree,
    installation_in_the_tree_waits_until_the_command_of_an_overlay_ends,
    installation_in_an_overlay_does_not_wait,
    killed_debootstrap_leaves_no_mount,
    file_system_without_devices_is_named,
]


def main():
    failed = 0
    for test in TESTS:
        name = f"host: {test.__name__.replace('_', ' ')}"
        try:
            test()
            print(f"ok - {name}")
        except Skip as reason:
            print(f"skip - {name} # {reason}")
        except AssertionError as error:
            failed += 1
            print(f"not ok - {name}\n# " + (str(error).strip() or "assertion").replace("\n", "\n# "))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
