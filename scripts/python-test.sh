#!/bin/sh
# Builds the Python wheel, installs it into an empty virtual environment with --no-index, and runs its tests and mypy --strict
# there. Then runs the redis-py tests against the daemon. Usage: sh scripts/python-test.sh [pytest arguments]
#
# PYTHON selects the interpreter. Downloads (maturin, cffi, pytest, mypy, and the packages under test) use pip's own configuration.
set -eu

root=$(cd "$(dirname "$0")/.." && pwd)
python=${PYTHON:-python3}
work=${CORERING_PYTHON_WORK:-$root/target/python-test}
binding=$root/bindings/python

"$python" -c 'import venv, ensurepip' 2> /dev/null || {
    echo "python-test: $python has no venv; on Debian: apt-get install python3-venv" >&2
    exit 1
}
include=$("$python" -c 'import sysconfig; print(sysconfig.get_path("include"))')
[ -f "$include/Python.h" ] || {
    echo "python-test: $include/Python.h is missing; on Debian: apt-get install python3-dev" >&2
    exit 1
}

# The tools environment is reused between runs; the environment under test is recreated.
if [ ! -x "$work/tools/bin/pip" ]; then
    "$python" -m venv "$work/tools"
fi
rm -rf "$work/dist" "$work/clean"
mkdir -p "$work/dist"
PYO3_PYTHON=$work/tools/bin/python
export PYO3_PYTHON
CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$root/target}
export CARGO_TARGET_DIR
# Build the wheel and those of its dependencies.
"$work/tools/bin/pip" --disable-pip-version-check --quiet wheel --wheel-dir "$work/dist" "$binding"
"$work/tools/bin/pip" --disable-pip-version-check --quiet wheel --wheel-dir "$work/test-dist" \
    'pytest>=9,<10' 'mypy>=2.5,<3' 'redis>=8.2,<9' 'celery>=5.7,<6' 'rq>=3.1,<4' 'huey>=3.6,<4' 'django>=4.2,<7' \
    'django-cacheops>=7,<9' 'hiredis>=3.2,<4' 'rocksdict>=0.3.25,<0.4' 'lmdb>=1.5,<4' 'flask>=3,<4' 'gunicorn>=23' \
    'psycopg[binary]>=3.2,<4' 'gevent>=24' 'numpy>=2,<3'

"$python" -m venv "$work/clean"
install="$work/clean/bin/pip --disable-pip-version-check --quiet install --no-index --no-compile"
$install --find-links "$work/dist" corering
"$work/clean/bin/python" -c 'import corering; print("corering", corering.__version__, "is installed from its wheel alone")'
$install --find-links "$work/test-dist" --find-links "$work/dist" pytest mypy redis celery rq huey django django-cacheops rocksdict lmdb flask gunicorn 'psycopg[binary]' \
    gevent numpy

# The caller may have built the daemon already.
if [ -z "${CORERING_TEST_SERVER:-}" ]; then
    cargo build --manifest-path "$root/Cargo.toml" -p corering
    CORERING_TEST_SERVER=$CARGO_TARGET_DIR/debug/corering
    export CORERING_TEST_SERVER
fi

# Run outside the source tree, where `import corering` would find the package without its native library.
rm -rf "$work/run"
mkdir -p "$work/run/bindings/python" "$work/run/engine/tests"
cp "$root/engine/tests/tuple_vectors.txt" "$work/run/engine/tests/"
cp -r "$binding/tests" "$binding/examples" "$binding/README.md" "$binding/pyproject.toml" "$work/run/bindings/python/"
[ ! -f "$root/README.md" ] || cp "$root/README.md" "$work/run/"
cd "$work/run/bindings/python"
"$work/clean/bin/python" -m pytest -q "$@"
"$work/clean/bin/python" -m mypy --strict -p corering -m examples.copy_database -m examples.two_phase_commit

# Test unmodified Redis clients and task queues against the daemon.
cd "$root/daemon/tests/redis_py"
"$work/clean/bin/python" -m pytest -q -p no:cacheprovider -W error --ignore test_own_cache.py
# Installed last, because redis-py parses all replies with hiredis once it is present.
$install --find-links "$work/test-dist" hiredis
"$work/clean/bin/python" -m pytest -q -p no:cacheprovider -W error test_own_cache.py test_collections.py
