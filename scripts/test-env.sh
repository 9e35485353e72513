# shellcheck shell=bash
# Sourced at the root by what runs tests: the environment of the servers under test and of their peers.

# The daemon takes every CORERING_* variable for a setting.
for name in $(compgen -e CORERING_); do
    case $name in CORERING_TEST_* | CORERING_BENCH_DIR | CORERING_BLESS) ;; *) unset "$name" ;; esac
done

# The servers that scripts/prepare.sh got from conda-forge, if it could.
peers=${CARGO_TARGET_DIR:-$PWD/target}/peers-conda
[ ! -x "$peers/redis-7.4/bin/redis-server" ] || export CORERING_TEST_REDIS=${CORERING_TEST_REDIS:-$peers/redis-7.4/bin/redis-server}
[ ! -x "$peers/redis-8.8/bin/redis-server" ] || export CORERING_TEST_REDIS_8=${CORERING_TEST_REDIS_8:-$peers/redis-8.8/bin/redis-server}
[ ! -x "$peers/valkey-9.1/bin/valkey-server" ] || export CORERING_TEST_VALKEY=${CORERING_TEST_VALKEY:-$peers/valkey-9.1/bin/valkey-server}
