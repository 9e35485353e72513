#!/usr/bin/env bash
# Tests unmodified Node.js Redis clients, job queues and session stores, and the console in Chromium, against the daemon in CORERING_TEST_SERVER.
# Usage: CORERING_TEST_SERVER=… bash scripts/node-test.sh
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
work=${CARGO_TARGET_DIR:-$root/target}/node-test

mkdir -p "$work"
# Packages are installed outside the source tree, and reused until the lock file changes.
cp -r "$root"/daemon/tests/node/. "$work/"
if ! cmp -s "$work/package-lock.json" "$work/node_modules/.installed"; then
    (cd "$work" && npm ci --ignore-scripts --loglevel=error)
    cp "$work/package-lock.json" "$work/node_modules/.installed"
fi
# For the linter.
rm -rf "$work/page" && cp -r "$root/daemon/src/server/console/page" "$work/page"
export CORERING_TEST_ROOT=$root
cd "$work"
node_modules/.bin/biome check --error-on-warnings .
# One file at a time: each starts its own server.
for file in *.test.mjs; do
    timeout 180 node --test --test-reporter=tap "$file"
done
