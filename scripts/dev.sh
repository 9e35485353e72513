#!/usr/bin/env bash
# The development loop: `make check`, `make t` and `make quick`.
# Usage: bash scripts/dev.sh check | t CRATE [FILTER [PROGRAM]] | quick
set -euo pipefail
cd "$(dirname "$0")/.."

# Prints the package that contains a file.
package_of() {
    local dir
    dir=$(dirname "$1")
    while [ "$dir" != . ] && [ ! -f "$dir/Cargo.toml" ]; do dir=$(dirname "$dir"); done
    [ "$dir" = . ] || sed -n '0,/^name = /s/^name = "\(.*\)"/\1/p' "$dir/Cargo.toml"
}

# Checks the formatting and lints of what differs from BASE (default: uncommitted changes).
check() {
    local changed packages
    changed=$(git diff --name-only "${BASE:-HEAD}" && git ls-files --others --exclude-standard)
    packages=$(grep -E '\.rs$|/Cargo\.toml$' <<< "$changed" | while read -r file; do package_of "$file"; done | sort -u | xargs) || true
    if [ -n "$packages" ]; then
        # shellcheck disable=SC2046,SC2086
        cargo fmt --check $(printf -- '-p %s ' $packages)
        bash scripts/cargo.sh clippy "$packages" --all-targets -- -D warnings
    fi
    ! grep -qE '\.(sh|py)$' <<< "$changed" || bash scripts/lint.sh scripts
    echo "check: passed (${packages:-no crate has changed})"
}

t() {
    local package=corering-${1:-} arguments=()
    [ "${1:-}" != daemon ] || package=corering
    if ! cargo pkgid --quiet "$package" > /dev/null 2>&1; then
        echo "usage: make t P=wal|lsm|raft|engine|types|daemon|… (a crate listed in ARCHITECTURE.md) [F=filter] [T=lib|all|sim|real]" >&2
        exit 2
    fi
    case ${3:-} in
        "") arguments=(--tests) ;;
        lib) arguments=(--lib) ;;
        *) arguments=(--test "$3" --test anchor) ;;
    esac
    [ -z "${2:-}" ] || arguments+=("$2")
    bash scripts/cargo.sh test "$package" "${arguments[@]}"
}

quick() {
    local skips packages
    mapfile -t skips < <(sed -n 's/^[a-z].*/--skip\n&/p' scripts/slow-tests.txt)
    packages=$(for manifest in {engine,daemon}/{,*/}Cargo.toml {groups,connect,ffi}/Cargo.toml; do package_of "$manifest"; done | xargs)
    bash scripts/cargo.sh test "$packages" --tests -- "${skips[@]}"
}

case ${1:-} in
    check | t | quick) "$@" ;;
    *) echo "usage: dev.sh check | t CRATE [FILTER [PROGRAM]] | quick" >&2; exit 2 ;;
esac
