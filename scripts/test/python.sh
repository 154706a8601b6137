#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Look for errors in all Python of the project: syntax, undefined names, unused imports and variables. Check
# the types of the commands. The files of new_files.py also get ruff's default rules, and outside tests/ a
# strict mypy.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

REQUIREMENTS=scripts/test/ruff-requirements.txt

for program in flake8 mypy; do
    command -v "$program" > /dev/null || cannot "$program is not installed: apt-get install flake8 mypy"
done
cd "$QBR_TOP"
status=0

# check NAME COMMAND...
check() {
    if "${@:2}"; then
        echo "ok - $1"
    else
        echo "not ok - $1"
        status=1
    fi
}

# Only the binary is kept, so it also runs in a private tree.
fetch_ruff() {
    local environment=$QBR_BUILD/tools/ruff.new
    take_lock ruff
    [[ ! -x $ruff ]] || return 0
    need_packages python3-venv ca-certificates
    step "downloading ruff from PyPI into $QBR_BUILD/tools"
    run_logged ruff python3 -m venv --clear "$environment" &&
        run_logged ruff "${ONLINE[@]}" "$environment/bin/pip" install --no-cache-dir --only-binary :all: \
            --require-hashes -r "$REQUIREMENTS" || die "ruff could not be downloaded"
    mv "$environment/bin/ruff" "$ruff"
    rm -r "$environment"
}

check flake8 flake8 --isolated --jobs 1 --select E9,F benches packaging scripts tests tools tools/main
check mypy mypy --config-file tools/mypy.ini --cache-dir "$QBR_BUILD/tools/mypy" \
    tools/qemu_block_rs

new=$(scripts/test/new_files.py python)
mapfile -t files <<< "$new"
# One by one, as scripts in different directories share names. What they import is not checked.
for file in "${files[@]}"; do
    [[ $file == tests/* || $file == tools/qemu_block_rs/* ]] ||
        MYPYPATH=tools:tests/qemu check "mypy $file" mypy --config-file tools/mypy.ini \
            --cache-dir "$QBR_BUILD/tools/mypy-scripts" --follow-imports silent "$file"
done

version=$(sed -n 's/^ruff==\([^ ]*\).*/\1/p' "$REQUIREMENTS")
ruff=$QBR_BUILD/tools/ruff-$version
if [[ $(ruff --version 2> /dev/null) == "ruff $version" ]]; then
    ruff=ruff
elif [[ -z ${QBR_NO_INSTALL:-} ]]; then
    fetch_ruff
elif [[ ! -x $ruff ]]; then
    echo "skip - ruff # version $version is not installed, and QBR_NO_INSTALL is set"
    exit "$status"
fi
# Debian 12 has Python 3.11.
check ruff "$ruff" check --isolated --no-cache --quiet --target-version py311 --line-length 110 "${files[@]}"
exit "$status"
