#!/usr/bin/env bash
# Compares pacsvault with Orthanc in one run: C-STORE, and DICOMweb retrieval of metadata and of one frame.
#
#   apt-get install orthanc orthanc-dicomweb dcmtk
#   pacsvault dev                                      # from a release build, in another terminal
#   tests/orthanc.sh 11112 http://127.0.0.1:11113      # the DICOM port and the web address of the gateway
set -euo pipefail
port=$1
web=$2
pacsvault=${PACSVAULT:-pacsvault}
dir=$(mktemp -d)
export TCP_NODELAY=1
cat > "$dir/orthanc.json" <<J
{"StorageDirectory": "$dir/db", "IndexDirectory": "$dir/db", "HttpPort": 21480, "DicomPort": 21481, "AuthenticationEnabled": false,
 "DicomCheckCalledAet": false, "DicomAlwaysAllowStore": true, "Plugins": ["/usr/share/orthanc/plugins/libOrthancDicomWeb.so"]}
J
mkdir "$dir/db"
Orthanc "$dir/orthanc.json" > "$dir/log" 2>&1 &
orthanc=$!
trap 'kill "$orthanc"; wait "$orthanc" || true; rm -rf "$dir"' EXIT
until curl -sf http://127.0.0.1:21480/system > "$dir/system"; do sleep 0.2; done

# Generate content that neither server has stored yet.
seed=$(($(date +%s) % 100000000))
study() { "$pacsvault" study generate "$dir/$1" --slices "$2" --frames "${3:-0}" --seed "$((seed + $1))" > "$dir/generated"; }
send() { storescu -aec ANY 127.0.0.1 "$1" +sd "$dir/$2"; }
per_second() {
    local count=$1 started_at=$EPOCHREALTIME
    shift
    "$@"
    awk -v n="$count" -v a="$started_at" -v b="$EPOCHREALTIME" 'BEGIN { printf "%.1f", n / (b - a) }'
}
send_concurrently() {
    local jobs=()
    for number in "$round"0{1..8}; do send "$1" "$number" & jobs+=($!); done
    wait "${jobs[@]}"
}
for round in 1 2 3; do
    study "$round" 300
    echo "one association, images/s: Orthanc $(per_second 300 send 21481 "$round"), pacsvault $(per_second 300 send "$port" "$round")"
    for number in "$round"0{1..8}; do study "$number" 60; done
    echo "eight associations, images/s: Orthanc $(per_second 480 send_concurrently 21481), pacsvault $(per_second 480 send_concurrently "$port")"
done
uid=$(printf '2.25.7%012d' "$((seed + 1))")
for server in http://127.0.0.1:21480 "$web"; do
    for round in 1 2 3; do
        curl -sf -o "$dir/response" -w "metadata of 300 images, s: $server %{time_total}\n" -H 'Accept: application/dicom+json' \
            "$server/dicom-web/studies/$uid/metadata"
    done
done
# Instances of 28 MB, the size of a mammogram, with 54 frames.
mkdir "$dir/large"
for number in 21 22 23 24 25 26 27 28; do
    study "$number" 0 54
    mv "$dir/$number/multi-frame.dcm" "$dir/large/$number.dcm"
done
echo "images of 28 MB, images/s: Orthanc $(per_second 8 send 21481 large), pacsvault $(per_second 8 send "$port" large)"
uid() { dcmdump +P "$1" "$dir/large/28.dcm" | sed 's/.*\[\(.*\)\].*/\1/'; }
frame="dicom-web/studies/$(uid 0020,000d)/series/$(uid 0020,000e)/instances/$(uid 0008,0018)/frames"
for server in http://127.0.0.1:21480 "$web"; do
    for number in 10 20 30 40 50; do
        curl -sf -o "$dir/response" -w "a frame of 28 MB, s: $server %{time_total}\n" -H 'Accept: multipart/related; type="application/octet-stream"' \
            "$server/$frame/$number"
    done
done
