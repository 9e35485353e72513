#!/usr/bin/env bash
# `make run`: serves the release build if there is one, else a build that is optimised without LTO. Either is brought up to date first.
set -euo pipefail
cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-target}
if [ -x "$target/release/corering" ]; then
    bash scripts/build.sh > /dev/null
    exec "$target/release/corering" serve
fi
exec cargo run --profile quick -p corering -- serve
