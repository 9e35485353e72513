#!/usr/bin/env bash
# Prepares a Debian machine for `make test`: installs missing packages with apt-get, as root or through `sudo -n`. Without
# permission, it prints what to install and fails. If nothing is missing, it changes nothing and takes a second.
# Usage: bash scripts/prepare.sh
set -euo pipefail
cd "$(dirname "$0")/.."

say() { echo "prepare: $*"; }

python=${PYTHON:-python3}

has_program() { command -v "$1" > /dev/null 2>&1; }
has_venv() { "$python" -c 'import venv, ensurepip' 2> /dev/null; }
has_python_tests() { "$python" -c 'import test.mapping_tests' 2> /dev/null; }
has_python_header() {
    [ -f "$("$python" -c 'import sysconfig; print(sysconfig.get_path("include"))' 2> /dev/null)/Python.h" ]
}
has_sanitizers() {
    local out
    out=$(mktemp)
    echo 'int main(void) { return 0; }' | cc -x c -fsanitize=address,undefined - -o "$out" 2> /dev/null
    local status=$?
    rm -f "$out"
    return "$status"
}

has_rocksdb() { [ -e /usr/include/rocksdb/c.h ]; }
has_lmdb() { [ -e /usr/include/lmdb.h ]; }
has_hiredis() { [ -e /usr/include/hiredis/hiredis.h ]; }
has_postgres() { compgen -G "${CORERING_TEST_POSTGRES:-/usr/lib/postgresql/*/bin}/initdb" > /dev/null; }
has_exporter() { has_program prometheus-redis-exporter; }

# sbin is not on an ordinary user's PATH.
has_in_sbin() { PATH=$PATH:/usr/sbin:/sbin command -v "$1" > /dev/null 2>&1; }
has_mkfs() { has_in_sbin "mkfs.$1"; }

# Columns: check, Debian package, purpose.
needs() {
    cat << 'NEEDS'
has_program cc           |gcc            |C programs of the tests
has_program c++          |g++            |C++ programs of the tests
has_sanitizers           |gcc            |the C programs under AddressSanitizer
has_program readelf      |binutils       |the installation of the static library
has_program make         |make           |running the tests
has_program cmake        |cmake          |the test of the installed CMake package
has_program pkg-config   |pkg-config     |the test of the installed pkg-config file
has_program xz           |xz-utils       |the databases of earlier releases
has_program clang++      |clang          |comparing the C++ API with released versions
has_program shellcheck   |shellcheck     |linting shell scripts
has_program chromium     |chromium       |the console's tests
has_program promtool     |prometheus     |the tests of the alert rules and the dashboard
has_program valgrind     |valgrind       |the C programs under valgrind
has_program redis-cli    |redis-tools    |the README's commands
has_program openssl      |openssl        |the manual's certificate
has_program curl         |curl           |the manual's metrics example
has_program redis-server |redis-server   |the comparison of replies with Redis
has_hiredis              |libhiredis-dev |a C Redis client
has_exporter             |prometheus-redis-exporter |the Redis exporter test
has_postgres             |postgresql     |the example of two-phase commit
has_in_sbin ip           |iproute2       |the upgrade and growth runs of `make soak`
has_in_sbin nft          |nftables       |the same
has_program mmdebstrap   |mmdebstrap     |the test of the Debian packages in `make soak`
has_program doxygen      |doxygen        |the API reference in `make soak`
has_mkfs ext4            |e2fsprogs      |the tests on full and failing disks, where mounting is permitted
has_mkfs xfs             |xfsprogs       |the disk tests on copy-on-write file systems
has_mkfs btrfs           |btrfs-progs    |the disk tests on copy-on-write file systems
has_program "$python"    |python3        |the Python binding and its tests
has_venv                 |python3-venv   |the environment in which the Python wheel is tested
has_rocksdb              |librocksdb-dev |benchmarks against other engines
has_lmdb                 |liblmdb-dev    |benchmarks against other engines
has_python_header        |python3-dev    |the C side of the Python binding
NEEDS
    # The package is named after the version of Debian's interpreter.
    local version
    version=$(apt-cache depends python3 2> /dev/null | sed -n 's/^ *Depends: python\(3\.[0-9]*\)$/\1/p' || true)
    echo "has_python_tests |libpython${version:-3}-testsuite |CPython's tests of the mapping protocol"
}

