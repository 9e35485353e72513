#!/usr/bin/env bash
# Formatting, lints and types of all sources. Usage: bash scripts/lint.sh [rust] [scripts]; both if none is named.
set -euo pipefail
cd "$(dirname "$0")/.."
python=${PYTHON:-python3}
tools=${CARGO_TARGET_DIR:-$PWD/target}/lint-tools

lint_rust() {
    cargo fmt --all --check
    cargo clippy --workspace --features corering-sim/canaries --all-targets -- -D warnings
}

# Shell, Python. Types of the Python package are checked where it is installed (scripts/python-test.sh).
lint_scripts() {
    git ls-files '*.sh' .ci/run | xargs shellcheck --severity=warning
    if [ ! -x "$tools/bin/mypy" ]; then
        "$python" -m venv "$tools"
        "$tools/bin/pip" --disable-pip-version-check --quiet install 'ruff>=0.12,<1' 'mypy>=1.11,<2'
    fi
    "$tools/bin/ruff" check --quiet .
    "$tools/bin/mypy" --strict scripts/*.py
    # Their files import each other by their names, as they do when they run.
    for folder in scripts/surface benches/server; do
        (cd "$folder" && "$tools/bin/mypy" --strict ./*.py)
    done
}

[ $# != 0 ] || set -- rust scripts
for what in "$@"; do
    case $what in
        rust | scripts) "lint_$what" ;;
        *) echo "usage: lint.sh [rust] [scripts]" >&2; exit 2 ;;
    esac
done
