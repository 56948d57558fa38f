#!/usr/bin/env bash
# Install the browser that the dashboard's tests drive. An existing installation is left alone.
set -euo pipefail

has() { command -v "$1" >/dev/null; }

! has chromium || exit 0

as_root=()
[ "$(id -u)" = 0 ] || as_root=(sudo)
if ! has apt-get || ! "${as_root[@]}" true; then
    echo "The browser tests need chromium, and installing it needs apt-get and root or sudo." >&2
    echo "Put it on PATH yourself, or run 'make test-tiers', which skips those tests." >&2
    exit 2
fi

"${as_root[@]}" apt-get update -qq
"${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends chromium fonts-dejavu-core
