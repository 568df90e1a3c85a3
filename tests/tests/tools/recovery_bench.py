"""Measures a disaster recovery from a MinIO repository behind a slow link. Run it with `cargo xtask bench recovery`."""

import argparse
import contextlib
import http.client
import io
import math
import os
import shutil
import time

import pydicom
from object_storage_fixture import ACCESS_KEY_ID, SECRET_ACCESS_KEY, TENANT, add_arguments, running_cluster
from study_clients import AE_TITLE, Server, Study, send_request, store
from testbed import peer_config, split_multipart

LATENCY_S = 0.1
BYTES_PER_S = 20e6
BACKUP = "backup run --cert pki/backup-nightly.pem --key pki/backup-nightly.key"
TIMEOUT_S = 3600
FILES_PER_PUT = 20_000
# The numbers of the tiny studies and instances have a fixed width, so that they can be replaced in a template.
STUDY_PLACEHOLDER = 777_777_777
INSTANCE_PLACEHOLDER = 888_888_888
FIRST_NUMBER = 100_000_000


class Archive:
    def __init__(self, cluster):
        self.cluster = cluster
        self.proxy = cluster.proxy
        cluster.command_timeout_s = TIMEOUT_S
        cluster.environment |= {
            "RESTIC_REPOSITORY": f"s3:http://{cluster.addresses['proxy']}/repository/backup",
            "RESTIC_PASSWORD": "a password",
            "AWS_ACCESS_KEY_ID": ACCESS_KEY_ID,
            "AWS_SECRET_ACCESS_KEY": SECRET_ACCESS_KEY,
        }
        cluster.s3.create_bucket(Bucket="repository")
        cluster.cli("security pki issue pki --role backup nightly")
        cluster.cli("backup init")
        cluster.cli("study generate templates --slices 8")
        self.templates = sorted(cluster.directory.glob("templates/*.dcm"))
        self.arrival = self.ct(1, 1)

    def ct(self, number, slices):
        return Study(number, slices, self.templates, self.cluster.directory / f"study-{number}")

    def put(self, directory):
        self.cluster.cli(f"study put {directory} --config client.toml --jobs 32")
        shutil.rmtree(directory)

    def put_tiny_studies(self, count, instances):
        image = pydicom.dcmread(self.templates[0])
        image.update({"Rows": 8, "Columns": 8, "PixelData": b"x" * 128})
        image.update({"PatientID": f"P{STUDY_PLACEHOLDER}", "PatientName": f"N{STUDY_PLACEHOLDER}^Pat"})
        image.StudyInstanceUID = f"2.25.{STUDY_PLACEHOLDER}"
        image.SeriesInstanceUID = f"{image.StudyInstanceUID}.1"
        image.SOPInstanceUID = f"{image.SeriesInstanceUID}.{INSTANCE_PLACEHOLDER}"
        template = io.BytesIO()
        image.save_as(template, enforce_file_format=True)
        directory = self.cluster.directory / "tiny"
        studies = range(FIRST_NUMBER, FIRST_NUMBER + count)
        batch_size = FILES_PER_PUT // instances
        for start in range(0, count, batch_size):
            directory.mkdir()
            for study in studies[start : start + batch_size]:
                content = template.getvalue().replace(b"%d" % STUDY_PLACEHOLDER, b"%d" % study)
                for instance in range(FIRST_NUMBER, FIRST_NUMBER + instances):
                    file = content.replace(b"%d" % INSTANCE_PLACEHOLDER, b"%d" % instance).replace(b"x" * 128, os.urandom(128))
                    (directory / f"{study}-{instance}.dcm").write_bytes(file)
            self.put(directory)

    def recover(self):
        """Replaces the cluster, and returns when it is open. The result is the time at which the recovery started."""
        self.cluster.cli(BACKUP)
        self.cluster.destroy()
        self.cluster.create()
        self.proxy.latency_s, self.proxy.bytes_per_s = LATENCY_S, BYTES_PER_S
        started_at = time.monotonic()
        self.cluster.spawn("recovery", [self.cluster.binaries / "pacsvault", "backup", "recover", "--yes", "--json"])
        while '"opened"' not in (self.cluster.directory / "recovery.log").read_text():
            assert self.is_recovering(), "the recovery failed"
            time.sleep(0.05)
        return started_at

    def is_recovering(self):
        status = self.cluster.processes["recovery"].poll()
        assert not status, "the recovery failed"
        return status is None

    def connect(self):
        return contextlib.closing(http.client.HTTPConnection(self.cluster.addresses["gateway"], timeout=TIMEOUT_S))

    def retrieve(self, uid):
        with self.connect() as connection:
            body = send_request(connection, f"/dicom-web/studies/{uid}", "application/dicom").read()
        return list(split_multipart(body, len(body)))


