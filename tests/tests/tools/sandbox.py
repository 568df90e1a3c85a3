"""Tests the sandbox in which a gateway decodes pixel data.

usage: sandbox.py CASE WEB_URL GATEWAY_PID
"""

import concurrent.futures
import io
import os
import pathlib
import signal
import struct
import sys
import warnings

import numpy
import pydicom
import requests
from PIL import Image
from pydicom.encaps import encapsulate
from pydicom.uid import JPEG2000Lossless, generate_uid

warnings.filterwarnings("ignore")
SAMPLES = pathlib.Path(pydicom.__file__).parent / "data" / "test_files"
TIMEOUT_S = 120
UNCOMPRESSED = "application/dicom; transfer-syntax=1.2.840.10008.1.2.1"
# Every resource that needs a decoder, with the media type to request.
CONVERSIONS = [("/thumbnail", "image/jpeg"), ("/frames/1", "application/octet-stream"), ("", UNCOMPRESSED)]


def store(image):
    """Stores an image in a new study, and returns its URL."""
    image.StudyInstanceUID = generate_uid()
    image.SeriesInstanceUID = generate_uid()
    file = io.BytesIO()
    image.save_as(file)
    headers = {"Content-Type": "application/dicom"}
    requests.post(f"{WEB_URL}/studies", file.getvalue(), headers=headers, timeout=TIMEOUT_S).raise_for_status()
    series = f"{WEB_URL}/studies/{image.StudyInstanceUID}/series/{image.SeriesInstanceUID}"
    return f"{series}/instances/{image.SOPInstanceUID}"


def get(url, media_type="image/png"):
    return requests.get(url, headers={"Accept": media_type}, timeout=TIMEOUT_S)


def process_status(process_id):
    """Returns the fields of /proc/PID/status, or none if the process has ended."""
    try:
        lines = pathlib.Path(f"/proc/{process_id}/status").read_text().splitlines()
    except OSError:
        return {}
    return {name: value.strip() for name, value in (line.split(":", 1) for line in lines)}


def peak_memory_mib():
    return int(process_status(GATEWAY_PID)["VmHWM"].split()[0]) // 1024


def empty_jpeg_2000(declared_side, side, tile_side):
    """Returns a gray square whose codestream has 82 bytes."""
    size = struct.pack(">HH8IH3B", 41, 0, side, side, 0, 0, tile_side, tile_side, 0, 0, 1, 15, 1, 1)
    coding = bytes.fromhex("ff52 000c 00 00 0001 00 00 04 04 00 01  ff5c 0004 40 80")
    tile = bytes.fromhex("ff90 000a 0000 0000000f 00 01  ff93 00")
    image = pydicom.dcmread(SAMPLES / "CT_small.dcm")
    image.file_meta.TransferSyntaxUID = JPEG2000Lossless
    image.Rows = declared_side
    image.Columns = declared_side
    image.PixelData = encapsulate([b"\xff\x4f\xff\x51" + size + coding + tile + b"\xff\xd9"])
    image["PixelData"].VR = "OB"
    image["PixelData"].is_undefined_length = True
    return image


def bombs():
    harmless = store(empty_jpeg_2000(64, 64, 64))
    get(f"{harmless}/thumbnail").raise_for_status()
    memory_before_mib = peak_memory_mib()
    attacks = [
        (empty_jpeg_2000(64, 40_000, 40_000), "but the DICOM attributes declare 64 x 64"),
        (empty_jpeg_2000(40_000, 40_000, 40_000), "the conversion needs at least"),
        # The dimensions agree, but the decoder allocates about 10 kB for each of 65,025 tiles.
        (empty_jpeg_2000(255, 255, 1), "decode"),
    ]
    for image, reason in attacks:
        url = store(image)
        for resource, media_type in CONVERSIONS:
            response = get(url + resource, media_type)
            assert response.status_code == 406 and reason in response.text, (resource, response, response.text[:300])
        print(response.text)
        get(url, "application/dicom; transfer-syntax=*").raise_for_status()
    growth_mib = peak_memory_mib() - memory_before_mib
    assert growth_mib < 100, f"the gateway grew by {growth_mib} MiB"
    get(f"{harmless}/thumbnail").raise_for_status()


