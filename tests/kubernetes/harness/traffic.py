"""A simulated modality that stores images continuously, and the verification of what it stored.

The modality sends one image per association and has one association open at a time. A *write interruption* is the time
between two consecutive acknowledgments, so it includes the time that the modality spends waiting for a timeout.
"""

import itertools
import os
import subprocess
import tempfile
import threading
import time
from contextlib import contextmanager
from pathlib import Path

from pydicom.dataset import Dataset, FileMetaDataset
from pydicom.uid import ExplicitVRLittleEndian, SecondaryCaptureImageStorage, generate_uid
from pynetdicom import AE
from pynetdicom.dsutils import encode, split_dataset

from .load_balancer import DEFAULT_UNHEALTHY_THRESHOLD, LoadBalancer
from .waiting import wait_until

MODALITY = "CT1"
ARCHIVE_AE_TITLE = "PACSVAULT"
PAUSE_BETWEEN_IMAGES_S = 0.5
CONNECT_TIMEOUT_S = 3
RESPONSE_TIMEOUT_S = 10
RETRIEVE_TIMEOUT_S = 600
# Most images have 8 KiB of pixel data, to keep the load light. One in this many has 512 KiB.
LARGE_IMAGE_INTERVAL = 10


class StoreFailure(Exception):
    """The archive did not acknowledge an image."""


class Ledger:
    """A copy of every acknowledged data set, in files named STUDY_UID/INSTANCE_UID."""

    def __init__(self, directory):
        self.directory = directory
        directory.mkdir(exist_ok=True)

    def record(self, image):
        # Verification can run concurrently, so the file must appear atomically.
        partial = self.directory / "partial"
        partial.write_bytes(encode(image, is_implicit_vr=False, is_little_endian=True))
        study = self.directory / image.StudyInstanceUID
        study.mkdir(exist_ok=True)
        partial.rename(study / image.SOPInstanceUID)

    def verify(self, endpoint):
        """Retrieves every recorded image with C-GET and compares its bytes. Returns the number of images."""
        originals = sorted(self.directory.glob("*/*"))
        for study, files in itertools.groupby(originals, key=lambda file: file.parent):
            retrieved = retrieve_study(endpoint, study.name)
            for file in files:
                assert file.name in retrieved, f"acknowledged image {file.name} of study {study.name} is missing"
                assert retrieved[file.name] == file.read_bytes(), f"image {file.name} differs from what was sent"
        return len(originals)


class Traffic:
    """Stores the images of one new study from a background thread."""

    def __init__(self, ledger, discover_backends, log):
        self.ledger = ledger
        self.discover_backends = discover_backends
        self.log = log
        self.study_uid = generate_uid(prefix=None)
        self.acknowledged_at = []
        self.failed_associations = 0
        self.consecutive_successes = 0
        self.load_balancer = None
        self.thread = None
        self.stopping = threading.Event()

    def start(self):
        self.reconfigure_load_balancer()
        self.stopping.clear()
        self.thread = threading.Thread(target=self._store_continuously, daemon=True)
        self.thread.start()

    def stop(self):
        self.stopping.set()
        if self.thread:
            self.thread.join()
            self.load_balancer.close()

    def reconfigure_load_balancer(self, unhealthy_threshold=DEFAULT_UNHEALTHY_THRESHOLD):
        """Picks up added machines and changed node ports.

        A machine is removed after `unhealthy_threshold` consecutive failed checks.
        """
        replacement = LoadBalancer(self.discover_backends(), unhealthy_threshold)
        wait_until("a machine accepts DICOM connections", replacement.choose)
        if self.load_balancer:
            self.load_balancer.close()
        self.load_balancer = replacement

    @contextmanager
    def paused(self):
        """Suspends the modality. The pause counts as a write interruption."""
        self.stop()
        yield
        self.start()

    def wait_for_stores(self, count=5, timeout_s=120):
        """Waits until `count` more images in a row have been acknowledged."""
        target = len(self.acknowledged_at) + count
        wait_until(
            f"{count} consecutive images are acknowledged",
            lambda: len(self.acknowledged_at) >= target and self.consecutive_successes >= count,
            timeout_s,
        )

    def longest_interruption_s(self):
        return max((later - earlier for earlier, later in itertools.pairwise(self.acknowledged_at)), default=0)

    def _store_continuously(self):
        while not self.stopping.wait(PAUSE_BETWEEN_IMAGES_S):
            image = generate_image(self.study_uid, len(self.acknowledged_at))
            endpoint = self.load_balancer.choose()
            started_at = time.monotonic()
            try:
                if endpoint is None:
                    raise StoreFailure("no machine passes the health check")
                store_image(endpoint, image)
            except StoreFailure as failure:
                self.failed_associations += 1
                self.consecutive_successes = 0
                self.log(f"C-STORE to {endpoint} failed after {time.monotonic() - started_at:.1f} s: {failure}")
                continue
            self.ledger.record(image)
            self.acknowledged_at.append(time.monotonic())
            self.consecutive_successes += 1