# Sets `packages` and `reasons` to what is missing.
look() {
    packages=() reasons=()
    local check package reason
    while IFS='|' read -r check package reason; do
        package=${package// /}
        if ! eval "$check"; then
            packages+=("$package")
            reasons+=("$package, for $reason")
        fi
    done < <(needs)
}

# Debian starts a service on installation, unless this policy script forbids it.
POLICY=/usr/sbin/policy-rc.d

install_packages() {
    as_root=("$@")
    if [ ! -e "$POLICY" ]; then
        # Remove the policy even if the script is interrupted.
        trap '"${as_root[@]}" rm -f "$POLICY"' EXIT
        printf '#!/bin/sh\nexit 101\n' | "${as_root[@]}" tee "$POLICY" > /dev/null
        "${as_root[@]}" chmod 755 "$POLICY"
    fi
    local status=0
    {
        "${as_root[@]}" apt-get update -qq &&
            "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
                "${packages[@]}" > /dev/null
    } || status=$?
    local service
    for service in redis-server prometheus prometheus-redis-exporter postgresql; do
        [[ " ${packages[*]} " == *" $service "* ]] || continue
        # Only the binary is needed. Stop the service if an existing policy let it start, and keep it from starting at boot.
        if [ -d /run/systemd/system ]; then
            "${as_root[@]}" systemctl disable --now "$service.service" > /dev/null 2>&1 || true
        else
            "${as_root[@]}" service "$service" stop > /dev/null 2>&1 || true
        fi
    done
    return "$status"
}

if ! has_program cargo; then
    say "cargo is missing: install Rust 1.100 or later with rustup, and put ~/.cargo/bin into PATH" >&2
    exit 1
fi
for component in fmt clippy; do
    if ! cargo "$component" --version > /dev/null 2>&1; then
        name=${component/fmt/rustfmt}
        if ! { has_program rustup && rustup component add "$name"; }; then
            say "cargo $component is missing: rustup component add $name" >&2
            exit 1
        fi
    fi
done

look
if [ ${#packages[@]} -gt 0 ]; then
    if has_program apt-get && [ "$(id -u)" = 0 ]; then
        say "installing ${packages[*]}"
        install_packages env || say "apt-get failed" >&2
    elif has_program apt-get && has_program sudo && sudo -n true 2> /dev/null; then
        say "installing ${packages[*]} with sudo"
        install_packages sudo -n || say "apt-get failed" >&2
    fi
    look
fi
if [ ${#packages[@]} -gt 0 ]; then
    {
        say "missing:"
        printf '    %s\n' "${reasons[@]}"
        say "install it as root: apt-get install ${packages[*]}"
        has_venv && has_python_header || say "(to select another Python interpreter: PYTHON=/usr/bin/python3 make test)"
    } >&2
    exit 1
fi

# Reference servers newer than Debian's, from conda-forge. scripts/test-env.sh passes their paths to the tests.
for peer in redis-7.4 redis-8.8 valkey-9.1; do
    place=${CARGO_TARGET_DIR:-$PWD/target}/peers-conda/$peer program=${peer%-*}-server
    if [ ! -x "$place/bin/$program" ] && has_program micromamba; then
        say "installing $peer"
        micromamba create --yes --quiet --prefix "$place" --override-channels --channel conda-forge "$program=${peer#*-}" > /dev/null || true
    fi
    [ -x "$place/bin/$program" ] || echo "SKIPPED $peer: it needs micromamba and conda-forge" | tee -a "${CORERING_TEST_SKIPS:-/dev/null}"
done

# Without nextest, the Rust tests run one program at a time. Building it from source takes longer than it saves.
tools=${CARGO_TARGET_DIR:-$PWD/target}/nextest-conda
if ! PATH=$PATH:$tools/bin cargo nextest --version > /dev/null 2>&1 && has_program micromamba; then
    say "installing cargo-nextest"
    micromamba create --yes --quiet --prefix "$tools" --override-channels --channel conda-forge cargo-nextest > /dev/null || true
fi

# Debian's Node.js is too old for the clients and the browser tests.
has_node() { (. scripts/test-env.sh && node -e 'process.exit(parseInt(process.versions.node) < 26 ? 1 : 0)') 2> /dev/null; }
if ! has_node && has_program micromamba; then
    say "installing Node.js"
    micromamba create --yes --quiet --prefix "${CARGO_TARGET_DIR:-$PWD/target}/node-conda" --override-channels --channel conda-forge nodejs=26 > /dev/null || true
fi
has_node || { say "Node.js 26 or later is missing: install it, or micromamba" >&2; exit 1; }

# Report problems that no package fixes now, before they fail a hundred tests.
if [ "$(cat /proc/sys/kernel/io_uring_disabled 2> /dev/null || echo 0)" = 2 ]; then
    say "io_uring is disabled: run sysctl kernel.io_uring_disabled=0 (in a container: on the host)" >&2
    exit 1
fi
locked=$(ulimit -H -l)
if [ "$locked" != unlimited ] && [ "$locked" -lt 8192 ] && [ "$(id -u)" != 0 ]; then
    say "only $locked KiB of memory may be locked, too little for the io_uring rings of several shards: raise 'memlock' in" \
        "/etc/security/limits.conf to 65536, or give the container --ulimit memlock=67108864" >&2
    exit 1
fi
say "all test prerequisites are installed"