@contextlib.contextmanager
def new_archive(options):
    settings = peer_config(AE_TITLE, f'tenant = "{TENANT}"')
    with running_cluster(options, [], node_settings=settings, site_c_roles=["storage", "voter"]) as cluster:
        yield Archive(cluster)
        cluster.proxy.bytes_per_s = math.inf


def measure_opening(options, studies, instances):
    """Returns the seconds until the cluster has stored a study, and has found and returned its oldest one."""
    with new_archive(options) as archive:
        archive.put_tiny_studies(studies, instances)
        started_at = archive.recover()
        opened_s = time.monotonic() - started_at
        cluster = archive.cluster
        cluster.start_gateway()
        store(Server(cluster.addresses["dicom"], cluster.addresses["gateway"]), archive.arrival.paths)
        with archive.connect() as connection:
            connection.request("GET", f"/dicom-web/studies?PatientID=P{FIRST_NUMBER}")
            assert f"2.25.{FIRST_NUMBER}".encode() in connection.getresponse().read()
        assert len(archive.retrieve(f"2.25.{FIRST_NUMBER}")) == instances
        seconds = time.monotonic() - started_at
        print(f"{studies} studies of {instances}: open after {opened_s:.1f} s, in use after {seconds:.1f} s", flush=True)
        return seconds


def measure_copy(options, studies, slices):
    with new_archive(options) as archive:
        requested = archive.ct(2, 380)
        archive.put(requested.directory)
        transfer_s = archive.cluster.cli(BACKUP)[-1]["added_bytes"] / BYTES_PER_S
        for number in range(studies):
            archive.ct(10 + number, slices).directory.rename(archive.cluster.directory / "templates" / str(number))
        archive.put(archive.cluster.directory / "templates")
        archive.recover()
        opened_at, earlier_bytes = time.monotonic(), archive.proxy.response_bytes
        archive.cluster.start_gateway()
        time.sleep(10)
        requested_at = time.monotonic()
        files = archive.retrieve(requested.uid)
        seconds = time.monotonic() - requested_at
        assert archive.is_recovering(), "the copy ended too early"
        while archive.is_recovering():
            time.sleep(0.1)
        copy_s, copied_bytes = time.monotonic() - opened_at, archive.proxy.response_bytes - earlier_bytes
        requested.verify(files)
        stored = archive.cluster.s3.get_paginator("list_objects_v2").paginate(Bucket="repository", Prefix="backup/parts/")
        useful_bytes = min(copied_bytes, sum(entry["Size"] for page in stored for entry in page["Contents"]))
        print(f"During the copy of {studies} studies of {slices} slices:")
        print(f"  a CT of {requested.size_bytes / 1e6:.0f} MB took {seconds:.1f} s, {seconds / transfer_s:.2f} times its transfer time")
        print(f"  the copy took {copy_s:.0f} s, and used {useful_bytes / copy_s / BYTES_PER_S:.2f} of the bandwidth", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    add_arguments(parser)
    parser.add_argument("--studies", type=int, default=100_000, help="the number of studies in the largest archive")
    options = parser.parse_args()
    measure_copy(options, 30, 150)
    measure_copy(options, 2000, 2)
    few, many = [measure_opening(options, 2000, instances) for instances in [1, 100]]
    print(f"Ratio: {many / few:.2f}")
    measure_opening(options, options.studies, 1)


if __name__ == "__main__":
    main()
