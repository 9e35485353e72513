#!/usr/bin/env bash
# Runs the C, C++ and Python suites against other backends than a directory, after `make test` has built them.
# Usage: bash scripts/backends.sh [shared] [server] [cluster] [grown] [partitions]
#
# PYTHON: an interpreter with the package and the tests' dependencies. `partitions` needs user namespaces.
set -euo pipefail
cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-$PWD/target}
python=${PYTHON:-$target/python-test/clean/bin/python}
built=$target/backends
export CORERING_TEST_SERVER=$target/debug/corering CORERING_TEST_PROGRAMS=$built PYTHONDONTWRITEBYTECODE=1
[ $# -gt 0 ] || set -- shared server cluster grown partitions

bash scripts/cargo.sh build "corering corering-ffi"
mkdir -p "$built"
ln -sf "$target/debug/libcorering.so" "$built/libcorering.so.0"
cc -shared -fPIC -D_GNU_SOURCE -Iinclude bindings/c/tests/backend.c -o "$built/backend.so"
for source in bindings/c/tests/{basic,cursors,load,options,ranges,services,updates}.c bindings/cpp/tests/{accidents,basic,embedded,services}.cpp; do
    program=$built/${source##*/}.test
    [ -e "$program" ] && [ -z "$(find "$source" include bindings/c/tests/check.h -newer "$program")" ] && continue
    if [[ $source = *.cpp ]]; then compiler=(c++ -std=c++17); else compiler=(cc); fi
    "${compiler[@]}" -D_GNU_SOURCE -pthread -Iinclude "$source" -o "$program" "$built/libcorering.so.0" -Wl,-rpath,"$built"
done

cd bindings/python
pytest=("$python" -m pytest -q -p no:cacheprovider)
status=0
for backend; do
    if [ "$backend" = partitions ]; then
        unshare --map-root-user --net "${pytest[@]}" tests/partitions.py || status=1
    else
        CORERING_TEST_BACKEND=$backend "${pytest[@]}" tests/native_suites.py tests/test_*.py || status=1
    fi
done
exit $status
