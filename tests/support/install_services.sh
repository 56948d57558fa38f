#!/usr/bin/env bash
# Install the programs that the tests of storage, monitoring, attestation, ingress and the Helm chart start. Existing
# ones are left alone. PostgreSQL, PgBouncer, Prometheus, nginx, Squid and the TPM programs come from Debian, Azurite
# from npm into build/azurite, and the others from conda-forge into build/services.
set -euo pipefail
cd "$(dirname "$0")/../.."

has() { command -v "$1" >/dev/null; }
missing() {
    echo "$1" >&2
    echo "Until then, the tests that need it are skipped." >&2
    status=2
}
status=0

as_root=()
[ "$(id -u)" = 0 ] || as_root=(sudo --non-interactive)
apt=("${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get -qq)
can_use_apt() { has apt-get && "${as_root[@]}" true 2>/dev/null; }

if ! has initdb && ! compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null; then
    if can_use_apt; then
        "${apt[@]}" update
        # The tests start their own server, so keep the package from creating and starting one.
        "${apt[@]}" install --no-install-recommends postgresql-common
        "${as_root[@]}" mkdir -p /etc/postgresql-common/createcluster.d
        echo 'create_main_cluster = false' | "${as_root[@]}" tee /etc/postgresql-common/createcluster.d/foedus.conf >/dev/null
        "${apt[@]}" install --no-install-recommends postgresql
        "${as_root[@]}" rm /etc/postgresql-common/createcluster.d/foedus.conf
    else
        missing "PostgreSQL is missing. Install it (apt-get install postgresql), or put its initdb on PATH."
    fi
fi

if ! PATH=$PATH:/usr/sbin has pgbouncer; then
    if can_use_apt; then
        "${apt[@]}" update
        "${apt[@]}" install --no-install-recommends pgbouncer
        # The tests start their own pooler.
        "${as_root[@]}" invoke-rc.d pgbouncer stop || true # a container may have no init system
        "${as_root[@]}" update-rc.d pgbouncer disable
    else
        missing "PgBouncer is missing. Install it (apt-get install pgbouncer), or put it on PATH."
    fi
fi

# unpack FOLDER PACKAGE...: for packages whose installation would start a service.
unpack() (
    mkdir -p "$1"
    cd "$1"
    apt-get -qq download "${@:2}"
    for package in *.deb; do dpkg-deb --extract "$package" . && rm "$package"; done
)

if ! PATH=$PWD/build/nginx/usr/sbin:$PATH has nginx; then
    if can_use_apt; then
        "${apt[@]}" update
        unpack build/nginx nginx libnginx-mod-stream
    else
        missing "nginx is missing. Put it on PATH, with its stream module."
    fi
fi

if [ ! -x build/squid/usr/sbin/squid ]; then
    if can_use_apt; then
        "${apt[@]}" update
        mapfile -t libraries < <(apt-cache depends squid-openssl | awk '/ Depends: lib/ && !/perl/ { print $2 }')
        "${apt[@]}" install --no-install-recommends "${libraries[@]}"
        unpack build/squid squid-openssl
    else
        missing "Squid is missing. Put a build with OpenSSL on PATH."
    fi
fi

if ! PATH=$PWD/build/prometheus/usr/bin:$PATH has promtool; then
    if can_use_apt; then
        "${apt[@]}" update
        packages=(prometheus)
        [ -z "$(apt-cache search --names-only '^promtool$')" ] || packages+=(promtool) # separate since Debian 13
        unpack build/prometheus "${packages[@]}"
    else
        missing "Prometheus is missing. Put prometheus and promtool on PATH."
    fi
fi

if ! has swtpm || ! has tpm2_quote; then
    if can_use_apt; then
        "${apt[@]}" update
        "${apt[@]}" install --no-install-recommends swtpm tpm2-tools libtss2-tcti-swtpm0
    else
        missing "swtpm or tpm2-tools is missing. Install them (apt-get install swtpm tpm2-tools), or put them on PATH."
    fi
fi

if ! PATH=$PWD/build/azurite/node_modules/.bin:$PATH has azurite-blob; then
    if has npm; then
        npm install --silent --no-audit --no-fund --ignore-scripts --prefix build/azurite azurite@3.35.0
    else
        missing "Azurite is missing. Install npm, which fetches it, or put azurite-blob on PATH."
    fi
fi

prefix=$PWD/build/services
lacking=()
for program in weed helm kubectl kube-apiserver etcd traefik; do
    PATH=$prefix/bin:$PATH has $program || lacking+=("$program")
done
if [ ${#lacking[@]} != 0 ]; then
    if conda=$(command -v micromamba || command -v mamba || command -v conda); then
        "$conda" create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge \
            'seaweedfs>=4.18' 'kubernetes-helm>=4' 'kubernetes-server>=1.34' 'kubernetes-client>=1.34' etcd 'traefik>=3'
    else
        missing "Missing: ${lacking[*]}. Install micromamba, which fetches them, or put them on PATH."
    fi
fi
exit $status