def generate_image(study_uid, number):
    size = 512 if number % LARGE_IMAGE_INTERVAL == 0 else 64
    image = Dataset()
    image.file_meta = FileMetaDataset()
    image.file_meta.TransferSyntaxUID = ExplicitVRLittleEndian
    image.SOPClassUID = SecondaryCaptureImageStorage
    image.SOPInstanceUID = generate_uid(prefix=None)
    image.StudyInstanceUID = study_uid
    image.SeriesInstanceUID = f"{study_uid}.1"
    image.InstanceNumber = number
    image.PatientID = "RIG-1"
    image.PatientName = "Phantom^Rig"
    image.Modality = "OT"
    image.SamplesPerPixel = 1
    image.PhotometricInterpretation = "MONOCHROME2"
    image.Rows = size
    image.Columns = size
    image.BitsAllocated = 16
    image.BitsStored = 16
    image.HighBit = 15
    image.PixelRepresentation = 0
    image.add_new("PixelData", "OW", os.urandom(size * size * 2))
    return image


def store_image(endpoint, image, ae_title=MODALITY, source_address=""):
    """Sends one image on a new association, and raises `StoreFailure` unless the status is Success."""
    modality = AE(ae_title)
    modality.connection_timeout = CONNECT_TIMEOUT_S
    modality.acse_timeout = RESPONSE_TIMEOUT_S
    modality.dimse_timeout = RESPONSE_TIMEOUT_S
    modality.add_requested_context(SecondaryCaptureImageStorage, ExplicitVRLittleEndian)
    association = modality.associate(*endpoint, ae_title=ARCHIVE_AE_TITLE, bind_address=(source_address, 0))
    if association.is_rejected:
        raise StoreFailure("the association was rejected")
    try:
        status = association.send_c_store(image)
    except RuntimeError as error:
        raise StoreFailure("no association was established") from error
    association.release()
    if "Status" not in status:
        raise StoreFailure("no response")
    if status.Status != 0:
        raise StoreFailure(f"status {status.Status:04X} {status.get('ErrorComment', '')}")


def retrieve_study(endpoint, study_uid):
    """Returns the data sets of a study exactly as DCMTK received them, by SOP Instance UID."""
    address, port = endpoint
    data_sets = {}
    with tempfile.TemporaryDirectory() as directory:
        command = ["getscu", "--study", "--bit-preserving", "--output-directory", directory]
        command += ["-k", "QueryRetrieveLevel=STUDY", "-k", f"StudyInstanceUID={study_uid}"]
        command += ["-aet", MODALITY, "-aec", ARCHIVE_AE_TITLE, address, str(port)]
        subprocess.run(command, check=True, timeout=RETRIEVE_TIMEOUT_S, env=os.environ | {"TCP_NODELAY": "1"})
        for file in Path(directory).iterdir():
            file_meta, offset = split_dataset(file)
            data_sets[file_meta.MediaStorageSOPInstanceUID] = file.read_bytes()[offset:]
    return data_sets
