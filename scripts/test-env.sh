# shellcheck shell=bash
# Sets the environment for the servers under test and the reference servers. Test runners source it from the repository root.

# The daemon treats every CORERING_* variable as a setting.
for name in $(compgen -e CORERING_); do
    case $name in CORERING_TEST_* | CORERING_BENCH_DIR | CORERING_BLESS) ;; *) unset "$name" ;; esac
done

# The reference servers that scripts/prepare.sh installed from conda-forge, if any.
peers=${CARGO_TARGET_DIR:-$PWD/target}/peers-conda
[ ! -x "$peers/redis-7.4/bin/redis-server" ] || export CORERING_TEST_REDIS=${CORERING_TEST_REDIS:-$peers/redis-7.4/bin/redis-server}
[ ! -x "$peers/redis-8.8/bin/redis-server" ] || export CORERING_TEST_REDIS_8=${CORERING_TEST_REDIS_8:-$peers/redis-8.8/bin/redis-server}
[ ! -x "$peers/valkey-9.1/bin/valkey-server" ] || export CORERING_TEST_VALKEY=${CORERING_TEST_VALKEY:-$peers/valkey-9.1/bin/valkey-server}

# Where scripts/prepare.sh installs Node.js and nextest if the machine lacks them.
PATH=${CARGO_TARGET_DIR:-$PWD/target}/node-conda/bin:$PATH:${CARGO_TARGET_DIR:-$PWD/target}/nextest-conda/bin
# Most tests wait for disks, sockets and timers. Those that only compute take two of these threads (.config/nextest.toml).
export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$((2 * $(nproc)))}

# Hundreds of short Python processes would each compile their imports again.
unset PYTHONDONTWRITEBYTECODE
export PYTHONPYCACHEPREFIX=${CARGO_TARGET_DIR:-$PWD/target}/pycache
