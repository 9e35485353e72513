#!/usr/bin/env bash
# Runs cargo on the one development build that `make check`, `t`, `quick` and `test` share.
# Usage: bash scripts/cargo.sh build|clippy|doc|test "PACKAGE ..."|all [arguments of cargo]
#
# Any other choice of features would compile the libraries, the engine and the daemon again.
# CORERING_JOBS: how many programs cargo compiles at once.
set -euo pipefail
cd "$(dirname "$0")/.."

verb=$1 packages=$2
shift 2

# CI builds everything once, so the incremental cache would only cost time.
[ "${CI:-}" != true ] || export CARGO_INCREMENTAL=0
[ -z "${CORERING_JOBS:-}" ] || export CARGO_BUILD_JOBS=$CORERING_JOBS

export RUSTC_WRAPPER=${RUSTC_WRAPPER:-$PWD/scripts/rustc-tests.sh}

# Every selection gets the engine as programs link it, plus the canaries: planted bugs that tests must find.
selection=(--no-default-features --features corering-features/canaries)
if [ "$packages" = all ]; then
    selection+=(--workspace)
else
    for package in $packages corering-features; do selection+=(-p "$package"); done
fi

[ "$verb" = test ] || exec cargo "$verb" "${selection[@]}" "$@"

# Several engines at once lock memory for their rings.
ulimit -S -l "$(ulimit -H -l)" 2> /dev/null || true
# shellcheck source=scripts/test-env.sh
. scripts/test-env.sh
# nextest runs all test programs at once, with a time limit for each test. It does not run examples in docs.
if [[ " $* " != *" --doc "* ]] && cargo nextest --version > /dev/null 2>&1; then
    exec cargo nextest run "${selection[@]}" "$@"
fi
exec cargo test --no-fail-fast "${selection[@]}" "$@"
