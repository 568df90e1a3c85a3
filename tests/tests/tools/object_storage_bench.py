"""Measures the requests per GB stored in object storage, and the time to open a CT study that is only in buckets.

Run it with `cargo xtask bench object-storage`. The same CT study is stored twice with the code 1+1: as packs on the
disks of two sites, and as packs in two MinIO buckets behind a proxy that delays every request. Opening a study means
retrieving all of it with WADO-RS. Before each round, the nodes and the gateway are restarted and the page cache is
emptied, so that no cache contains either study.
"""

import argparse
import collections
import contextlib
import http.client
import os
import statistics
import sys
import time

from injector.system import TIMEOUT_S
from object_storage_fixture import add_arguments, running_cluster
from study_clients import SLOT_BYTES, Study, send_request
from testbed import split_multipart

BUCKETS = ["cloud-east", "cloud-west"]
LATENCY_MS = 30
REQUESTS_PER_GB_MAX = 500
TIME_RATIO_MAX = 3
WARM_UP_SLICES = 4


def move_to_buckets(cluster, study):
    cluster.cli(f"study set-profile {study.uid} cloud-archive")
    cluster.wait_until_stored_in(study, BUCKETS)
    # A large study can have several packs.
    last_key = f"{study.uid}/{study.uid}.1/{list(study.data_sets)[-1]}"

    def has_moved():
        [record] = cluster.cli(f"object stat {last_key}")
        return all(shard["site"] in BUCKETS for stripe in record["stripes"] for shard in stripe["shards"])

    cluster.wait_until("the whole study is in the buckets", has_moved)


def measure_requests(cluster, study):
    """Moves `study` to the empty buckets, and returns whether the requirement is met."""
    cluster.proxy.requests.clear()
    move_to_buckets(cluster, study)
    methods = collections.Counter(method for method, _ in cluster.proxy.requests)
    bucket_bytes = sum(sum(cluster.objects(bucket).values()) for bucket in BUCKETS)
    rates = [methods.total() * 1e9 / size_bytes for size_bytes in (study.size_bytes, bucket_bytes)]
    print(f"\n## Storing a CT of {len(study.paths)} slices in two buckets")
    print(f"Size: {study.size_bytes / 1e6:.0f} MB of DICOM data, {bucket_bytes / 1e6:.0f} MB in both buckets together")
    print("Requests, including verification and periodic checks:", ", ".join(f"{n} {name}" for name, n in methods.items()))
    print(f"Requests per GB of DICOM data: {rates[0]:.0f} (required: at most {REQUESTS_PER_GB_MAX})")
    print(f"Requests per GB in the buckets: {rates[1]:.0f} (required: at most {REQUESTS_PER_GB_MAX})", flush=True)
    return max(rates) <= REQUESTS_PER_GB_MAX


def open_study(cluster, study, buffer):
    """Retrieves and verifies a study. Returns the seconds until its last byte, and the requests to the buckets."""
    connection = http.client.HTTPConnection(cluster.addresses["gateway"], timeout=TIMEOUT_S)
    cluster.proxy.requests.clear()
    started_at = time.perf_counter()
    with contextlib.closing(connection):
        length = send_request(connection, f"/dicom-web/studies/{study.uid}", "application/dicom").readinto(buffer)
        seconds = time.perf_counter() - started_at
    request_count = len(cluster.proxy.requests)
    study.verify(split_multipart(buffer, length))
    return seconds, request_count


def evict_from_page_cache(cluster):
    os.sync()
    for path in [*cluster.directory.glob("*/volume/**/*"), *cluster.directory.glob("minio/cloud-*/**/*")]:
        with contextlib.suppress(FileNotFoundError, IsADirectoryError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def measure_opening(cluster, studies, warm_up_studies, rounds):
    """Returns whether the requirement is met."""
    # The buffer is filled, so that no page faults occur during a measurement.
    buffer = bytearray(b"x") * (max(len(studies["Disks"].paths), WARM_UP_SLICES) * SLOT_BYTES)
    results = {name: [] for name in studies}
    for number in range(rounds):
        cluster.kill(*cluster.nodes)
        cluster.start(*cluster.nodes)
        cluster.wait_until_up()
        cluster.start_gateway()
        # Other studies open the connections.
        for study in warm_up_studies:
            cluster.wait_until("all shards are available", lambda: cluster.run(f"study verify {study.uid}").returncode == 0)
            open_study(cluster, study, buffer)
        for name in sorted(studies, reverse=number % 2 == 1):
            evict_from_page_cache(cluster)
            results[name].append(open_study(cluster, studies[name], buffer))
        cluster.kill("gateway")
    print(f"\n## Opening the uncached study, {LATENCY_MS} ms to the buckets; median of {rounds} rounds")
    medians = {}
    for name, samples in results.items():
        durations, request_counts = zip(*samples)
        medians[name] = statistics.median(durations)
        print(
            f"{name:8} {medians[name]:6.2f} s (from {min(durations):.2f} to {max(durations):.2f}), "
            f"{statistics.median(request_counts):.0f} requests to the buckets"
        )
    ratio = medians["Buckets"] / medians["Disks"]
    print(f"Ratio: {ratio:.2f} (required: at most {TIME_RATIO_MAX})")
    return ratio <= TIME_RATIO_MAX


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    add_arguments(parser)
    parser.add_argument("--rounds", type=int, default=3, help="the number of times that each study is opened")
    parser.add_argument("--smoke", action="store_true", help="use small studies; the results are not meaningful")
    options = parser.parse_args()
    slices = 16 if options.smoke else 500
    with running_cluster(options, BUCKETS) as cluster:
        cluster.proxy.latency_s = LATENCY_MS / 1000
        cluster.cli("storage profile set 'cloud-archive=1+1:1 site' --media object-store")
        cluster.cli("study generate templates --slices 8")
        templates = sorted(cluster.directory.glob("templates/*.dcm"))

        def stored_study(number, count):
            study = Study(number, count, templates, cluster.directory / f"study-{number}")
            cluster.store(study)
            return study

        cold = stored_study(1, slices)
        has_few_requests = measure_requests(cluster, cold)
        studies = {"Disks": stored_study(2, slices), "Buckets": cold}
        warm_up_studies = [stored_study(number, WARM_UP_SLICES) for number in (3, 4)]
        move_to_buckets(cluster, warm_up_studies[0])
        is_fast = measure_opening(cluster, studies, warm_up_studies, options.rounds)
    if not (has_few_requests and is_fast) and not options.smoke:
        sys.exit("a requirement is not met")


if __name__ == "__main__":
    main()
