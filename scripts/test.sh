#!/usr/bin/env bash
# Runs all test steps, the later ones two at a time, and stops at the first failure. The last line counts the steps: "N passed, N failed".
# Usage: bash scripts/test.sh [step ...]
#
# CORERING_JOBS sets the number of parallel cargo jobs. With CI=true a skipped check fails the run, unless
# scripts/allowed-skips.txt lists it.
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1
root=$PWD

# The timeout per step, so that a hung test is reported instead of blocking the run.
STEP_SECONDS_MAX=3600

target=${CARGO_TARGET_DIR:-$root/target}
logs=$target/test-logs
mkdir -p "$logs"
[ -z "${CORERING_JOBS:-}" ] || export CARGO_BUILD_JOBS=$CORERING_JOBS
# For maturin; the same setting as in scripts/cargo.sh.
[ "${CI:-}" != true ] || export CARGO_INCREMENTAL=0
# Engines that run concurrently each lock memory for their io_uring rings.
ulimit -S -l "$(ulimit -H -l)" 2> /dev/null || true
export PYTEST_ADDOPTS="${PYTEST_ADDOPTS:-} --durations=20"
# Each check that cannot run here adds a line "SKIPPED name: reason".
export CORERING_TEST_SKIPS=$logs/skipped
: > "$CORERING_TEST_SKIPS"

step_prepare() { bash scripts/prepare.sh; }
step_format() { cargo fmt --all --check; }
step_scripts() { bash scripts/lint.sh scripts features && "${PYTHON:-python3}" scripts/notices.py --check; }
step_advisories() { bash scripts/advisories.sh; }
# Builds the daemon and the library for the tests. Once per run: even a no-op build would wait for the background build's lock.
built=''
build_debug() { [ -n "$built" ] || bash scripts/cargo.sh build all --all-targets; }
step_build() { build_debug; }
step_clippy() { bash scripts/lint.sh clippy; }
# C and C++ are compiled and run by the tests of the crate corering-ffi.
step_rust() { bash scripts/cargo.sh test all --tests && bash scripts/cargo.sh test all --doc; }
# The wheel links the engine of the development build, with its assertions.
export MATURIN_PEP517_ARGS="--profile dev --features extension,development"
step_python() { build_debug && CORERING_TEST_SERVER=$target/debug/corering sh scripts/python-test.sh; }
step_topologies() { bash scripts/topologies.sh part; }
# This step uses the package from the step `python`.
step_backends() { build_debug && bash scripts/backends.sh part shared server cluster three-grown; }
step_node() { build_debug && CORERING_TEST_SERVER=$target/debug/corering bash scripts/node-test.sh; }
step_readme() {
    build_debug && "${PYTHON:-python3}" scripts/readme-test.py && "${PYTHON:-python3}" scripts/manual-test.py
}
# These steps run each release's tests and compare the public API with each release. Both use the package from the step `python`.
step_released() { build_debug && "${PYTHON:-python3}" scripts/released-test.py "$target/debug" "$target/python-test/clean/bin/python"; }
step_surface() {
    bash scripts/cargo.sh clippy corering-engine --features corering-engine/simulator --test released_paths -- -D warnings &&
        build_debug && bash scripts/cargo.sh doc corering-engine --no-deps &&
        "${PYTHON:-python3}" scripts/surface compare --built "$target/debug" --rustdoc "$target/doc/corering_engine" \
            --python "$target/python-test/clean/bin/python"
}
# Builds the C library as shipped, and the instruction counter. Only `make soak` builds the daemon in the release profile.
# The engine has the daemon's raft-rs, as in `make`. The library's own crate gets line tables, to test their installation.
build_release() {
    cargo build --release -p corering-ffi -p corering-benches --lib --bin count --features corering-engine/raft-rs \
        --config 'profile.release.package.corering-ffi.debug = "line-tables-only"'
}
step_install() {
    local mixed=$target/install-test
    build_debug && build_release && mkdir -p "$mixed" &&
        ln -sf "$target/debug/corering" "$target"/release/libcorering.{so,a} "$mixed" && CORERING_BUILT=$mixed sh scripts/install-test.sh
}
# Instruction counts for the stages of a put and a get. They do not depend on machine load.
step_count() { build_release && "$target/release/count" | awk '{ print } /^SKIPPED/ { print >> ENVIRON["CORERING_TEST_SKIPS"] }'; }

