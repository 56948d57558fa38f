#!/usr/bin/env bash
# Install what tests/deploy/test_slurm.py needs. The tests start their own daemons, so the system services of newly
# installed packages are stopped and disabled. Existing installations are left alone.
set -euo pipefail
PATH=$PATH:/usr/sbin:/sbin

has() { command -v "$1" >/dev/null; }

packages=()
has slurmd && has slurmctld && has sbatch || packages+=(slurm-wlm)
has munged || packages+=(munge)
has ip || packages+=(iproute2)
[ ${#packages[@]} -gt 0 ] || exit 0

services=()
has munged || services+=(munge)
has slurmd || services+=(slurmd)
has slurmctld || services+=(slurmctld)

as_root=()
[ "$(id -u)" = 0 ] || as_root=(sudo)
if ! has apt-get || ! "${as_root[@]}" true; then
    echo "The Slurm tests need ${packages[*]}, and installing them needs apt-get and root or sudo." >&2
    echo "Install them yourself, or run 'make test-tiers', which skips those tests." >&2
    exit 2
fi

disable_services() {
    for service in "${services[@]}"; do
        [ -e "/etc/init.d/$service" ] || [ -e "/lib/systemd/system/$service.service" ] || continue
        "${as_root[@]}" invoke-rc.d "$service" stop
        if has systemctl; then
            "${as_root[@]}" systemctl disable "$service"
        else
            "${as_root[@]}" update-rc.d "$service" disable
        fi
    done
}
trap disable_services EXIT

"${as_root[@]}" apt-get update -qq
"${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends "${packages[@]}"
