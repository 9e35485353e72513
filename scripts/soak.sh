#!/usr/bin/env bash
# Tests that take too long for `make test`. Usage: bash scripts/soak.sh MINUTES [part ...] (default: all)
#
# readme      runs the README's commands verbatim in a fresh clone of HEAD, with no time limit.
# docs        generates the API reference, and fails at a comment that Doxygen cannot parse.
# packages    builds every package from source, and installs and runs it in a clean root or environment.
# clients     runs Cluster and Sentinel clients through 100 failovers, and job queue workers through 20.
# backends    runs the C, C++ and Python suites against every backend.
# topologies  runs the daemon's suites on a follower, on Paxos, and on one and three grown nodes.
# failovers   checks through 1,000 failovers that each command takes effect once, and runs the long tests of groups.
# migration   moves five million keys from a live Redis and a live Valkey, and times their import.
# upgrade     upgrades clusters of each release node by node under load. It needs root.
# growth      grows a cluster to five nodes and shrinks it again, under load and faults. It needs root.
# groups      simulates a million transactions and 1,000 splits under faults, and a crash at each write of a split and a move.
# sim         runs 2,000 new seeds of the engine's scenarios, which also flip every bit of a database.
# crashes     crashes the engine's simulations at every point of two new seeds.
# kills       repeats the tests that kill real processes or fail real disks, with more rounds.
# fuzz        fuzzes each decoder.
# seeds       repeats the simulations and property tests with new seeds. No round starts after MINUTES.
set -euo pipefail
cd "$(dirname "$0")/.."
parts=(readme docs packages clients backends topologies failovers migration upgrade growth groups sim crashes kills fuzz seeds)
usage="usage: soak.sh MINUTES [part ...]; the parts are: ${parts[*]}"
minutes=${1:?$usage}
shift
target=${CARGO_TARGET_DIR:-$PWD/target}

say() { echo "soak: $*"; }

# `make run` does not exit, so run it in the background and stop it after its first reply.
serve_and_stop() {
    CORERING_PORT=0 CORERING_PORT_FILE=$work/port setsid bash -c "$1" &
    server=$!
    until [ -s "$work/port" ]; do
        kill -0 "$server"
        sleep 1
    done
    [ "$(redis-cli -p "$(cat "$work/port")" set greeting hello)" = OK ]
    kill -TERM -- "-$server"
    wait "$server" || true
    server=''
}

soak_readme() (
    work=$(mktemp -d) server=''
    trap '[ -z "$server" ] || kill -TERM -- "-$server"; rm -rf "$work"' EXIT
    bash scripts/prepare.sh
    git clone --quiet . "$work/corering"
    cd "$work/corering"
    # Paths come from the environment, so that the commands run exactly as printed.
    unset CARGO_TARGET_DIR MAKEFLAGS
    "${PYTHON:-python3}" -m venv "$work/venv"
    export PREFIX=$work/prefix PKG_CONFIG_PATH=$work/prefix/lib/pkgconfig LD_LIBRARY_PATH=$work/prefix/lib PATH=$work/venv/bin:$PATH
    block() { awk -v fence="\`\`\`$1" '$0 == fence { inside = 1; next } inside && /^```/ { exit } inside' README.md; }
    inline() { grep -o "\`$1 [^\`]*\`" README.md | head -n 1 | tr -d '`'; }
    while IFS= read -r command; do
        began=$SECONDS
        case $command in
            "make run"*) serve_and_stop "$command" < /dev/null ;;
            *) bash -c "$command" < /dev/null ;;
        esac
        say "$((SECONDS - began)) s: $command"
    done < <(block sh)
    "$PREFIX/bin/corering" --version
    block c > program.c
    bash -c "$(inline cc)"
    [ "$(./a.out)" = "visit 1" ]
    bash -c "$(inline 'pip install')"
    [ "$(python -c "$(block python)")" = 12 ]
    say "the README's commands work"
)

soak_docs() {
    bash scripts/prepare.sh
    make docs
}

soak_packages() {
    bash scripts/prepare.sh
    bash scripts/package-test.sh
}

soak_clients() (
    python=${CORERING_PYTHON_WORK:-$PWD/target/python-test}/clean/bin/python
    # These steps build the daemon and install the clients.
    bash scripts/test.sh python node
    export CORERING_TEST_SERVER=$target/debug/corering CORERING_TEST_TAKE_OVERS=100 PYTHONDONTWRITEBYTECODE=1
    (cd daemon/tests/redis_py && "$python" -m pytest -q -s -p no:cacheprovider test_cluster_clients.py soak_workers.py soak_slot_port.py)
    export CORERING_TEST_ROOT=$PWD PATH=$target/node-conda/bin:$PATH
    for file in cluster_clients.test.mjs bullmq.soak.mjs slot_port.soak.mjs; do node --test "$target/node-test/$file"; done
    (cd daemon/tests/redis_py && CORERING_TEST_ROLE=grown "$python" -m pytest -q -p no:cacheprovider test_programs.py)
    CORERING_TEST_ROLE=grown node --test "$target/node-test/bullmq.test.mjs"
)

