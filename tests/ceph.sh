#!/usr/bin/env bash
# Runs a small Ceph cluster on 127.0.0.1 for comparative benchmarks: one monitor, one manager and six OSDs on six hosts in three zones.
# The pool is erasure coded 4+2, with one shard per host. The disks are fully prewritten files, which gives BlueStore its best
# performance. Encryption, authentication, debug logs and operation tracking are disabled.
# CEPH_OSD_GIB sets the size of each disk, 4 GiB by default.
#
# usage: tests/ceph.sh up DIR    creates and starts the cluster in about 90 s
#        tests/ceph.sh s3 DIR    adds radosgw with a 4+2 data pool; its URL is in DIR/s3-url, and the access key and secret are `bench`
#        tests/ceph.sh down DIR  stops the cluster and removes DIR
# Needs Debian's ceph-mon, ceph-mgr, ceph-osd, ceph-common and uuid-runtime; for s3 also radosgw.
set -euo pipefail
[ $# -eq 2 ] || { sed -n '2,10s/^# \{0,1\}//p' "$0" >&2; exit 2; }
dir=$2
ceph() { command ceph -c "$dir/ceph.conf" --connect-timeout 20 "$@"; }

down() {
    [ -f "$dir/pids" ] || return 0
    local pid
    tac "$dir/pids" | while read -r pid; do kill "$pid" 2>/dev/null || true; done
    for _ in $(seq 50); do
        xargs -r ps -o pid= -p <"$dir/pids" >/dev/null 2>&1 || break
        sleep 0.2
    done
    while read -r pid; do kill -9 "$pid" 2>/dev/null || true; done <"$dir/pids"
    rm -rf "$dir"
}

start() {
    local name=$1
    shift
    "$@" -c "$dir/ceph.conf" -f >"$dir/$name.out" 2>&1 &
    echo $! >>"$dir/pids"
}

up() {
    mkdir -p "$dir"/{mon,mgr}
    dir=$(cd "$dir" && pwd)
    : >"$dir/keyring"
    local fsid port=$((20000 + RANDOM % 20000)) osd id gib=${CEPH_OSD_GIB:-4}
    fsid=$(uuidgen)
    cat >"$dir/ceph.conf" <<CONF
[global]
fsid = $fsid
mon_initial_members = a
mon_host = 127.0.0.1:$port
public_addr = 127.0.0.1
cluster_addr = 127.0.0.1
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
keyring = $dir/keyring
mon_data = $dir/mon
mgr_data = $dir/mgr
osd_data = $dir/osd\$id
run_dir = $dir
admin_socket = $dir/\$name.asok
log_file = $dir/\$name.log
mgr_initial_modules =
osd_crush_update_on_start = false
osd_class_update_on_start = false
osd_memory_target = 1073741824
bluestore_block_size = $((gib << 30))
mon_data_avail_crit = 1
osd_pool_default_pg_num = 8
debug_ms = 0/0
debug_osd = 0/0
debug_bluestore = 0/0
debug_bluefs = 0/0
debug_bdev = 0/0
debug_rocksdb = 0/0
debug_optracker = 0/0
osd_enable_op_tracker = false
osd_op_num_shards = 2
osd_pool_default_pg_autoscale_mode = off
CONF
    monmaptool --create --clobber --add a "127.0.0.1:$port" --fsid "$fsid" "$dir/monmap" >/dev/null
    ceph-mon -c "$dir/ceph.conf" --mkfs -i a --monmap "$dir/monmap" >"$dir/mkfs.out" 2>&1
    start mon ceph-mon -i a
    start mgr ceph-mgr -i x
    for zone in 1 2 3; do
        ceph osd crush add-bucket "zone$zone" datacenter
        ceph osd crush move "zone$zone" root=default
    done
    for osd in 0 1 2 3 4 5; do
        id=$(uuidgen)
        ceph osd new "$id"
        mkdir "$dir/osd$osd"
        dd if=/dev/zero of="$dir/osd$osd/block" bs=4M count=$((gib * 256)) conv=fsync status=none
        ceph-osd -c "$dir/ceph.conf" -i "$osd" --mkfs --osd-uuid "$id" >>"$dir/mkfs.out" 2>&1
        ceph osd crush add-bucket "host$osd" host
        ceph osd crush move "host$osd" "datacenter=zone$((osd / 2 + 1))"
        ceph osd crush add "osd.$osd" 1.0 "host=host$osd"
        start "osd$osd" ceph-osd -i "$osd"
    done
    ceph osd erasure-code-profile set code k=4 m=2 plugin=isa crush-failure-domain=host
    ceph osd pool create bench 32 32 erasure code
    ceph osd pool application enable bench bench
    ceph osd pool set bench pg_autoscale_mode off
    for _ in $(seq 120); do
        ceph pg stat | grep -q '^\([0-9]*\) pgs: \1 active+clean;' && return 0
        sleep 1
    done
    echo "the Ceph cluster did not become clean: see $dir/*.out" >&2
    return 1
}

s3() {
    local port=$((20000 + RANDOM % 10000))
    ceph osd pool rename bench default.rgw.buckets.data
    ceph osd pool application enable default.rgw.buckets.data rgw --yes-i-really-mean-it
    radosgw-admin -c "$dir/ceph.conf" user create --uid bench --display-name bench --access-key bench --secret bench
    start rgw radosgw --rgw-frontends "beast endpoint=127.0.0.1:$port" --rgw-data "$dir" --debug-rgw 0 --ms-mon-client-mode crc
    echo "http://127.0.0.1:$port" >"$dir/s3-url"
    curl --silent --fail --retry 60 --retry-delay 1 --retry-connrefused "http://127.0.0.1:$port" || { cat "$dir/rgw.out"; return 1; }
}

case $1 in
    up) up >"$dir.log" 2>&1 || { tail -5 "$dir.log" >&2; down; exit 1; } ;;
    s3) s3 >"$dir.log" 2>&1 || { tail -5 "$dir.log" >&2; exit 1; } ;;
    down) down; rm -f "$dir.log" ;;
    *) echo "unknown command $1: expected up, s3 or down" >&2; exit 2 ;;
esac
