"""The parts of study_bench.py that need a new cluster and the network to themselves.

A trial receives the cluster and the files of a CT study. It yields each sample with the name of its case.
"""

import contextlib
import http.client
import io
import json
import os
import statistics
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import boto3
import pydicom
from injector.system import TIMEOUT_S, wait_until
from study_clients import AE_TITLE, ASSOCIATIONS, Server, gateway, start_process, store, store_in_parallel, time_stores
from study_report import NEAR_ROUND_TRIP_MS, TARGET_ROUND_TRIP_MS
from testbed import metric

SMALL_INSTANCES_PER_S = 10
# The time in which the cluster can notice the small instances before packing starts.
LOAD_WARM_UP_S = 10
PACKING_WINDOW_S = 60
# The time in which garbage collection, which polls every two seconds, frees the originals of a pack.
COLLECTION_S = 4
SLOW_MBIT_PER_S = 10
LOSS_PERCENT = 20
SETTLING_S = 30
LATENCY_WINDOW_S = 15


def size_of(paths):
    return sum(path.stat().st_size for path in paths)


def cpu_seconds(processes):
    """Returns the CPU time of the processes and their children, including the children that have exited."""
    pids = [process.pid for process in processes]
    children = " ".join(Path(f"/proc/{pid}/task/{pid}/children").read_text() for pid in pids).split()
    ticks = 0
    for pid in children + pids:
        # The time of a child that has exited is in its parent's total, which is read later.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def disk_bytes(testbed, site=None):
    return metric(testbed.select("node", site=site), "pacsvault_volume_used_bytes")


def noise_image(template, rows, columns):
    dataset = pydicom.dcmread(template)
    dataset.update({"Rows": rows, "Columns": columns, "PixelData": os.urandom(2 * rows * columns)})
    return dataset


def pack_backlog(testbed, count, timeout_s):
    """Makes the idle studies due, and returns how many of their `count` instances were packed within the timeout."""
    deadline = time.monotonic() + timeout_s
    testbed.cli("cluster config set packing.idle_after=3s")
    while (packed := testbed.report("storage pack status")["packed_instances"]) < count and time.monotonic() < deadline:
        time.sleep(0.5)
    return packed


def measure_traffic(testbed, paths):
    """Measures the total cost of several studies, until they are packed and their originals can be freed."""
    count = ASSOCIATIONS * len(paths)
    total_bytes = ASSOCIATIONS * size_of(paths)
    leader = testbed.leader()
    server = gateway(testbed, "b" if leader.site == "a" else "a")
    processes = [host.process for host in testbed.select()]
    bytes_before = testbed.network.inter_site_bytes()
    cpu_before = cpu_seconds(processes)
    index_before = metric([leader], "pacsvault_raft_applied_index")
    store_in_parallel(server, paths)
    entries = metric([leader], "pacsvault_raft_applied_index") - index_before
    testbed.cli("storage pack run")
    assert testbed.report("storage pack status")["packed_instances"] == count, "packing has not finished"
    time.sleep(COLLECTION_S)
    sample = {
        "cpu_ms": 1000 * (cpu_seconds(processes) - cpu_before) / count,
        "inter_site_ratio": (testbed.network.inter_site_bytes() - bytes_before) / total_bytes,
        "raft_entries": entries / count,
        "disk_ratio": disk_bytes(testbed) / total_bytes,
    }
    yield "", sample


def measure_packed(testbed, paths):
    """Requests the metadata of packed studies from a gateway that has not seen them, and then rebuilds a node."""
    store_in_parallel(gateway(testbed, "a"), paths)
    testbed.cli("storage pack run")
    time.sleep(COLLECTION_S)
    server = gateway(testbed, "b")
    for study in testbed.cli("find"):
        with contextlib.closing(http.client.HTTPConnection(server.web, timeout=TIMEOUT_S)) as connection:
            started_at = time.monotonic()
            connection.request("GET", f"/dicom-web/studies/{study['StudyInstanceUID']}/metadata", headers=server.web_headers)
            body = connection.getresponse().read()
            seconds = time.monotonic() - started_at
        assert len(json.loads(body)) == len(paths), body[:1000]
        yield "metadata", {"images_per_s": len(paths) / seconds}

    leader = testbed.leader()
    lost = testbed.select("node", site="b" if leader.site == "c" else "c")[-1]
    [volume] = [row["id"] for row in testbed.report("storage repair status")["volumes"] if row["node"] == lost.name]
    lost.stop()
    started_at = time.monotonic()
    testbed.cli(f"node volume fence {volume} --yes")
    while not testbed.report(f"node drain {lost.name} --dry-run")["empty"]:
        assert time.monotonic() < started_at + TIMEOUT_S, "the rebuild has not finished"
    yield "rebuild", {"images_per_s": ASSOCIATIONS * len(paths) / (time.monotonic() - started_at)}