# The steps before and after a `/` run at the same time, because they often wait for disks, sockets and timers.
phases=(
    'prepare format scripts advisories build rust'
    'python / topologies clippy node'
    'backends install count / released readme surface'
)
read -ra all_steps <<< "${phases[*]//\//}"
[ $# = 0 ] || phases=("$*")
read -ra steps <<< "${phases[*]//\//}"
for step in "${steps[@]}"; do
    if ! declare -F "step_$step" > /dev/null; then
        echo "test: unknown step '$step'; the steps are: ${all_steps[*]}" >&2
        exit 2
    fi
done

for step in "${all_steps[@]}"; do export -f "step_${step?}"; done
export -f build_debug build_release
export root target built

# Each step has its own process group, so that its children are killed with it.
set_traps() {
    trap 'kill -TERM $(jobs -pr) 2> /dev/null' EXIT
    trap 'exit 130' INT TERM
}
set_traps

# Starts a command ($3) in the background, with a niceness ($1) and a timeout ($2; 0 for none).
begin() {
    # Background jobs ignore SIGINT and SIGQUIT, and their children would inherit that.
    timeout --kill-after=10 "$2" nice -n "$1" env --default-signal=INT,QUIT \
        bash -c "set -uo pipefail; . scripts/test-env.sh; $3" < /dev/null &
}

run() {
    begin 0 "$STEP_SECONDS_MAX" "step_$1" > >(tee "$logs/$1.log") 2>&1
    wait "$!"
}

# The first steps wait for downloads, and tests wait for disks, sockets and timers. Use the idle CPU to prebuild for later steps.
# If a prebuild fails or is unfinished, the later step builds the rest itself and reports any errors.
# A prebuild has no timeout: it may get little CPU for many steps, and a kill would discard the crate that it is compiling.
work_ahead_of() {
    case $1 in
        prepare) begin 5 0 build_debug ;;
        build) begin 19 0 build_release ;;
        *) return ;;
    esac >> "$logs/ahead.log" 2>&1
}

# Counts the passed tests in a step's log, from the summaries of cargo, nextest, pytest and node.
tests_in() {
    awk '/^# pass [0-9]+$/ { n += $3 }
         /^test result: |^ *Summary \[/ { for (i = 2; i <= NF; i++) if ($i ~ /^passed/) n += $(i - 1) }
         /^=* ?[0-9].* passed.* in [0-9.]+s/ { for (i = 2; i <= NF; i++) if ($i ~ /^passed/) n += $(i - 1) }
         END { print n + 0 }' "$1"
}

# Runs steps in order, until any step has failed. Each leaves its exit status and its time in a file.
run_in_order() {
    local step start status
    for step; do
        [ ! -e "$logs/failed" ] || break
        echo "== $step"
        start=$SECONDS
        [ "${#phases[@]}" = 1 ] || work_ahead_of "$step"
        run "$step"
        status=$?
        echo "$status $((SECONDS - start))" > "$logs/$step.result"
        # Let tee finish writing.
        sleep 0.1
        if [ "$status" = 0 ]; then
            [ "$step" != build ] || built=yes
            echo "== $step: passed in $((SECONDS - start)) s"
        else
            touch "$logs/failed"
        fi
    done
}

began=$SECONDS
rm -f "$logs"/{ahead.log,failed,*.result}
for phase in "${phases[@]}"; do
    beside=
    read -ra first <<< "${phase%/*}"
    if [[ $phase = */* ]]; then
        read -ra second <<< "${phase#*/}"
        (set_traps && run_in_order "${second[@]}") > "$logs/beside.log" &
        beside=$!
    fi
    run_in_order "${first[@]}"
    [ -z "$beside" ] || { wait "$beside"; cat "$logs/beside.log"; }
done

passed=0 failed=0 tests=0 ran=() summary=()
for step in "${steps[@]}"; do
    [ -e "$logs/$step.result" ] || continue
    read -r status seconds < "$logs/$step.result"
    count=$(tests_in "$logs/$step.log")
    tests=$((tests + count))
    line=$(printf '%-10s %5d s' "$step" "$seconds")
    [ "$count" = 0 ] || line+="   $count tests"
    if [ "$status" = 0 ]; then
        passed=$((passed + 1))
    else
        failed=$((failed + 1)) failed_step=$step why="exit status $status"
        [ "$status" != 124 ] || why="timed out after $STEP_SECONDS_MAX s"
        line+="   FAILED, $why; log: $logs/$step.log"
    fi
    ran+=("$step") summary+=("$line")
done

slowest=$(for step in "${ran[@]}"; do awk -f scripts/slowest-tests.awk "$logs/$step.log"; done | sort -rn | sed 20q)
[ -z "$slowest" ] || printf '== the slowest tests\n%s\n' "$slowest"
echo "== summary"
printf '%s\n' "${summary[@]}"
sort -u "$CORERING_TEST_SKIPS"
if [ "$failed" = 0 ] && [ "${CI:-}" = true ]; then
    refused=$(awk 'NR == FNR { allowed[$1 ":"]; next } !($2 in allowed)' scripts/allowed-skips.txt "$CORERING_TEST_SKIPS")
    if [ -n "$refused" ]; then
        echo "test: CI may skip only what scripts/allowed-skips.txt lists; it skipped: $refused"
        echo "$passed passed, 1 failed"
        exit 1
    fi
fi
echo "all        $(printf '%5d' $((SECONDS - began))) s   $tests tests"
if [ "$failed" != 0 ]; then
    echo "== the end of $failed_step.log"
    tail -n 40 "$logs/$failed_step.log" | cut -c 1-400
    panics=$(grep -A 2 --no-group-separator "^ *thread '.*panicked at" "$logs/$failed_step.log" | awk '!seen[$0]++' | sed 60q | cut -c 1-400)
    [ -z "$panics" ] || printf '== the panics in %s.log\n%s\n' "$failed_step" "$panics"
    left=$((${#steps[@]} - passed - failed))
    [ "$left" = 0 ] || echo "$left steps were not run"
    echo "test: step '$failed_step' failed ($why); to rerun it: bash scripts/test.sh $failed_step"
fi
echo "$passed passed, $failed failed"
[ "$failed" = 0 ]
