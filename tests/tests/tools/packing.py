"""Checks that packing is invisible to clients, and that the data management features work on packed data.

The arguments are the same as for governance.py. SCENARIO is `all`, or the names of steps separated by commas. The
gateway and the nodes of site c must be stopped, because this script runs them. A failed step does not stop the others.
"""

import datetime
import functools
import io
import os
import queue
import random
import re
import subprocess
import sys
import time
import traceback
import uuid
import zipfile
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path

import httpx
import numpy
from governance import (
    BIN_DIR,
    CLEANUP,
    FIND,
    GATEWAY,
    GET,
    HTTP,
    MOVE,
    NODES,
    SCENARIO,
    SOP_CLASS,
    SPARE_PORT,
    WEB,
    Provider,
    approve_with_second_certificate,
    bearer,
    call,
    encode_dataset,
    image,
    read_toml,
    replace_keys,
    run,
    run_cli,
    start,
    wait_until,
)
from PIL import Image
from pydicom import Dataset, dcmread, uid
from pydicom.data import get_testdata_file
from pydicom.encaps import encapsulate, generate_frames
from pynetdicom import AE, build_role, evt
from pynetdicom.sop_class import StorageCommitmentPushModel

SYNTAXES = [
    uid.ExplicitVRLittleEndian,
    uid.ImplicitVRLittleEndian,
    uid.JPEGBaseline8Bit,
    uid.DeflatedExplicitVRLittleEndian,
]
# These files of pydicom cover every transfer syntax for which it has a sample.
REAL_FILES = """
    CT_small examples_overlay waveform_ecg SC_rgb_jpeg_dcmd MR_small_bigendian image_dfl MR_small_RLE examples_ybr_color
    JPGExtended SC_rgb_jpeg_gdcm MR_small_jpeg_ls_lossless JPEGLSNearLossless_16 J2K_pixelrep_mismatch JPEG2000
""".split()
# The Via header simulates a proxy. Without it, the gateway would trust this client because it is on the same machine.
OUTSIDE = httpx.Client(base_url=WEB, headers={"via": "elsewhere"}, timeout=60)
AS_STORED = {"accept": "application/dicom; transfer-syntax=*"}
FRAMES_AS_STORED = {"accept": 'multipart/related; type="application/octet-stream"; transfer-syntax=*'}
# The operator reads through a node, and the gateway certificate reads the shards directly.
THIN = "operator-admin"
THICK = "gateway-demo"
SHARDS_PER_STRIPE = 6
PROCESSES = {}
STEPS = []


def step(function):
    STEPS.append(function)
    return function


def stop_server(name):
    if process := PROCESSES.pop(name, None):
        process.kill()
        process.wait()