soak_backends() {
    bash scripts/test.sh prepare python
    PYTHON=${CORERING_PYTHON_WORK:-$PWD/target/python-test}/clean/bin/python bash scripts/backends.sh whole
}

soak_topologies() {
    bash scripts/prepare.sh
    bash scripts/topologies.sh whole
}

soak_failovers() {
    export NEXTEST_PROFILE=soak
    WALKS=20000 bash scripts/cargo.sh test corering-raft --lib random_walk
    bash scripts/build.sh
    CORERING_TEST_SERVER=$target/release/corering CORERING_TEST_FAILOVERS=1000 \
        bash scripts/cargo.sh test corering --test all --test anchor -- cluster_exactly_once
    bash scripts/cargo.sh test corering --test all --test anchor -- --ignored group_operations group_restore cluster_group_clients
}

soak_migration() (
    bash scripts/prepare.sh
    bash scripts/build.sh
    # shellcheck source=scripts/test-env.sh
    . scripts/test-env.sh
    python3 scripts/migration-soak.py "$target/release/corering" 5000000
)

# Runs a script of benches/server, whose nodes have network namespaces of their own.
run_in_namespaces() {
    if [ "$(id -u)" != 0 ] || ! type ip nft > /dev/null 2>&1; then
        say "$1 needs root, iproute2 and nftables" >&2
        return 1
    fi
    PYTHONDONTWRITEBYTECODE=1 "${PYTHON:-python3}" "benches/server/$1" "${@:2}"
}

# Prints the path of the daemon of a released commit.
build_released() {
    local source=$target/released-$1
    if [ ! -x "$source/target/release/corering" ]; then
        mkdir -p "$source"
        git archive "$1" | tar -x -C "$source"
        (cd "$source" && CARGO_PROFILE_RELEASE_LTO=off CARGO_PROFILE_RELEASE_DEBUG=false cargo build --locked --release -p corering --target-dir target) || return
    fi
    echo "$source/target/release/corering"
}

soak_upgrade() {
    local released
    bash scripts/prepare.sh
    bash scripts/build.sh
    released=$(build_released 2d3b80d)
    run_in_namespaces upgrade_users.py "$released"
    run_in_namespaces upgrade.py "$released"
    released=$(build_released 517011c)
    run_in_namespaces upgrade.py "$released"
    run_in_namespaces upgrade.py "$released" --grow
}

soak_growth() {
    bash scripts/prepare.sh
    bash scripts/build.sh
    run_in_namespaces growth.py
}

# The long variants of the groups' simulations need an optimised build. Usage: simulate_groups SEEDS [filters]
simulate_groups() {
    SIM_SEEDS=$1 CARGO_PROFILE_RELEASE_DEBUG_ASSERTIONS=true CARGO_PROFILE_RELEASE_OVERFLOW_CHECKS=true \
        cargo test --release --target-dir "$target/checked" -p corering-groups --lib -- "${@:2}"
}

soak_groups() {
    simulate_groups 0..250 histories_are --nocapture
    simulate_groups 0..12 --skip histories_are
}

draw_first_seed() {
    first=$((RANDOM * 32768 + RANDOM))
    say "seeds from $first"
}

soak_sim() {
    draw_first_seed
    make sim SEEDS="$first..$((first + 2000))"
}

soak_crashes() {
    draw_first_seed
    # Without SIM_SEEDS, these try only a sample of their crash points. The skipped ones need many seeds to see every outcome.
    NEXTEST_PROFILE=soak SIM_SEEDS="$first..$((first + 2))" bash scripts/cargo.sh test corering-engine --test sim --test anchor -- \
        {backup,bulk_load,collections,encryption,eviction,growth,logged_load,range_deletes,reshard}:: \
        --skip a_close_during_the_commit --skip a_disk_fault_leaves --skip replicas_agree_on_loads
}

soak_kills() {
    export NEXTEST_PROFILE=soak
    bash scripts/cargo.sh test corering-peers --test smoke -- --ignored
    CORERING_TEST_TAKE_OVERS=100 CORERING_TEST_CRASH_ROUNDS=30 CORERING_TEST_HISTORY_ROUNDS=30 CORERING_TEST_MESSAGES=1000000 \
        bash scripts/cargo.sh test "corering corering-engine" --test all --test real --test anchor -- cluster crash:: history:: disk kills::
    CORERING_TEST_CONSENSUS=paxos CORERING_TEST_TAKE_OVERS=100 bash scripts/cargo.sh test corering --test all --test anchor -- cluster
}

soak_fuzz() { make fuzz SECONDS=10; }

soak_seeds() {
    local until=$((SECONDS + minutes * 60))
    while :; do
        draw_first_seed
        NEXTEST_PROFILE=soak SIM_SEED_OFFSET=$first PROPTEST_RNG_SEED=$first bash scripts/cargo.sh test all --lib --test sim -- --skip planted::
        [ "$SECONDS" -lt "$until" ] || break
    done
}

[ $# != 0 ] || set -- "${parts[@]}"
for part; do
    [[ " ${parts[*]} " == *" $part "* ]] || { echo "$usage" >&2; exit 2; }
done
for part; do
    began=$SECONDS
    "soak_$part"
    say "$part passed in $((SECONDS - began)) s"
done