def stop_confined_decoder():
    """Stops a decoder process that has confined itself, and returns its ID. Returns None if there is none."""
    for process_id in (int(name) for name in os.listdir("/proc") if name.isdigit()):
        status = process_status(process_id)
        # The gateway can have a filter of its own, for example in a container.
        is_child = status.get("PPid") == str(GATEWAY_PID)
        if not is_child or status["Seccomp_filters"] == process_status(GATEWAY_PID)["Seccomp_filters"]:
            continue
        try:
            os.kill(process_id, signal.SIGSTOP)
        except ProcessLookupError:
            continue
        while (state := process_status(process_id).get("State", "X")[0]) not in "TZX":
            pass
        if state == "T":
            return process_id
    return None


def failing_decoder():
    slow = store(empty_jpeg_2000(512, 512, 512))
    other = store(pydicom.dcmread(SAMPLES / "CT_small.dcm"))
    with concurrent.futures.ThreadPoolExecutor() as pool:
        decoder = None
        # A decoder can finish before this script finds it.
        while decoder is None:
            pending = pool.submit(get, f"{slow}/rendered")
            while decoder is None and not pending.done():
                decoder = stop_confined_decoder()
            if decoder is None:
                pending.result().raise_for_status()
        try:
            limits = pathlib.Path(f"/proc/{decoder}/limits").read_text().splitlines()
            for name in ["Max address space", "Max cpu time", "Max core file size"]:
                assert any(line.startswith(name) and "unlimited" not in line for line in limits), name
            # Only root can inspect a process that has disabled core dumps.
            if os.geteuid() == 0:
                assert sorted(os.listdir(f"/proc/{decoder}/fd")) == ["0", "1", "2"]
                environment = pathlib.Path(f"/proc/{decoder}/environ").read_text().strip("\0").split("\0")
                names = {entry.split("=")[0] for entry in environment}
                assert names <= {"LD_LIBRARY_PATH", "MALLOC_ARENA_MAX", "MIMALLOC_DISALLOW_ARENA_ALLOC"}, names
            get(f"{other}/rendered").raise_for_status()
        finally:
            os.kill(decoder, signal.SIGKILL)
        response = pending.result()
    assert response.status_code == 406 and "the decoder crashed" in response.text, response.text[:300]
    get(f"{slow}/rendered").raise_for_status()


def codecs():
    names = [
        "examples_ybr_color.dcm",  # JPEG Baseline, which is large enough to be decoded by several threads
        "SC_rgb_jpeg_gdcm.dcm",  # JPEG Lossless
        "MR_small_jpeg_ls_lossless.dcm",
        "MR_small_jp2klossless.dcm",
        "MR_small_RLE.dcm",
        "image_dfl.dcm",
    ]
    expected = pydicom.dcmread(SAMPLES / "MR_small.dcm").pixel_array
    for name in names:
        image = pydicom.dcmread(SAMPLES / name)
        url = store(image)
        response = get(f"{url}/rendered")
        assert response.ok, (name, response.text)
        assert Image.open(io.BytesIO(response.content)).size == (image.Columns, image.Rows), name
        if name.startswith("MR_small"):
            transcoded = pydicom.dcmread(io.BytesIO(get(url, UNCOMPRESSED).content))
            assert numpy.array_equal(transcoded.pixel_array, expected), name


if __name__ == "__main__":
    WEB_URL = sys.argv[2].removesuffix("/dicom-web") + "/dicom-web"
    GATEWAY_PID = int(sys.argv[3])
    {"bombs": bombs, "failing_decoder": failing_decoder, "codecs": codecs}[sys.argv[1]]()
