# SPDX-License-Identifier: GPL-2.0-or-later
# shellcheck shell=bash
# What make-patch, make-translator and make-hooks share.
#
# Variables: CC, PKG_CONFIG, and QBR_PACKAGE_NAME, the Debian package that gets the built file.
export LC_ALL=C

# shellcheck disable=SC2034  # for the callers
HERE=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
AFR=xlators/cluster/afr/src

die() {
    echo "error: $*" >&2
    exit 1
}

# A status of its own lets a build go on without the file.
unsupported() {
    echo "error: $*" >&2
    exit 3
}

# Changes into a temporary directory, `work`, which is removed at the exit.
enter_work() {
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    cd "$work" || exit
}

# edit FILE: runs the sed script of the input on that file of the replicate translator, below the current
# directory. The script must change one line, or add lines in one place.
edit() {
    local file=$AFR/$1 script places
    script=$(cat)
    sed -e "$script" "$file" > "$file.new"
    places=$(diff "$file" "$file.new" | grep '^[0-9]') || true
    [[ $places =~ ^[0-9]+[ac][0-9,]+$ ]] ||
        unsupported "this edit doesn't match exactly once in $file: ${script%%$'\n'*}"
    mv "$file.new" "$file"
}

# begin_build PART ARGUMENT...: answers --name, or enters `work`. Sets `source` and `output` from the
# arguments, and `version` and `translators` from the installed Gluster.
begin_build() {
    local part=$1 id
    shift
    [[ $# == 2 || $* == --name ]] || die "usage: ${0##*/} SOURCE DIRECTORY, or ${0##*/} --name"
    pkg_config=${PKG_CONFIG:-pkg-config}
    libdir=$("$pkg_config" --variable=libdir glusterfs-api) ||
        die "Gluster's development files are not installed"
    # The version of the API has one more number in front.
    version=$("$pkg_config" --modversion glusterfs-api | cut -d . -f 2-)
    library=$libdir/libglusterfs.so
    # The file depends on the library's internal structures, so the driver looks for the library's build ID.
    id=$(readelf -n "$library" | sed -n 's/.*Build ID: //p')
    [[ -n $id ]] || die "$library has no build ID"
    name=qbr-$part-$id.so
    if [[ $1 == --name ]]; then
        echo "$name"
        exit
    fi
    [[ -d $2 ]] || die "$2 is no directory"
    # shellcheck disable=SC2034  # for the caller
    source=$(realpath -m -- "${1:-.}")
    output=$(realpath -- "$2")/$name
    translators=$libdir/glusterfs/$version/xlator
    grep -qaF "$translators" "$library" || die "$library doesn't look for its translators in $translators"
    enter_work
}

# compile FILE...
compile() {
    local cc flags more exports headers
    read -ra cc <<< "${CC:-cc}"
    headers=$("$pkg_config" --variable=includedir glusterfs-api)/glusterfs
    # What Gluster's configure finds on 64-bit Linux, as far as the headers ask for it. Gluster installs no
    # config.h, and its configure would need all dependencies of the servers.
    flags=(-D_GNU_SOURCE -D_FILE_OFFSET_BITS=64 -DGF_LINUX_HOST_OS -DSIZEOF_LONG=__SIZEOF_LONG__
        -DHAVE_{ATOMIC_BUILTINS,SYNC_BUILTINS,STATIC_ASSERT,STRNLEN,LLISTXATTR,ARGP,SYS_ACL_H,RPC_RPC_H}
        -DHAVE_{STRUCT_STAT_ST_ATIM_TV_NSEC,FUTIMENS,UTIMENSAT,PTHREAD_SETNAME_NP_TWO_ARGS}
        "-DPACKAGE_VERSION=\"$version\"" "-DTRANSLATORS=\"$translators\"")
    exports=$(readelf -W --dyn-syms "$library")
    [[ $exports == *mem_pools_init* ]] || flags+=(-DGF_DISABLE_MEMPOOL)
    [[ $exports != *' _gf_event'* ]] || flags+=(-DUSE_EVENTS)
    read -ra more <<< "$("$pkg_config" --cflags libtirpc uuid)"
    flags+=("${more[@]}" -O2 -fPIC -fstack-protector-strong -D_FORTIFY_SOURCE=2 -fno-omit-frame-pointer
        -Werror=implicit-function-declaration -Ixlators/lib/src "-I$headers" "-I$headers/rpc")
    # For backtraces. Without the temporary directory's name, each build has the same bytes.
    flags+=(-g "-ffile-prefix-map=$work=gluster")
    printf '%s\n' "$@" | xargs -P "$(nproc)" -n 1 "${cc[@]}" "${flags[@]}" -c ||
        die "$name could not be compiled"
}

# link_output SYMBOL [OPTION...]: makes `output` of the compiled files. It exports only SYMBOL.
link_output() {
    local cc own_id
    read -ra cc <<< "${CC:-cc}"
    echo "{ global: $1; local: *; };" > exports
    # Each package of modules has a copy. With equal build IDs their dbgsym packages would have the same file.
    own_id=$(cat ./*.o - <<< "$name ${QBR_PACKAGE_NAME:-}" | sha1sum | cut -d ' ' -f 1)
    "${cc[@]}" -shared -o "$name" ./*.o "-L$libdir" -lglusterfs -luuid -Wl,--version-script=exports \
        -Wl,-z,defs,-z,now,-z,relro,-z,noexecstack "-Wl,--build-id=0x$own_id" "${@:2}"
    # A process that starts meanwhile must not load a part of the file.
    install -m 644 "$name" "$output.new"
    mv "$output.new" "$output"
}
