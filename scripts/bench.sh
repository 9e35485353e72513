#!/usr/bin/env bash
# The comparison with peers and with the machine's limits: builds what is measured, makes the Python environment, measures, prints the
# table, and writes benches/results/*.json, benches/results/REPORT.md and the tables of docs/performance.md.
#
# Usage: bash scripts/bench.sh [--no-build] quick|full [--resume] [--free-only] [--rounds N] [core | embedded | a workload or group ...]
#        bash scripts/bench.sh quick changes      only the daemon's instructions and benches/results/CHANGES.md
#        bash scripts/bench.sh quick|full steady  the steady state beside a tuned RocksDB, in 1 or 3 rounds: benches/results/STEADY.md
#
# --no-build measures what target/release holds.
# What cannot be measured (a library, a server or the network is missing) is said in the table, and the rest goes on.
# CORERING_BENCH_DIR: where databases lie meanwhile; on a real disk.
# ROCKSDB_PREFIX: the RocksDB for `steady`; by default micromamba installs one. benches/steady/run.py has more options.
set -euo pipefail
cd "$(dirname "$0")/.."
root=$PWD
build=yes
if [ "${1:-}" = --no-build ]; then
    build=no
    shift
fi
size=${1:-quick}
shift || true

target=${CARGO_TARGET_DIR:-$root/target}
# Several engines at once lock memory for their rings.
ulimit -S -l "$(ulimit -H -l)" 2> /dev/null || true
# Settings of the daemon that happen to be in the environment must not reach the servers that are measured.
# shellcheck source=scripts/test-env.sh
source scripts/test-env.sh

# All at once: alone, each would choose other features of what they share, and compile the engine again.
[ $build = no ] || cargo build --release -p corering -p corering-ffi -p corering-peers || {
    echo "bench: the peers need RocksDB's and LMDB's libraries: apt-get install librocksdb-dev liblmdb-dev" >&2
    exit 1
}

if [ $# = 0 ] || [ "$*" = changes ]; then
    "${PYTHON:-python3}" benches/server/changes.py | tee "$target/CHANGES.md" && mv "$target/CHANGES.md" benches/results/
    "${PYTHON:-python3}" benches/server/count.py || echo "bench: the daemon's instructions are not those of benches/instructions.toml" >&2
    [ $# = 0 ] || exit 0
fi

# `steady` has a driver of its own, and runs only if it is named. The other arguments are left for `peers`.
if [[ " $* " == *" steady "* ]]; then
    rounds=1 others=() only_steady=yes previous=
    [ "$size" != full ] || rounds=3
    for word in "$@"; do
        case $previous:$word in
            --rounds:* | *:--rounds=*) rounds=${word#--rounds=} ;;
            *:steady | *:--*) ;;
            *) only_steady=no ;;
        esac
        [ "$word" = steady ] || others+=("$word")
        previous=$word
    done
    "${PYTHON:-python3}" benches/steady/run.py compare --rounds "$rounds" | tee "$target/STEADY.md"
    mv "$target/STEADY.md" benches/results/
    [ $only_steady = no ] || exit 0
    set -- "${others[@]}"
fi

# Our binding beside those of the peers. Its extension module is linked with the libcorering.so built above: a wheel would compile the
# engine again.
prepare_python() {
    local python=$environment/bin/python packages headers
    if [ ! -e "$environment/ready" ]; then
        "${PYTHON:-python3}" -m venv "$environment" &&
            timeout 900 "$python" -m pip --disable-pip-version-check --quiet install lmdb rocksdict cffi &&
            touch "$environment/ready" || return
    fi
    packages=$("$python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
    headers=$("$python" -c 'import sysconfig; print(sysconfig.get_path("include"))')
    mkdir -p "$packages/corering" && cp bindings/python/python/corering/*.py "$packages/corering/" || return
    [ "$target/release/libcorering.so" -nt "$packages/corering/_native.so" ] || [ $build = yes ] || return 0
    # The library is looked up by its soname, which the build directory has no file for.
    ln -sf "$(realpath "$target/release/libcorering.so")" \
        "$environment/$(objdump -p "$target/release/libcorering.so" | awk '$1 == "SONAME" { print $2 }')" &&
        "$python" bindings/python/emit.py include bindings/python/src "$environment/_native.c" &&
        "${CC:-cc}" -O3 -w -shared -fPIC -I"$headers" -Iinclude -Ibindings/python/src "$environment/_native.c" bindings/python/src/*.c \
            -L"$target/release" -lcorering -Wl,-rpath,"$(realpath "$environment")" -o "$packages/corering/_native.so"
}

# Only if something of it is measured: nothing was named, or Python was.
names=" $* "
environment=$target/bench-python
if [[ $names == *python* || $names == *embedded* || $names == *" core "* || ! $names =~ \ [a-z][a-z0-9_]*\  ]]; then
    if prepare_python; then
        export CORERING_BENCH_PYTHON=$environment/bin/python
    else
        echo "bench: no Python environment; its workloads fail" >&2
    fi
fi

exec "$target/release/peers" run --size "$size" "$@"
