#!/usr/bin/env bash
# Checks the locked dependencies against the RustSec advisory database, with the exceptions in deny.toml. Skipped if the
# database is unreachable. Usage: bash scripts/advisories.sh
set -euo pipefail
cd "$(dirname "$0")/.."
tools=${CARGO_TARGET_DIR:-$PWD/target}/deny-tools
database=https://github.com/RustSec/advisory-db

if ! GIT_TERMINAL_PROMPT=0 timeout 20 git ls-remote "$database" HEAD > /dev/null 2>&1; then
    echo "SKIPPED advisories: $database is unreachable" | tee -a "${CORERING_TEST_SKIPS:-/dev/null}"
    exit 0
fi
PATH=$PATH:$tools/bin
command -v cargo-deny > /dev/null || cargo install --quiet --locked --debug --root "$tools" cargo-deny
cargo deny --locked check advisories
