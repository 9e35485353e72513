#!/usr/bin/env bash
# Runs everything that is tested, step by step, and stops at the first that fails. The last line counts the steps:
# "N passed, N failed". Usage: bash scripts/test.sh [the name of a step ...]
#
# CORERING_JOBS: how many programs cargo compiles at once.
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1
root=$PWD

# No step may take longer, so that a test that hangs is named rather than waited for.
STEP_SECONDS_MAX=2400

target=${CARGO_TARGET_DIR:-$root/target}
logs=$target/test-logs
mkdir -p "$logs"
jobs=()
[ -z "${CORERING_JOBS:-}" ] || jobs=("-j$CORERING_JOBS")
# Several engines at once lock memory for their rings.
ulimit -S -l "$(ulimit -H -l)" 2> /dev/null || true
# Settings of the daemon that happen to be in the environment must not reach the servers under test.
for name in $(compgen -e CORERING_); do
    case $name in CORERING_TEST_* | CORERING_BENCH_DIR) ;; *) unset "$name" ;; esac
done
# A whole run builds everything once: what cargo would keep for the next change costs more to write than it gives.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}

step_prepare() { bash scripts/prepare.sh; }
step_format() { cargo fmt --all --check; }
# Always of the whole workspace, and with the mistakes that tests can plant in the engine: for another choice of packages or
# features cargo would build the libraries, the engine and the daemon again. Whatever clippy finds fails the build.
of_all() {
    RUSTC_WORKSPACE_WRAPPER=$root/scripts/linting-rustc.sh cargo "$1" "${jobs[@]}" --workspace --features corering-sim/canaries "${@:2}"
}
step_rust() { of_all test --no-fail-fast; }
# The daemon and the library as the tests have them. Once in a run: even with nothing to do, cargo would wait for the work ahead.
built=''
build_debug() { [ -n "$built" ] || of_all build --all-targets; }
step_build() { build_debug; }
# Instructions of the steps of a put and a get, which no busy machine changes.
build_count() { cargo build "${jobs[@]}" --profile count -p corering-benches --bin count; }
step_count() { build_count && "$target/count/count"; }
step_scripts() { bash scripts/lint.sh scripts && "${PYTHON:-python3}" scripts/notices.py --check; }
# The wheel with the engine's checks on, and not optimised: that would take longer than all its tests.
export MATURIN_PEP517_ARGS="--profile plain"
step_python() { build_debug && CORERING_TEST_SERVER=$target/debug/corering sh scripts/python-test.sh; }
step_node() { build_debug && CORERING_TEST_SERVER=$target/debug/corering bash scripts/node-test.sh; }
# What programs written for a release rely on; the package for Python is the one that the step `python` installed.
build_doc() { cargo doc "${jobs[@]}" -p corering-engine --no-deps; }
step_surface() {
    build_debug && build_doc &&
        "${PYTHON:-python3}" scripts/surface compare --built "$target/debug" --rustdoc "$target/doc/corering_engine" \
            --python "$target/python-test/clean/bin/python"
}
step_install() { build_debug && CORERING_BUILT=$target/debug sh scripts/install-test.sh; }
step_readme() {
    build_debug && "${PYTHON:-python3}" scripts/readme-test.py && "${PYTHON:-python3}" scripts/manual-test.py
}
# C and C++ are compiled and run by the tests of the crate corering-ffi, in the step `rust`.
all_steps=(prepare format scripts build rust python node install readme count surface)

steps=("$@")
summary=()
[ $# != 0 ] || steps=("${all_steps[@]}")
for step in "${steps[@]}"; do
    if ! declare -F "step_$step" > /dev/null; then
        echo "test: there is no step '$step'; there are: ${all_steps[*]}" >&2
        exit 2
    fi
done

for step in "${all_steps[@]}"; do export -f "step_${step?}"; done
export -f of_all build_debug build_count build_doc
export root target built

# Each in a process group of its own, so that what it started ends with it.
running='' ahead=''
trap 'kill -TERM $running $ahead 2> /dev/null' EXIT
trap 'exit 130' INT TERM

# Begins these commands in the background, at this niceness.
begin() {
    # Arrays are not exported; and a job in the background would hand down that it ignores the keyboard's signals.
    timeout --kill-after=10 "$STEP_SECONDS_MAX" nice -n "$1" env --default-signal=INT,QUIT \
        bash -c "set -uo pipefail; jobs=(${jobs[*]}); $2" < /dev/null &
}

run() {
    begin 0 "step_$1" > >(tee "$logs/$1.log") 2>&1
    running=$!
    wait "$running"
    local status=$?
    running=
    return "$status"
}

# The first steps wait for downloads, and tests for disks, sockets and clocks. The processors' spare time goes to what later steps
# build, which find it done. They build it themselves otherwise, and tell what is wrong with it.
work_ahead_of() {
    case $1 in
        prepare) begin 19 build_debug ;;
        rust) begin 19 "build_doc; build_count" ;;
        *) return ;;
    esac >> "$logs/ahead.log" 2>&1
    ahead=$!
}

# How many tests the step's log tells of, by cargo, by pytest and by node.
tests_in() {
    awk '/^# pass [0-9]+$/ { n += $3 }
         /^test result: / { for (i = 2; i <= NF; i++) if ($i ~ /^passed/) n += $(i - 1) }
         /^=* ?[0-9].* passed.* in [0-9.]+s/ { for (i = 2; i <= NF; i++) if ($i ~ /^passed/) n += $(i - 1) }
         END { print n + 0 }' "$1"
}

passed=0 failed=0 tests=0
began=$SECONDS
rm -f "$logs/ahead.log"
for step in "${steps[@]}"; do
    echo "== $step"
    start=$SECONDS
    [ $# != 0 ] || work_ahead_of "$step"
    run "$step"
    status=$?
    seconds=$((SECONDS - start))
    # What tee still writes.
    sleep 0.1
    count=$(tests_in "$logs/$step.log")
    tests=$((tests + count))
    line=$(printf '%-8s %5d s' "$step" "$seconds")
    [ "$count" = 0 ] || line+="   $count tests"
    if [ "$status" = 0 ]; then
        passed=$((passed + 1))
        [ "$step" != build ] || built=yes
        summary+=("$line")
        echo "== $step: passed in $seconds s"
    else
        failed=1
        why="exit status $status"
        [ "$status" != 124 ] || why="stopped after $STEP_SECONDS_MAX s"
        summary+=("$line   FAILED, $why; its output: $logs/$step.log")
        break
    fi
done

echo "== summary"
printf '%s\n' "${summary[@]}"
echo "all      $(printf '%5d' $((SECONDS - began))) s   $tests tests"
if [ "$failed" = 1 ]; then
    left=$((${#steps[@]} - passed - 1))
    [ "$left" = 0 ] || echo "$left steps were not run"
    echo "test: step '$step' failed ($why); again: bash scripts/test.sh $step"
fi
echo "$passed passed, $failed failed"
exit "$failed"
