#!/usr/bin/env bash
# Install the browsers that the dashboards' tests drive. Existing ones are left alone. Chromium and Firefox come from
# Debian, and Firefox's driver from conda-forge into build/geckodriver.
set -euo pipefail
cd "$(dirname "$0")/../.."

has() { command -v "$1" >/dev/null; }
missing() {
    echo "$1" >&2
    echo "Put it on PATH yourself, or run 'make test-tiers', which skips those tests." >&2
    exit 2
}

packages=()
has chromium || packages+=(chromium)
has firefox-esr || has firefox || packages+=(firefox-esr)
if [ ${#packages[@]} != 0 ]; then
    as_root=()
    [ "$(id -u)" = 0 ] || as_root=(sudo)
    if ! has apt-get || ! "${as_root[@]}" true; then
        missing "The browser tests need ${packages[*]}, and installing that needs apt-get and root or sudo."
    fi
    "${as_root[@]}" apt-get update -qq
    "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends \
        "${packages[@]}" fonts-dejavu-core
fi

if ! PATH=$PWD/build/geckodriver/bin:$PATH has geckodriver; then
    conda=$(command -v micromamba || command -v mamba || command -v conda) ||
        missing "The Firefox tests need geckodriver, and installing it needs micromamba, mamba or conda."
    "$conda" create --quiet --yes --prefix "$PWD/build/geckodriver" --override-channels --channel conda-forge geckodriver
fi
