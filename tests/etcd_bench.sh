#!/usr/bin/env bash
# Compares catalog commits on three pacsvault nodes with 600-byte puts on three etcd members, run in sequence on the same
# machine and disk. Needs Debian's etcd-server and etcd-client. pacsvault uses mutual TLS and commits new instances, which
# includes the record, its indexes and the durability check. etcd uses its defaults without TLS, and requests go to its
# leader. Each client waits for its response, and 16 clients share a connection.
#
# usage: tests/etcd_bench.sh [SECONDS per measurement, 10] [ROUNDS, 3]
set -euo pipefail
cd "$(dirname "$0")/.."
seconds=${1:-10}
rounds=${2:-3}
clients=1,64,256
target=${CARGO_TARGET_DIR:-$PWD/target}
for program in etcd etcdctl; do
    command -v "$program" >/dev/null || { echo "install it first: apt-get install etcd-server etcd-client" >&2; exit 1; }
done
cargo build --profile benchmark --quiet --workspace --example etcd_bench
[ -x "$target/benchmark/pacsvault-node" ] && [ -x "$target/benchmark/pacsvault" ] || {
    echo "build first: cargo build --profile benchmark --workspace --bins" >&2; exit 1; }

mkdir -p "$target/tmp"
dir=$(mktemp -d "$target/tmp/etcd-XXXXXX")
pids=()
cleanup() {
    for pid in "${pids[@]}"; do kill "$pid" 2>/dev/null || true; done
    wait 2>/dev/null || true
    rm -rf "$dir"
}
trap cleanup EXIT

run_etcd() {
    local base=$((20000 + RANDOM % 20000)) cluster="" number
    for number in 0 1 2; do cluster+="m$number=http://127.0.0.1:$((base + 10 + number)),"; done
    for number in 0 1 2; do
        etcd --name "m$number" --data-dir "$dir/m$number" --log-level error --logger zap \
            --listen-client-urls "http://127.0.0.1:$((base + number))" \
            --advertise-client-urls "http://127.0.0.1:$((base + number))" \
            --listen-peer-urls "http://127.0.0.1:$((base + 10 + number))" \
            --initial-advertise-peer-urls "http://127.0.0.1:$((base + 10 + number))" \
            --initial-cluster "${cluster%,}" --initial-cluster-state new --quota-backend-bytes 8000000000 \
            >"$dir/m$number.log" 2>&1 &
        pids+=($!)
    done
    local endpoints="http://127.0.0.1:$base,http://127.0.0.1:$((base + 1)),http://127.0.0.1:$((base + 2))" leader="" tries=0
    until leader=$(ETCDCTL_API=3 etcdctl --endpoints "$endpoints" endpoint status 2>/dev/null |
        awk -F', ' '$5 == "true" || $6 == "true" { print $1; exit }') && [ -n "$leader" ]; do
        tries=$((tries + 1))
        [ "$tries" -lt 150 ] || { echo "etcd did not start:" >&2; cat "$dir"/m*.log >&2; exit 1; }
        sleep 0.2
    done
    # Send requests directly to the leader, which is the best case for etcd.
    "$target/benchmark/examples/etcd_bench" "$leader" "$clients" "$seconds"
    for pid in "${pids[@]}"; do kill "$pid" 2>/dev/null || true; done
    wait "${pids[@]}" 2>/dev/null || true
    pids=()
    rm -rf "$dir"/m*
}

run_pacsvault() {
    "$target/benchmark/examples/etcd_bench" "$dir/pacsvault" "$clients" "$seconds"
}

echo "etcd: $(etcd --version | head -1); $(nproc) cores; $seconds s each, $rounds alternating rounds"
for round in $(seq "$rounds"); do
    echo "== round $round: etcd, 3 members, no TLS, requests sent to the leader"
    run_etcd
    echo "== round $round: pacsvault, 3 nodes, mutual TLS"
    run_pacsvault
done
