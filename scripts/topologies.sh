#!/usr/bin/env bash
# Runs the daemon's general suites on other topologies than a single server (daemon/tests/all/common/topology.rs).
# Usage: bash scripts/topologies.sh part|whole [follower] [paxos] [grown] [three-grown] (default: all)
#
# `make test` runs a part, and `make soak` the whole.
set -euo pipefail
cd "$(dirname "$0")/.."
usage() { echo "usage: topologies.sh part|whole [follower] [paxos] [grown] [three-grown]" >&2; exit 2; }
extent=${1:-}
[ "$extent" = part ] || [ "$extent" = whole ] || usage
shift
# Three grown nodes cover what one does, so only the whole has both.
[ $# != 0 ] || [ "$extent" = whole ] || set -- follower paxos three-grown
[ $# != 0 ] || set -- follower paxos grown three-grown

# Runs the tests whose names contain one of the arguments, or all, except those in `skipped`.
run() {
    local skip=()
    for name in "${skipped[@]}"; do skip+=(--skip "$name"); done
    bash scripts/cargo.sh test corering --test all --test anchor -- "${skip[@]}" "$@"
}

# The suites that work on several groups.
on_groups=({blocking,client_pause,dumps,eviction,field_expiry,locks,migrate,pipelines,pubsub,revocation,scripts,streams,tracking,transactions,watch}::
    services::{atomicity,commands}::)

status=0
for topology; do
    echo "topologies: $topology"
    skipped=()
    [[ $topology != *grown ]] || mapfile -t skipped < <(sed '/^#/d' scripts/grown-differences.txt)
    case $topology-$extent in
        follower-part) CORERING_TEST_ROLE=follower run {blocking,locks,pubsub,revocation,scripts,tracking,transactions,tx,watch}:: services::commands:: ordering::a_last tls::a_certificate_of ;;
        follower-whole) CORERING_TEST_ROLE=follower run ;;
        paxos-part) CORERING_TEST_CONSENSUS=paxos CORERING_TEST_ROLE=follower run {cluster_failover,locks,transactions,tx}:: ;;
        paxos-whole) CORERING_TEST_CONSENSUS=paxos CORERING_TEST_ROLE=follower run ;;
        three-grown-part)
            CORERING_TEST_ROLE=three-grown run {blocking,locks,watch}:: services::commands:: scripts::{a_long_,nothing_expires} transactions::concurrent_transfers \
                reply_limits::a_refused_read
            ;;
        grown-whole | three-grown-whole) CORERING_TEST_ROLE=$topology run "${on_groups[@]}" ;;
        *) usage ;;
    esac || status=1
done
exit "$status"
