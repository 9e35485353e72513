#!/usr/bin/env bash
# Runs the C, C++ and Python suites against other backends than a directory, after `make test` has built them.
# Usage: bash scripts/backends.sh part|whole [shared] [server] [cluster] [grown] [three-grown] [partitions] (default: all)
#
# `make test` runs a part, and `make soak` the whole.
# PYTHON: an interpreter with the package and the tests' dependencies. `partitions` needs user namespaces.
set -euo pipefail
cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-$PWD/target}
python=${PYTHON:-$target/python-test/clean/bin/python}
built=$target/backends
export CORERING_TEST_SERVER=$target/debug/corering CORERING_TEST_PROGRAMS=$built
case ${1:-} in
    part) tests=(tests/native_suites.py::test_suite\[{basic.c,services.cpp}.test\] tests/test_{same_as_directory,transactions,watch}.py)
        tests+=(tests/test_prepared.py::test_a_load_{over_groups_waits_only_for_its_own_keys,that_one_group_refuses_commits_in_none})
        tests+=(tests/test_prepared.py::test_a_failed_prepare_holds_no_key)
        tests+=(tests/test_caching.py::test_a_value_beyond_the_limit_is_refused_and_evicts_nothing) ;;
    whole) tests=(tests/native_suites.py) && for file in bindings/python/tests/test_*.py; do tests+=("${file#bindings/python/}"); done ;;
    *) echo "usage: backends.sh part|whole [backend ...]" >&2; exit 2 ;;
esac
shift
[ $# -gt 0 ] || set -- shared server cluster grown three-grown partitions

mkdir -p "$built"
ln -sf "$target/debug/libcorering.so" "$built/libcorering.so.0"
cc -shared -fPIC -D_GNU_SOURCE -Iinclude bindings/c/tests/backend.c -o "$built/backend.so"
for source in bindings/c/tests/{basic,cursors,load,options,ranges,services,updates}.c bindings/cpp/tests/{accidents,basic,embedded,services}.cpp; do
    program=$built/${source##*/}.test
    [[ ${tests[0]} = tests/native_suites.py || ${tests[*]} = *"[${program##*/}]"* ]] || continue
    [ -e "$program" ] && [ -z "$(find "$source" include bindings/c/tests/check.h -newer "$program")" ] && continue
    if [[ $source = *.cpp ]]; then compiler=(c++ -std=c++17); else compiler=(cc); fi
    "${compiler[@]}" -D_GNU_SOURCE -pthread -Iinclude "$source" -o "$program" "$built/libcorering.so.0" -Wl,-rpath,"$built"
done

cd bindings/python
# A background job ignores SIGINT, which the tests of Ctrl-C need.
pytest=(env --default-signal=INT "$python" -m pytest -q -p no:cacheprovider)
status=0
for backend; do
    echo "backends: $backend"
    if [ "$backend" = partitions ]; then
        unshare --map-root-user --net "${pytest[@]}" tests/partitions.py || status=1
    else
        CORERING_TEST_BACKEND=$backend "${pytest[@]}" "${tests[@]}" || status=1
    fi
done
exit $status