def restart_server(name):
    stop_server(name)
    kind = "gateway" if name == "gateway" else "node"
    config = Path(name, "gateway.toml" if kind == "gateway" else "etc/pacsvault/node.toml").absolute()
    environment = {key: value for key, value in os.environ.items() if key != "PACSVAULT_CONFIG"}
    with open(Path(name, f"{kind}.log"), "a") as log:
        arguments = [f"{BIN_DIR}/pacsvault-{kind}", "--config", config]
        PROCESSES[name] = start(arguments, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def is_ready():
        try:
            response = HTTP.get(f"http://{read_toml(config)['ops_listen']}/readyz")
            # A gateway is also ready while it can only read or only store.
            return response.is_success and "cannot" not in response.text
        except httpx.TransportError:
            return False

    wait_until(f"{name} is ready", is_ready, seconds=120)


def start_site_c():
    """Starts the nodes of site c without a keyring, and waits until writes are fully redundant."""
    for name in ["c1", "c2"]:
        Path(name, "etc/pacsvault/node/keyring.toml").unlink(missing_ok=True)
        restart_server(name)
    write = "object put admin.toml --study 1.0 --strict"
    wait_until("writes are fully redundant", lambda: run(write, cert=THICK).returncode == 0, seconds=120)


def slice_of(study, number, series=1, patient="P1", side=64, frames=1, seed=0):
    dataset = image(study, patient, SeriesInstanceUID=f"{study}.{series}", SOPInstanceUID=f"{study}.{series}.{number}")
    dataset.update({"Rows": side, "Columns": side, "NumberOfFrames": frames, "InstanceNumber": number})
    dataset.update({"SamplesPerPixel": 1, "PhotometricInterpretation": "MONOCHROME2", "PixelRepresentation": 0})
    dataset.update({"BitsAllocated": 16, "BitsStored": 12, "HighBit": 11, "SliceLocation": number + seed})
    pixels = numpy.random.default_rng([number, series, seed]).integers(1000, 1050, side * side * frames, "<u2")
    dataset.add_new("PixelData", "OW", pixels.tobytes())
    dataset.file_meta.TransferSyntaxUID = uid.ExplicitVRLittleEndian
    return dataset


def tiled_image(study, number, series, **encapsulation):
    tiles = []
    for index in range(300):
        Image.new("L", (64, 64), index % 256).save(file := io.BytesIO(), "JPEG")
        tiles.append(file.getvalue())
    dataset = slice_of(study, number, series)
    dataset.update({"NumberOfFrames": len(tiles), "BitsAllocated": 8, "BitsStored": 8, "HighBit": 7})
    dataset.add_new("PixelData", "OB", encapsulate(tiles, **encapsulation))
    dataset["PixelData"].is_undefined_length = True
    dataset.file_meta.TransferSyntaxUID = uid.JPEGBaseline8Bit
    return dataset


def key_of(dataset):
    return f"{dataset.StudyInstanceUID}/{dataset.SeriesInstanceUID}/{dataset.SOPInstanceUID}"


def path_of(dataset):
    return "/studies/{}/series/{}/instances/{}".format(*key_of(dataset).split("/"))


def files_of(datasets):
    return {dataset.SOPInstanceUID: digest(encode_dataset(dataset)) for dataset in datasets}


def digest(content):
    return sha256(content).hexdigest()[:16]


def store(datasets, options=""):
    folder = Path(uuid.uuid4().hex)
    folder.mkdir()
    for dataset in datasets:
        (folder / f"{dataset.SOPInstanceUID}.dcm").write_bytes(encode_dataset(dataset))
    run_cli(f"study put {folder} {options}")


def download(arguments, cert=THICK):
    folder = Path(uuid.uuid4().hex)
    run_cli(f"study get {arguments} --out {folder}", cert=cert)
    return {path.stem: digest(path.read_bytes()) for path in folder.rglob("*.dcm")}


def stat(dataset):
    [record] = run_cli(f"object stat {key_of(dataset)}")
    return record


def commit_record(dataset):
    key = dict(zip(["study", "series", "instance"], key_of(dataset).split("/")))
    request = {"key": {"tenant": "main", "instance": key}, "freshness": {"linearizable": True}}
    return call("Catalog/Lookup", request).stored.commit


def pack(datasets):
    """Packs the study of `datasets`, and returns the ID of the one pack that must then contain all of them."""
    run_cli(f"storage pack run {datasets[0].StudyInstanceUID} --timeout 120s")
    assert stat(datasets[0])["pack"], f"{key_of(datasets[0])} is not packed"
    [pack_id] = {commit_record(dataset).write_id for dataset in datasets}
    return pack_id


def packed_study(study, patient="P1"):
    datasets = [slice_of(study, number, patient=patient) for number in [1, 2, 3]]
    store(datasets)
    pack(datasets)
    return datasets


def assert_equal(actual, expected):
    assert actual == expected, f"expected {expected}, found {actual}"


def summarize(response):
    """Returns the parts of a successful response that must be reproducible."""
    assert response.is_success, (response.url, response.status_code, response.text)
    content = response.content
    if boundary := re.search(r'boundary="?([^";]+)', response.headers["content-type"]):
        content = content.replace(boundary[1].encode(), b"")
    return response.status_code, response.headers.get("etag"), len(content), digest(content)


def web(path, headers=None):
    return HTTP.get(f"{WEB}/dicom-web{path}", headers=headers)


def instance_uids(response):
    return sorted(entry["00080018"]["Value"][0] for entry in response.raise_for_status().json())


def header_read_count():
    metrics = HTTP.get(f"http://{GATEWAY['ops_listen']}/metrics").text
    return int(re.search(r"^pacsvault_gateway_header_reads_total (\d+)", metrics, re.MULTILINE)[1])


def share(arguments):
    [created] = run_cli(f"exchange share create {arguments} --recipient Dr.Quist --download --gateway {WEB}")
    return created["link"].split("#")[1]


def shared_files(secret):
    response = OUTSIDE.post("/share/download", data={"secret": secret}).raise_for_status()
    archive = zipfile.ZipFile(io.BytesIO(response.content))
    return {Path(name).stem: digest(archive.read(name)) for name in archive.namelist()}


class Pacs:
    """An association with the gateway, and a listener for the associations that the gateway opens."""

    def __enter__(self):
        self.received = {}
        self.reports = queue.Queue()
        self.entity = AE("PEER")
        self.entity.add_supported_context(SOP_CLASS, SYNTAXES)
        self.entity.add_supported_context(StorageCommitmentPushModel, scu_role=True, scp_role=True)
        for syntax in SYNTAXES:
            self.entity.add_requested_context(SOP_CLASS, syntax)
        for model in [FIND, GET, MOVE, StorageCommitmentPushModel]:
            self.entity.add_requested_context(model)
        handlers = [(evt.EVT_C_STORE, self.on_store), (evt.EVT_N_EVENT_REPORT, self.on_report)]
        self.entity.start_server(("127.0.0.1", SPARE_PORT), block=False, evt_handlers=handlers)
        host, port = GATEWAY["dicom"]["listen"].split(":")
        roles = [build_role(SOP_CLASS, True, True)]
        self.association = self.entity.associate(host, int(port), ext_neg=roles, evt_handlers=handlers)
        return self

    def __exit__(self, *_):
        self.association.release()
        self.entity.shutdown()

    def on_store(self, event):
        self.received[event.request.AffectedSOPInstanceUID] = digest(event.request.DataSet.getvalue())
        return 0

    def on_report(self, event):
        self.reports.put(event.event_information)
        return 0, None


def dataset_with(**attributes):
    dataset = Dataset()
    dataset.update(attributes)
    return dataset


class ReferenceStudy:
    """A packed study with several kinds of images, and the responses of every interface before it was packed."""

    def __init__(self):
        self.slices = [slice_of("1.1", number) for number in range(1, 6)]
        self.slices[1].file_meta.TransferSyntaxUID = uid.ImplicitVRLittleEndian
        self.slices[2].ICCProfile = random.Random(1).randbytes(100_000)
        self.multiframe = [
            slice_of("1.1", 1, series=2, frames=40),
            tiled_image("1.1", 2, series=2),
            tiled_image("1.1", 3, series=2, fragments_per_frame=2, has_bot=False),
        ]
        # A deflated instance has no excerpts.
        self.deflated = slice_of("1.1", 1, series=3)
        self.deflated.file_meta.TransferSyntaxUID = uid.DeflatedExplicitVRLittleEndian
        self.datasets = [*self.slices, *self.multiframe, self.deflated]
        self.send()
        run_cli(f"object receipt get {key_of(self.slices[0])} --out before.receipt")
        self.secret = share("1.1")
        self.interfaces = [self.read_dicomweb, self.read_dimse, self.read_share, self.read_grpc]
        self.before = [dict(read()) for read in self.interfaces]
        assert stat(self.slices[0])["pack"] is None
        self.pack_id = pack(self.datasets)

    def send(self):
        with Pacs() as pacs:
            for dataset in [*self.slices, *self.multiframe]:
                assert_equal(pacs.association.send_c_store(dcmread(io.BytesIO(encode_dataset(dataset)))).Status, 0)
        store([self.deflated])

    def assert_unchanged(self):
        restart_server("gateway")
        problems = []
        for read, before in zip(self.interfaces, self.before):
            try:
                after = dict(read())
                problems += [
                    f"{name}: {before.get(name)} became {after.get(name)}"
                    for name in before | after
                    if before.get(name) != after.get(name)
                ]
            except Exception:
                problems.append(traceback.format_exc())
        assert not problems, "\n".join(problems)

    def read_dicomweb(self):
        paths = ["/studies?StudyInstanceUID=1.1", "/studies/1.1/series", "/studies/1.1/metadata"]
        paths += ["/studies/1.1/instances?includefield=SliceLocation", path_of(self.slices[0]) + "/rendered"]
        paths += [path_of(dataset) + "/frames/33/rendered" for dataset in self.multiframe]
        for path in paths:
            yield path, summarize(web(path))
        for dataset in self.datasets:
            path = path_of(dataset)
            yield path, summarize(web(path, AS_STORED))
            yield f"{path} range", summarize(web(path, AS_STORED | {"range": "bytes=-999"}))
            yield f"{path} frame", summarize(web(f"{path}/frames/{dataset.NumberOfFrames}", FRAMES_AS_STORED))
        [metadata] = web(path_of(self.slices[2]) + "/metadata").json()
        yield "bulk data", summarize(HTTP.get(metadata["00282000"]["BulkDataURI"]))

    def read_dimse(self):
        study = dataset_with(QueryRetrieveLevel="STUDY", StudyInstanceUID="1.1")
        with Pacs() as pacs:
            association = pacs.association
            for name, send in [
                ("C-GET", lambda: association.send_c_get(study, GET)),
                ("C-MOVE", lambda: association.send_c_move(study, "PEER", MOVE)),
            ]:
                pacs.received = {}
                *_, (status, _) = send()
                assert_equal((name, status.Status, len(pacs.received)), (name, 0, len(self.datasets)))
                yield name, pacs.received
            query = dataset_with(QueryRetrieveLevel="IMAGE", StudyInstanceUID="1.1", SOPInstanceUID="")
            query.update({"SOPClassUID": "", "InstanceNumber": None, "NumberOfFrames": None, "Rows": None})
            matches = [match.to_json() for _, match in association.send_c_find(query, FIND) if match]
            assert_equal(len(matches), len(self.datasets))
            yield "C-FIND", matches

    def read_share(self):
        yield "shared files", shared_files(self.secret)
        for path in ["/studies/1.1/series/1.1.2/metadata", path_of(self.multiframe[0]) + "/frames/9/rendered"]:
            yield f"shared {path}", summarize(OUTSIDE.get(f"/share{path}", headers=bearer(self.secret)))

    def read_grpc(self):
        fields = ["key", "version", "size_bytes", "digest", "media_type", "time"]
        for cert in [THIN, THICK]:
            yield f"download as {cert}", download("1.1", cert)
            rows = run_cli("ls 1.1 --versions", cert=cert)
            yield f"listing as {cert}", [[row[field] for field in fields] for row in rows]
        yield "attributes", stat(self.multiframe[0])["attributes"]


reference_study = functools.cache(ReferenceStudy)


@step
def every_interface_returns_the_same_responses():
    reference_study().assert_unchanged()


@step
def metadata_and_frame_offsets_come_from_excerpts():
    study = reference_study()
    loose = tiled_image("1.20", 1, series=1)
    store([loose])
    assert stat(loose)["pack"] is None
    restart_server("gateway")
    summarize(web("/studies/1.1/series/1.1.1/metadata"))
    summarize(OUTSIDE.get("/share/studies/1.1/series/1.1.2/metadata", headers=bearer(study.secret)))
    for dataset in [*study.multiframe, loose]:
        summarize(web(path_of(dataset) + "/frames/7", FRAMES_AS_STORED))
    assert_equal(header_read_count(), 0)
    summarize(web(path_of(study.deflated) + "/metadata"))
    assert_equal(header_read_count(), 1)


@step
def viewer_needs_no_lookup_for_each_frame():
    def catalog_request_count():
        metrics = HTTP.get(f"http://{GATEWAY['ops_listen']}/metrics").text
        return sum(map(int, re.findall(r'^pacsvault_peer_request_duration_seconds_count.*"control".* (\d+)$', metrics, re.MULTILINE)))

    def frame(dataset, number=1):
        return web(f"{path_of(dataset)}/frames/{number}", {"accept": "application/octet-stream; transfer-syntax=*"})

    slices = [slice_of("1.21", number) for number in range(1, 41)]
    volume = slice_of("1.21", 1, series=2, frames=200)
    tiled = tiled_image("1.21", 1, series=3, fragments_per_frame=2)
    store([*slices, volume, tiled])
    expected = [(dataset, 1, dataset.PixelData) for dataset in slices]
    expected += [(volume, index + 1, pixels.tobytes()) for index, pixels in enumerate(volume.pixel_array)]
    expected += [(tiled, index + 1, tile) for index, tile in enumerate(generate_frames(tiled.PixelData))]
    count_before = catalog_request_count()
    for dataset, number, pixels in expected:
        assert_equal(digest(frame(dataset, number).content), digest(pixels))
    assert 0 < catalog_request_count() - count_before < len(expected)

    # The last slices are listed and read ahead while they change.
    *viewed, replaced, deleted = slices[:8]
    corrected = slice_of("1.21", replaced.InstanceNumber, seed=1)

    def while_scrolling(change, *arguments):
        with ThreadPoolExecutor() as pool:
            done = pool.submit(change, *arguments)
            while not done.done():
                for dataset in viewed:
                    assert_equal(frame(dataset).content, dataset.PixelData)
            done.result()

    while_scrolling(run_cli, f"object delete {key_of(deleted)} --yes")
    assert_equal(frame(deleted).status_code, 404)
    while_scrolling(store, [corrected])
    wait_until("the new version is shown", lambda: frame(replaced).content == corrected.PixelData)
    while_scrolling(run_cli, f"object restore {key_of(replaced)} --version 1 --yes")
    assert_equal(digest(frame(replaced).content), digest(replaced.PixelData))


@step
def storage_commitment_confirms_only_the_instances_of_the_sender():
    study = reference_study()
    references = [
        dataset_with(ReferencedSOPClassUID=SOP_CLASS, ReferencedSOPInstanceUID=dataset.SOPInstanceUID)
        for dataset in study.datasets
    ]
    request = dataset_with(TransactionUID=uid.generate_uid(), ReferencedSOPSequence=references)
    with Pacs() as pacs:
        status, _ = pacs.association.send_n_action(request, 1, StorageCommitmentPushModel, "1.2.840.10008.1.20.1.1")
        assert_equal(status.Status, 0)
        report = pacs.reports.get(timeout=60)
    # An operator stored the deflated instance.
    assert_equal([item.ReferencedSOPInstanceUID for item in report.FailedSOPSequence], [study.deflated.SOPInstanceUID])
    assert_equal(len(report.ReferencedSOPSequence), len(study.datasets) - 1)


@step
def receipts_stay_verifiable():
    key = key_of(reference_study().slices[0])
    [before] = run_cli("object receipt show before.receipt")
    for cert in [THIN, THICK]:
        run_cli(f"object receipt get {key} --out {cert}.receipt", cert=cert)
        run_cli(f"object receipt verify before.receipt {cert}.receipt")
        [after] = run_cli(f"object receipt show {cert}.receipt")
        for field in ["key", "version", "size_bytes", "digest", "time", "durability_target"]:
            assert_equal(after[field], before[field])


@step
def resent_instances_are_deduplicated():
    study = reference_study()
    study.send()
    assert_equal([row["version"] for row in run_cli("ls 1.1 --versions")], [1] * len(study.datasets))
    assert_equal(pack(study.datasets), study.pack_id)


@step
def verification_covers_only_the_stripes_of_a_member():
    # Each instance is small enough to be packed, and the fifth one starts the second stripe.
    datasets = [slice_of("1.2", number, side=1350) for number in range(1, 7)]
    for dataset in datasets:
        dataset.PixelData = random.Random(2).randbytes(len(dataset.PixelData))
    store(datasets)
    pack(datasets)
    stripe_count = len(stat(datasets[0])["stripes"])
    assert_equal(stripe_count, 4)
    for cert, options in [(THIN, ""), (THICK, ""), (THICK, "--via-node")]:
        *rows, _ = run_cli(f"study verify 1.2 {options}", cert=cert)
        assert_equal([row["shards"] / SHARDS_PER_STRIPE for row in rows], [2] * len(datasets))
    placement = HTTP.get(f"{WEB}/api/studies/1.2/placement").json()
    assert_equal(sum(placement["shards_by_site"].values()), stripe_count * SHARDS_PER_STRIPE)
    assert_equal(download("1.2"), files_of(datasets))


@step
def share_link_does_not_expose_other_members():
    shared, rejected, deleted, late = [slice_of("1.3", number) for number in [1, 2, 3, 4]]
    other_series = slice_of("1.3", 1, series=2)
    store([shared, rejected, deleted, other_series])
    secret = share("1.3 --series 1.3.1")
    store([late])
    pack([shared, rejected, deleted, late, other_series])
    # This request adds every member to the gateway's cache.
    assert_equal(len(instance_uids(web("/studies/1.3/metadata"))), 5)
    run_cli(f"study reject 1.3 --instance {rejected.SOPInstanceUID} --reason-code patient-safety --yes")
    run_cli(f"object delete {key_of(deleted)} --yes")
    assert_equal(shared_files(secret), files_of([shared]))
    metadata = OUTSIDE.get("/share/studies/1.3/series/1.3.1/metadata", headers=bearer(secret))
    assert_equal(instance_uids(metadata), [shared.SOPInstanceUID])
    for dataset in [rejected, deleted, late, other_series]:
        response = OUTSIDE.get(f"/share{path_of(dataset)}/frames/1/rendered", headers=bearer(secret))
        assert_equal((key_of(dataset), response.status_code), (key_of(dataset), 404))


@step
def versions_survive_repacking():
    first, *others = packed_study("1.4")
    summarize(web(path_of(first) + "/metadata"))
    changed = slice_of("1.4", 1, seed=7)
    late = slice_of("1.4", 4)
    store([changed, late])
    current = [changed, *others, late]
    pack(current)
    expected = files_of(current) | {"1.4.1.1.v1": digest(encode_dataset(first))}
    assert_equal(download("1.4 --all-versions"), expected)
    assert_equal(web(path_of(first) + "/metadata").json()[0]["00201041"]["Value"], [8])
    run_cli(f"object delete {key_of(first)} --version 2 --yes")
    assert_equal(download("1.4"), files_of([first, *others, late]))


@step
def legal_hold_protects_members():
    datasets = [slice_of("1.5", number) for number in [1, 2]]
    store(datasets)
    run_cli("retention hold place case-1 1.5")
    pack(datasets)
    run_cli("study delete 1.5 --yes", "PV-LEGAL-HOLD")
    run_cli(f"object delete {key_of(datasets[0])} --yes", "PV-LEGAL-HOLD")
    assert_equal(download("1.5"), files_of(datasets))
    approve_with_second_certificate("retention hold release case-1 --yes")
    run_cli("study delete 1.5 --yes")


@step
def deleted_study_is_restored_from_the_trash():
    datasets = packed_study("1.6")
    run_cli("study delete 1.6 --yes")
    run_cli("ls 1.6", "PV-NOT-FOUND")
    assert_equal(web("/studies/1.6/metadata").status_code, 404)
    run_cli("retention trash restore 1.6 --yes")
    assert_equal(download("1.6"), files_of(datasets))
    assert_equal(instance_uids(web("/studies/1.6/instances")), sorted(files_of(datasets)))


@step
def study_is_restored_to_a_time_before_packing():
    datasets = [slice_of("1.7", number) for number in [1, 2, 3]]
    store(datasets)
    restore_point = int(time.time()) + 1
    wait_until("the restore point has passed", lambda: time.time() > restore_point + 1)
    as_of = datetime.datetime.fromtimestamp(restore_point, datetime.UTC).strftime("--as-of %Y-%m-%dT%H:%M:%SZ")
    pack(datasets)
    changes = [slice_of("1.7", 1, seed=7), slice_of("1.7", 4)]
    store(changes)
    run_cli(f"object delete {key_of(datasets[1])} --yes")
    pack(changes)
    assert_equal(download(f"1.7 {as_of}", THIN), files_of(datasets))
    run_cli(f"study restore 1.7 {as_of} --delete-newer --yes")
    assert_equal(download("1.7"), files_of(datasets))


@step
def purging_a_member_rewrites_its_pack():
    purged, trashed, kept = packed_study("1.8")
    old_pack_id = pack([kept])
    # The rewrite must not start before the second instance is in the trash.
    run_cli("storage pack pause")
    run_cli(f"object delete {key_of(purged)} --yes")
    run_cli("retention trash empty 1.8 --yes")
    run_cli(f"object delete {key_of(trashed)} --yes")
    run_cli("storage pack resume")
    assert pack([kept]) != old_pack_id
    run_cli("retention trash restore 1.8 --yes")
    assert_equal(download("1.8"), files_of([trashed, kept]))
    assert_equal(stat(trashed)["pack"]["offset"], 0)


def shard_in_site_c(dataset):
    """Returns the name of a node in site c, and bytes from its shard of the first stripe of `dataset`."""
    commit = commit_record(dataset)
    shard = next(shard for shard in stat(dataset)["stripes"][0]["shards"] if shard["site"] == "c")
    index = shard["shard"]
    volume = commit.stripes[0].volumes[16 * index : 16 * index + 16]
    request = {"volume": volume, "write_id": commit.write_id, "shard": index, "len_bytes": 1024}
    node = [config["name"] for config in NODES].index(shard["node"])
    return shard["node"], call("Shards/GetShard", request, cert=THICK, node=node).data[500:532]


def find_on_disk(node, pattern):
    """Returns the segments of a node that contain `pattern`, each with the offset."""
    found = []
    for segment in Path(node, "volume").glob("seg-*"):
        try:
            offset = segment.read_bytes().find(pattern)
        except FileNotFoundError:
            # Compaction has removed the segment.
            continue
        if offset >= 0:
            found.append((segment, offset))
    return found


@step
def node_without_keys_repairs_a_corrupt_pack_shard():
    datasets = packed_study("1.9")
    node, pattern = shard_in_site_c(datasets[0])
    stop_server(node)
    locations = find_on_disk(node, pattern)
    for segment, offset in locations:
        with open(segment, "r+b") as file:
            file.seek(offset)
            file.write(bytes(len(pattern)))
    restart_server(node)
    assert locations, "the shard is not in the segments of its node"
    assert_equal(download("1.9"), files_of(datasets))
    run_cli(f"storage scrub start --node {node}")
    wait_until("the shard is repaired", lambda: run("study verify 1.9").returncode == 0, seconds=120)
    assert find_on_disk("c1", pattern) or find_on_disk("c2", pattern)


@step
def patient_erasure_removes_the_pack():
    datasets = packed_study("1.10", patient="ERASED")
    summarize(web("/studies/1.10/metadata"))
    node, pattern = shard_in_site_c(datasets[0])
    assert find_on_disk(node, pattern)
    run_cli("patient erase --patient ERASED --yes --wait --timeout 120s")
    run_cli("patient erasure-status 1.10")
    assert_equal(find_on_disk(node, pattern), [])
    assert_equal(run_cli("find PatientID=ERASED"), [])
    for path in ["/studies/1.10/metadata", path_of(datasets[0]) + "/frames/1"]:
        assert_equal(web(path).status_code, 404)


def store_real_files(study):
    datasets = [dcmread(get_testdata_file(f"{name}.dcm", download=False)) for name in REAL_FILES]
    for number, dataset in enumerate(datasets, 1):
        series = f"{study}.{number}"
        dataset.update({"StudyInstanceUID": study, "SeriesInstanceUID": series, "SOPInstanceUID": f"{series}.1"})
        dataset.update({"PatientID": "REAL", "PatientName": "Real^Files", "PatientBirthDate": "", "PatientSex": ""})
    store(datasets, "--no-pack")
    return datasets


def assert_identical(datasets, is_packed):
    assert_equal(bool(stat(datasets[0])["pack"]), is_packed)
    for cert in [THIN, THICK]:
        assert_equal(download(datasets[0].StudyInstanceUID, cert), files_of(datasets))
    retrieved = {dataset.SOPInstanceUID: digest(web(path_of(dataset), AS_STORED).content) for dataset in datasets}
    assert_equal(retrieved, files_of(datasets))


@step
def responses_are_the_same_while_a_site_is_down():
    study = reference_study()
    loose = store_real_files("1.12")
    packed = store_real_files("1.13")
    assert_identical(packed, is_packed=False)
    pack(packed)
    assert_identical(packed, is_packed=True)
    stop_server("c1")
    stop_server("c2")
    try:
        study.assert_unchanged()
        assert_identical(loose, is_packed=False)
        assert_identical(packed, is_packed=True)
    finally:
        start_site_c()


@step
def packs_are_readable_after_their_key_generation_is_retired():
    study = reference_study()
    replace_keys()
    restart_server("gateway")
    for read in [study.read_dicomweb, study.read_grpc]:
        assert_equal(dict(read()), study.before[study.interfaces.index(read)])


@step
def emergency_access_does_not_expose_another_patient_in_the_pack():
    """This step is the last one, because the gateway requires a sign-in once the policy has an identity provider."""
    own = slice_of("1.11", 1, patient="URGENT")
    other = slice_of("1.11", 2, patient="OTHER")
    store([own, other])
    pack([own, other])
    run_cli("access grant user/erin emergency")
    token = Provider().trust().token("erin")
    restart_server("gateway")
    request = "access emergency --patient URGENT --reason unconscious"
    wait_until("emergency access is granted", lambda: run(request, token=token).returncode == 0)
    headers = bearer(token)
    assert_equal(instance_uids(web("/studies/1.11/metadata", headers)), [own.SOPInstanceUID])
    assert own.PixelData in web(path_of(own) + "/frames/1", headers).content
    for resource in ["", "/metadata", "/frames/1"]:
        assert_equal(web(path_of(other) + resource, headers).status_code, 404)


def main():
    start_site_c()
    restart_server("gateway")
    failed = []
    for function in STEPS if SCENARIO == "all" else [globals()[name] for name in SCENARIO.split(",")]:
        started_at = time.monotonic()
        try:
            function()
        except Exception:
            traceback.print_exc()
            failed.append(function.__name__)
        print(f"{function.__name__}: {time.monotonic() - started_at:.1f} s", flush=True)
    if failed:
        print(*Path("gateway/gateway.log").read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
        sys.exit(f"failed steps: {', '.join(failed)}")


if __name__ == "__main__":
    with CLEANUP:
        main()
