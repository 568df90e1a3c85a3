"""Builds uncompressed studies from the real CT and MR images in pydicom, pydicom-data and nibabel.

These packages contain only a few distinct images, so a study uses each of them many times. That does not help the
compressor, which compresses every 64 KiB of every instance independently. In addition, each copy is shifted and
mirrored differently.

Files that would flatter the result are left out: those that were once compressed lossily, a perfusion map, and
nibabel's files whose pixels were replaced by zeros or by a ramp.
"""

import warnings
from pathlib import Path

import numpy
import pydicom
from pydicom.uid import ExplicitVRLittleEndian, generate_uid

PYDICOM_FILES = Path(pydicom.__file__).parent / "data/test_files"
# Relative paths are in the directory in which pydicom-data and nibabel are installed.
SOURCES = {
    "CT": [
        "data_store/data/693_UNCR.dcm",
        "data_store/data/explicit_VR-UN.dcm",
        PYDICOM_FILES / "J2K_pixelrep_mismatch.dcm",
    ],
    "MR": [
        "data_store/data/MR2_UNCR.dcm",
        "data_store/data/MR-SIEMENS-DICOM-WithOverlays.dcm",
        "data_store/data/emri_small.dcm",
        "nibabel/nicom/tests/data/slicethickness_empty_string.dcm",
    ],
}

# Some of the files are test cases for invalid values.
warnings.filterwarnings("ignore", module="pydicom")


def load(path):
    """Returns a file's data set, converted to an uncompressed transfer syntax, and its pixels."""
    dataset = pydicom.dcmread(path)
    pixels = dataset.pixel_array
    dataset.file_meta.TransferSyntaxUID = ExplicitVRLittleEndian
    return dataset, pixels


def insert_ct_pixels(packages, paths):
    """Gives each of three CT slices of 512 by 512 pixels the unchanged pixels of a real one."""
    for path, source in zip(paths, SOURCES["CT"], strict=True):
        original, pixels = load(packages / source)
        dataset = pydicom.dcmread(path)
        for keyword in ("BitsStored", "HighBit", "PixelRepresentation"):
            setattr(dataset, keyword, original.get(keyword))
        dataset.PixelData = pixels.tobytes()
        dataset.save_as(path)


def write_study(packages, modality, count, directory):
    """Writes a study with one series of `count` instances to `directory`, and returns its UID."""
    sources = [load(packages / path) for path in SOURCES[modality]]
    study = generate_uid(None)
    series = generate_uid(None)
    directory.mkdir()
    for index in range(count):
        copy_number, source_index = divmod(index, len(sources))
        dataset, pixels = sources[source_index]
        pixels = numpy.roll(pixels, copy_number // 2, axis=-2)
        if copy_number % 2:
            pixels = numpy.flip(pixels, axis=-1)
        dataset.add_new("PixelData", "OW", pixels.tobytes())
        dataset.PatientID = "BENCHMARK"
        dataset.PatientName = "Benchmark^Packs"
        dataset.PatientBirthDate = "19700101"
        dataset.PatientSex = "O"
        dataset.StudyInstanceUID = study
        dataset.SeriesInstanceUID = series
        dataset.SOPInstanceUID = generate_uid(None)
        dataset.InstanceNumber = index + 1
        dataset.save_as(directory / f"{index:05}.dcm", enforce_file_format=True)
    return study
