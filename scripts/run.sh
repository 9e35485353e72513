#!/usr/bin/env bash
# `make run`: starts the release build if one exists, otherwise one that builds sooner. Rebuilds it first if needed.
set -euo pipefail
cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-target}
if [ -x "$target/release/corering" ]; then
    bash scripts/build.sh > /dev/null
    exec "$target/release/corering" serve
fi
echo "make run: this build is for trying Corering. For benchmarks and clusters, run \`make\` first." >&2
exec cargo run --profile quick -p corering -- serve
