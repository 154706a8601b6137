#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Test the metrics, the alert rules and the dashboard with Debian's Prometheus and node exporter. Their
# packages start services, so they are only unpacked.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

folder=$QBR_BUILD/tools/prometheus
if [[ ! -e $folder/complete || ! -e $folder/usr/bin/prometheus ]]; then
    rm -rf "$folder"
    mkdir -p "$folder"
    cd "$folder"
    # Debian 13 has promtool in a package of its own.
    packages=(prometheus prometheus-node-exporter)
    if apt-cache show promtool 2> /dev/null | grep '^Package' > /dev/null; then packages+=(promtool); fi
    run_logged prometheus apt-get -o Acquire::Retries=3 download "${packages[@]}" ||
        cannot "${packages[*]} can't be downloaded"
    for package in ./*.deb; do dpkg-deb -x "$package" .; done
    rm ./*.deb
    touch complete
fi
exec python3 -B "$QBR_TOP/tests/scripts/prometheus.py" "$folder/usr/bin"