def create_bucket(testbed, site):
    """Creates the bucket `images`, and returns an S3 client of the gateway in `site`."""
    testbed.cli(f"access grant gateway/gateway-{site} curator --unattended")
    [key] = testbed.cli("access key create bench")
    credentials = {f"aws_{name}": key[name] for name in ("access_key_id", "secret_access_key")}
    endpoint = "http://" + testbed.gateway(site).config()["s3"]["listen"]
    s3 = boto3.client("s3", "us-east-1", endpoint_url=endpoint, config=boto3.session.Config(proxies={}), **credentials)
    s3.create_bucket(Bucket="images")
    return s3


def put_objects(s3, paths, prefix=""):
    """Returns the objects per second."""
    started_at = time.monotonic()
    for path in paths:
        s3.put_object(Bucket="images", Key=prefix + path.stem, Body=path.read_bytes())
    return len(paths) / (time.monotonic() - started_at)


def measure_puts(testbed, paths):
    with testbed.gateways_stopped():
        testbed.network.set_round_trip(NEAR_ROUND_TRIP_MS)
    s3 = create_bucket(testbed, "b" if testbed.leader().site == "a" else "a")
    for index in range(5):
        yield "", {"images_per_s": put_objects(s3, paths, f"{index}-")}


def measure_disk(testbed, paths):
    s3 = create_bucket(testbed, "a")
    store(gateway(testbed, "a"), paths)
    dicom_bytes = disk_bytes(testbed)
    yield "C-STORE", {"disk_ratio": dicom_bytes / size_of(paths)}
    put_objects(s3, paths)
    yield "S3", {"disk_ratio": (disk_bytes(testbed) - dicom_bytes) / size_of(paths)}


def send_small_instances(server, template, stopped):
    """Sends one study with STOW-RS, which needs less CPU time than pynetdicom. Returns the instances per second."""
    dataset = noise_image(template, 32, 32)
    headers = server.web_headers | {"Content-Type": 'multipart/related; type="application/dicom"; boundary=boundary'}

    def send(file):
        body = b"--boundary\r\nContent-Type: application/dicom\r\n\r\n%b\r\n--boundary--" % file
        with contextlib.closing(http.client.HTTPConnection(server.web, timeout=TIMEOUT_S)) as connection:
            connection.request("POST", "/dicom-web/studies", body, headers)
            response = connection.getresponse()
            assert response.status == 200, response.read()

    started_at = time.monotonic()
    requests = []
    # A slow response must not delay the next instance.
    with ThreadPoolExecutor(SMALL_INSTANCES_PER_S) as pool:
        while not stopped.wait(started_at + len(requests) / SMALL_INSTANCES_PER_S - time.monotonic()):
            dataset.SOPInstanceUID = pydicom.uid.generate_uid()
            dataset.save_as(file := io.BytesIO(), enforce_file_format=True)
            requests.append(pool.submit(send, file.getvalue()))
    for request in requests:
        request.result()
    return len(requests) / (time.monotonic() - started_at)


def measure_packing(testbed, paths):
    testbed.cli("access grant web/token writer")
    server = gateway(testbed, "a")
    store_in_parallel(server, paths)
    stopped = threading.Event()
    with ThreadPoolExecutor() as pool:
        sender = pool.submit(send_small_instances, server, paths[0], stopped)
        try:
            time.sleep(LOAD_WARM_UP_S)
            started_at = time.monotonic()
            rate = pack_backlog(testbed, ASSOCIATIONS * len(paths), PACKING_WINDOW_S) / (time.monotonic() - started_at)
        finally:
            stopped.set()
    assert sender.result() >= 0.95 * SMALL_INSTANCES_PER_S, f"only {sender.result():.1f} instances per second arrived"
    yield "", {"images_per_s": rate}


