# shellcheck shell=bash
# SPDX-License-Identifier: GPL-2.0-or-later
# The steps from this source to a Debian source package: sourced after lib.sh by deb.sh and dsc.sh.
#
# The caller defines `in_tree CMD...`, which runs CMD where Rust, Python, xz and dpkg-source are. The build
# directory has the same path there.

# Everything that git knows, as it is now; or everything, in a source that was unpacked from an archive.
# The modes don't depend on the umask of the checkout.
copy_project() {
    mkdir -p "$1"
    if git -C "$QBR_TOP" rev-parse > /dev/null 2>&1; then
        git -C "$QBR_TOP" ls-files -z --cached --others --exclude-standard | (cd "$QBR_TOP" &&
            tar -c --null --files-from=- --ignore-failed-read) | tar -x -C "$1"
    else
        tar -c -C "$QBR_TOP" --exclude=./{build,.git} . | tar -x -C "$1"
    fi
    chmod -R u+w,go=rX "$1"
}

# The crates of Cargo.lock, once for all suites. Programs for other systems, which some bring
# for their tests, are left out.
vendor() {
    local folder=$QBR_BUILD/deb/vendor
    if [[ -f $folder.lock ]] && cmp -s "$QBR_TOP/Cargo.lock" "$folder.lock"; then return; fi
    step "downloading the crates of Cargo.lock into $folder"
    rm -rf "$folder" "$folder.lock"
    mkdir -p "$QBR_BUILD/deb/cache"
    run_logged deb-vendor in_tree env -C "$QBR_TOP" bash -ec \
        "source scripts/lib.sh; need_rust; cargo vendor --locked --versioned-dirs ${folder@Q}" ||
        die "the crates could not be fetched"
    in_tree python3 - "$folder" << 'END'
import glob, json, os, sys
for name in glob.glob(sys.argv[1] + "/*/.cargo-checksum.json"):
    crate = os.path.dirname(name)
    with open(name, encoding="utf-8") as file:
        sums = json.load(file)
    for path in list(sums["files"]):
        if path.endswith((".dll", ".exe", ".lib", ".a", ".so", ".o")):
            os.remove(os.path.join(crate, path))
            del sums["files"][path]
    with open(name, "w", encoding="utf-8") as file:
        json.dump(sums, file)
END
    rm -f "$QBR_BUILD/deb/cache/vendor.tar.xz"
    cp "$QBR_TOP/Cargo.lock" "$folder.lock"
}

# pack FOLDER ARCHIVE: the same bytes for the same files; nothing if it is there already.
pack() {
    [[ ! -f $2 ]] || return 0
    tar -c -C "$(dirname "$1")" --sort=name --owner=0 --group=0 --numeric-owner \
        --mtime="@$SOURCE_DATE_EPOCH" "$(basename "$1")" | in_tree xz -T0 -1 > "$2.new" && mv "$2.new" "$2"
}

# pack_project WORK VERSION: the upstream tarball, in the new directory WORK. Sets SOURCE_DATE_EPOCH.
pack_project() {
    copy_project "$1/qemu-block-rs-$2"
    SOURCE_DATE_EPOCH=$(git -C "$QBR_TOP" log -1 --format=%ct 2> /dev/null ||
        stat -c %Y "$QBR_TOP/Cargo.lock")
    export SOURCE_DATE_EPOCH
    pack "$1/qemu-block-rs-$2" "$1/qemu-block-rs_$2.orig.tar.xz"
}

# source_package WORK WORK_IN_TREE VERSION SUITE: after pack_project, adds the other tarballs and the .dsc.
source_package() {
    local work=$1 version=$3 suite=$4 folder=qemu-block-rs-$3 number
    number=$(release_number "$suite")
    vendor
    step "source package qemu-block-rs $version-1+deb$number"
    cp -a "$QBR_BUILD/deb/vendor" "$work/$folder/"
    run_logged "deb-$suite" pack "$QBR_BUILD/deb/vendor" "$QBR_BUILD/deb/cache/vendor.tar.xz"
    cp "$QBR_BUILD/deb/cache/vendor.tar.xz" "$work/qemu-block-rs_$version.orig-vendor.tar.xz"

    cp -a "$work/$folder/packaging/debian" "$work/$folder/"
    cat > "$work/$folder/debian/changelog" << END
qemu-block-rs ($version-1+deb$number) ${suite%%-*}; urgency=medium

  * Built for Debian $number.

 -- $(sed -n 's/^Maintainer: //p' "$work/$folder/debian/control")  $(date -u -R -d "@$SOURCE_DATE_EPOCH")
END
    in_tree python3 "$QBR_TOP/packaging/copyright.py" "$2/$folder" > "$work/$folder/debian/copyright"
    run_logged "deb-$suite" in_tree env -C "$2" dpkg-source -b "$folder" ||
        die "the source package for $suite could not be made"
    rm -rf "${work:?}/$folder"
}

release_number() { if [[ $1 == bookworm ]]; then echo 12; else echo 13; fi; }
