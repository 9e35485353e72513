#!/usr/bin/env bash
# Checks formatting, lints and types. Usage: bash scripts/lint.sh [format] [clippy] [features] [scripts] (default: all)
set -euo pipefail
cd "$(dirname "$0")/.."
python=${PYTHON:-python3}
tools=${CARGO_TARGET_DIR:-$PWD/target}/lint-tools

lint_format() { cargo fmt --all --check; }
lint_clippy() { bash scripts/cargo.sh clippy all --all-targets -- -D warnings; }
lint_rust() { lint_format && lint_clippy; }

# corering-features must depend on every library that the workspace uses, with the same features.
lint_features() {
    libraries() { cargo tree "$@" --edges normal,build,dev --prefix none --format '{p} {f}' | sed 's/ (\*)$//' | grep -v -e '^corering' -e '^$' | sort -u; }
    diff <(libraries --workspace) <(libraries -p corering-features) || {
        echo "lint: add the libraries or features marked < to features/Cargo.toml, and remove those marked >" >&2
        return 1
    }
    if cargo tree -p corering-ffi --edges normal --prefix none | grep '^protobuf '; then
        echo "lint: the C library alone, as in the wheel, must build without the feature raft-rs" >&2
        return 1
    fi
}

# Shell and Python. The Python package is type-checked after installation, by scripts/python-test.sh.
lint_scripts() {
    git ls-files '*.sh' .ci/run | xargs shellcheck --severity=warning
    if [ ! -x "$tools/bin/mypy" ]; then
        "$python" -m venv "$tools"
        "$tools/bin/pip" --disable-pip-version-check --quiet install 'ruff>=0.17,<1' 'mypy>=2.5,<3'
    fi
    "$tools/bin/ruff" check --quiet .
    "$tools/bin/mypy" --strict scripts/*.py proof/src/*.py
    # These files import each other by bare module name, so mypy runs in their directory.
    for folder in scripts/surface benches/server benches/steady; do
        (cd "$folder" && "$tools/bin/mypy" --strict ./*.py)
    done
}

[ $# != 0 ] || set -- format clippy features scripts
for what in "$@"; do
    case $what in
        rust | format | clippy | features | scripts) "lint_$what" ;;
        *) echo "usage: lint.sh [format] [clippy] [features] [scripts]" >&2; exit 2 ;;
    esac
done
