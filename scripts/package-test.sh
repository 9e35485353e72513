#!/usr/bin/env bash
# Builds packages, installs each in a clean root or environment outside the checkout, and uses it there.
# Usage: bash scripts/package-test.sh [deb] [wheel] [sources] [sdist] [crates] [image] (default: all)
#
# deb      needs mmdebstrap, and root or user namespaces. It installs the host's release from the host's apt sources.
# sources  compiles nothing: it checks that the sdist and the crates can be packed, and that their dependencies resolve.
# With CORERING_BUILT and CORERING_WHEEL (docs/packages.md), `deb` and `wheel` compile nothing either.
set -euo pipefail
shopt -s nullglob
root=$(cd "$(dirname "$0")/.." && pwd)
top=$(mktemp -d)
trap 'rm -rf "$top"' EXIT
export PIP_DISABLE_PIP_VERSION_CHECK=1

package() { CORERING_DIST=$PWD bash "$root/scripts/package.sh" "$@"; }
use_server() { bash "$root/packaging/tests/server.sh" "$1" serve --dir data; }
skip() { echo "SKIPPED package-$part: $*" | tee -a "${CORERING_TEST_SKIPS:-/dev/null}"; exit; }

install_and_use_library() {
    "${PYTHON:-python3}" -m venv venv
    env -u CARGO_TARGET_DIR venv/bin/pip --quiet install "$1"
    venv/bin/python -c $'import corering\nwith corering.open("embedded") as db: db[b"a"] = b"1"'
    venv/bin/python -c $'import corering\nwith corering.open("embedded") as db: assert db[b"a"] == b"1"'
}

# Unpacks the crates, and lets them find each other as they would in a registry.
unpack_crates() {
    local file
    mkdir .cargo crates
    echo '[patch.crates-io]' > .cargo/config.toml
    for file in *.crate; do
        tar -xf "$file" -C crates
        mv "crates/${file%.crate}" "crates/${file%-*}"
        echo "${file%-*}.path = '$PWD/crates/${file%-*}'" >> .cargo/config.toml
    done
}

test_deb() {
    command -v mmdebstrap > /dev/null || skip "it needs mmdebstrap"
    package deb
    cp "$root"/packaging/tests/*.sh "$root/bindings/c/examples/hello.c" .
    local source sources=()
    for source in /etc/apt/sources.list /etc/apt/sources.list.d/{debian,ubuntu}.sources; do [ ! -s "$source" ] || sources+=("$source"); done
    apt-config dump Acquire::http Acquire::https > "$top/apt.conf"
    mmdebstrap --variant=apt --format=null --aptopt="$top/apt.conf" --customize-hook="sync-in $PWD /mnt" \
        --customize-hook='env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin chroot "$1" bash /mnt/deb.sh' \
        "$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)" - "${sources[@]}"
}

test_wheel() {
    package wheel
    install_and_use_library ./*.whl
    venv/bin/corering check embedded
    use_server venv/bin/corering
    venv/bin/corering man-pages man
    grep -q 'requirepass' man/corering-serve.1
    venv/bin/corering completions bash | bash -n
    local promised needed
    promised=$(echo ./*.whl | grep -oP 'manylinux_2_\K\d+' | sort -rn | tail -n 1)
    needed=$(readelf --version-info venv/bin/corering venv/lib/*/site-packages/corering/*.so | grep -oP 'GLIBC_2\.\K\d+' | sort -n | tail -n 1)
    echo "the tag promises glibc 2.$promised, and the binaries need 2.$needed"
    [ "$needed" -le "$promised" ]
}

test_sources() {
    package sdist
    tar -xf ./*.tar.gz
    cmp corering-*/bindings/python/include/corering.h "$root/include/corering.h"
    (cd corering-*/bindings/python && cargo tree --quiet --features extension > /dev/null)
    package crates --quiet --allow-dirty --no-verify
    unpack_crates
    (cd crates/corering && cargo tree --quiet > /dev/null)
}

test_sdist() {
    package sdist
    install_and_use_library ./*.tar.gz
}

test_crates() {
    package crates --allow-dirty
    unpack_crates
    env -u CARGO_TARGET_DIR cargo install --debug --path crates/corering --root installed
    use_server installed/bin/corering
}

test_image() {
    docker info > /dev/null 2>&1 || skip "it needs a Docker engine"
    CORERING_REQUIREPASS=$(openssl rand -hex 24) CLUSTER_SECRET=$(openssl rand -hex 32)
    # Ports of 0 are chosen by Docker.
    export CORERING_REQUIREPASS CLUSTER_SECRET REDISCLI_AUTH=$CORERING_REQUIREPASS {PORT,CONSOLE_PORT}_{1,2,3}=0
    compose() { docker compose --project-name "corering-test-$$" --file "$root/packaging/docker/compose.yaml" "$@"; }
    call() { redis-cli -p "$(compose port "$1" 6380 | cut -d : -f 2)" "${@:2}"; }
    until_prints() {
        for _ in {1..120}; do
            [[ $("${@:2}") != *"$1"* ]] || return 0
            sleep 1
        done
        return 1
    }
    trap 'compose down --volumes --rmi local' EXIT
    compose up --build --detach
    until_prints --join compose exec -T node1 corering cluster start
    until_prints '1 of 3 voters' compose exec -T node3 corering cluster
    [ "$(call node2 set greeting hello)" = OK ]
    compose kill node1
    until_prints hello call node3 get greeting
}

[ $# != 0 ] || set -- deb wheel sources sdist crates image
for part in "$@"; do
    declare -F "test_$part" > /dev/null || { echo "package-test: unknown part '$part'" >&2; exit 2; }
    (
        cd "$(mktemp -d -p "$top")"
        "test_$part"
        echo "package-test: $part: ok"
    )
done