def measure_link(testbed, paths):
    path = testbed.directory / "large.dcm"
    noise_image(paths[0], 3840, 4096).save_as(path)
    with testbed.gateways_stopped():
        testbed.network.set_round_trip(TARGET_ROUND_TRIP_MS, SLOW_MBIT_PER_S)
    # Every process probes a link intensively until it has confirmed that the link is slow.
    time.sleep(SETTLING_S)
    before = testbed.network.inter_site_bytes()
    [(sent_at, acknowledged_at)] = time_stores(gateway(testbed, "a"), [path])
    # With 4+2, a site needs half of the size. Shards that are missing or were sent twice do not count.
    useful_bytes = min(size_of([path]) / 2, disk_bytes(testbed, "b"), disk_bytes(testbed, "c"))
    share = 8 * useful_bytes / (acknowledged_at - sent_at) / (SLOW_MBIT_PER_S * 1e6)
    yield "", {"link_share": share, "inter_site_ratio": (testbed.network.inter_site_bytes() - before) / size_of([path])}


def store_latencies(testbed, paths, settling_s, window_s):
    """Stores small studies in sites a and b. Returns the latencies in ms of the stores that end after `settling_s`."""
    settled_at = time.time() + settling_s

    def send(site):
        times = []
        while not times or times[-1][1] < settled_at + window_s:
            times += time_stores(gateway(testbed, site), paths[:10])
            time.sleep(0.5)
        return site, [1000 * (end - start) for start, end in times if end > settled_at]

    with ThreadPoolExecutor() as pool:
        return dict(pool.map(send, "ab"))


def measure_loss(testbed, paths, leader="a1"):
    if testbed.leader().name != leader:
        testbed.cli(f"cluster transfer-leader {leader}")
    wait_until("the leader", lambda: testbed.leader().name == leader)
    normal = store_latencies(testbed, paths, 2, LATENCY_WINDOW_S / 2)
    with testbed.network.isolate("c", f"numgen random mod 100 < {LOSS_PERCENT}"):
        lossy = store_latencies(testbed, paths, SETTLING_S, LATENCY_WINDOW_S)
    for site, latencies in lossy.items():
        # A median would hide occasional stalls.
        sample = {"normal_ms": statistics.mean(normal[site]), "mean_ms": statistics.mean(latencies), "max_ms": max(latencies)}
        yield f"Site {site}", sample | {"latency_ratio": sample["mean_ms"] / sample["normal_ms"]}


def measure_example(testbed, paths):
    """Alternates between our gateway and the SDK's example, on the same host outside the leader's site."""
    site = "b" if testbed.leader().site == "a" else "a"
    host = testbed.gateway(site)
    ours = gateway(testbed, site)
    example = Server(f"{host.address}:104", "")
    files = {name.upper(): host.config_path.parent / host.config()["cluster"][name] for name in ["ca", "cert", "key"]}
    settings = files | {"ENDPOINTS": ",".join(testbed.endpoints()), "SITE": site}
    command = [*host.prefix, "env", *(f"PACSVAULT_{name}={value}" for name, value in settings.items())]
    command += [testbed.binaries / "example-gateway", example.dicom, f"{AE_TITLE}={testbed.network.client_address}"]
    with contextlib.ExitStack() as cleanup:
        start_process(cleanup, command, testbed.directory / "example.log")
        wait_until("the example", lambda: subprocess.call(["echoscu", "-q", "-aet", AE_TITLE, host.address, "104"]) == 0)
        for _ in range(7):
            rate = store(example, paths)
            yield "", {"images_per_s": rate, "gateway_ratio": rate / store(ours, paths)}


TRIALS = {
    "example": measure_example,
    "traffic": measure_traffic,
    "packed": measure_packed,
    "s3": measure_puts,
    "disk": measure_disk,
    "packing": measure_packing,
    "link": measure_link,
    "loss": measure_loss,
    "leader-loss": lambda testbed, paths: measure_loss(testbed, paths, leader="c1"),
}
