"""The archive of scale_bench.py. Every attribute is a function of the study's number, so responses can be checked.

The data sets are assembled from bytes, because pydicom would need as much CPU time as the cluster that stores them.
"""

import datetime
import functools
import hashlib
import struct

from pydicom.datadict import dictionary_VR, tag_for_keyword
from pydicom.uid import CTImageStorage, ExplicitVRLittleEndian

# The archive is filled backward from this day, as in a migration.
LAST_DAY = datetime.date(2025, 12, 31)
STUDIES_PER_DAY = 100
# Each block of studies has its own patients. The size of an archive is a multiple of this.
BLOCK_STUDIES = 500
BLOCK_PATIENTS = 125
# The archive starts with this many studies, of which one in `CT_INTERVAL` is a CT of 200 to 400 instances. The others have
# one instance. All later studies are CTs.
MIXED_STUDIES = 50_000
CT_INTERVAL = 20
CT_OFFSET = 15
# The studies that the measurements add have numbers from here, and a patient each.
FIRST_ADDED = 50_000_000
MODALITIES = ["DX"] * 9 + ["US"] * 4 + ["CT"] * 4 + ["MR"] * 2 + ["MG"]
SYLLABLES = "ba de fi go hu ka le mi no pu ra se ti vo wu za".split()


def noise(name, length):
    return hashlib.shake_128(name.encode()).digest(length)


def random_uid(name):
    return f"2.25.{int.from_bytes(noise(name, 16))}"


@functools.cache
def tag_and_vr(keyword):
    tag = tag_for_keyword(keyword)
    return tag, dictionary_VR(tag)[-2:].encode()


@functools.lru_cache(128)
def element(keyword, value):
    """Encodes an element in little endian. Only the elements of a command have an implicit VR."""
    tag, vr = tag_and_vr(keyword)
    if isinstance(value, int):
        value = value.to_bytes(4 if vr == b"UL" else 2, "little")
    elif isinstance(value, str):
        value = value.encode() + (b"\0" if vr == b"UI" else b" ") * (len(value) % 2)
    group, number = divmod(tag, 1 << 16)
    if group == 0:
        return struct.pack("<HHI", group, number, len(value)) + value
    return struct.pack("<HH2s2xI" if vr in (b"OB", b"OW") else "<HH2sH", group, number, vr, len(value)) + value


def encode(**values):
    return b"".join([element(keyword, values[keyword]) for keyword in sorted(values, key=tag_and_vr)])


@functools.cache
def pixel_description(length):
    side = int((length // 2) ** 0.5)
    layout = encode(SamplesPerPixel=1, PhotometricInterpretation="MONOCHROME2", Rows=side, Columns=side)
    return layout + encode(BitsAllocated=16, BitsStored=16, HighBit=15, PixelRepresentation=0)


def instance_count(number):
    return 200 + number % 201 if number >= MIXED_STUDIES or number % CT_INTERVAL == CT_OFFSET else 1


@functools.cache
def archive_instances(studies):
    """Returns the number of instances in an archive of this size."""
    return sum(map(instance_count, range(studies)))


class Study:
    def __init__(self, number):
        self.number = number
        is_added = number >= FIRST_ADDED
        offset = number % BLOCK_STUDIES
        self.patient = number if is_added else number - offset + offset % BLOCK_PATIENTS
        self.instance_count = 1 if is_added else instance_count(number)
        self.uid = random_uid(f"study {number}")
        self.series_uid = random_uid(f"series {number}")
        self.accession_number = f"A{number:09}"
        self.modality = MODALITIES[number % len(MODALITIES)]
        self.description = f"Protocol {number % 37} for {self.modality}"
        self.date = f"{LAST_DAY - datetime.timedelta(-1 if is_added else number // STUDIES_PER_DAY):%Y%m%d}"
        # An odd factor permutes the numbers, so IDs and names are unique but not in order.
        scrambled = self.patient * 165_902_235 % (1 << 28)
        self.patient_id = f"P{scrambled:09}"
        self.family_name = "".join(SYLLABLES[int(digit, 16)] for digit in f"{scrambled:07x}").title()
        self.birth_date = f"{datetime.date(1920, 1, 1) + datetime.timedelta(scrambled % 27_000):%Y%m%d}"

    def of_same_patient(self):
        return [Study(self.patient + offset) for offset in range(0, BLOCK_STUDIES, BLOCK_PATIENTS)]

    def of_same_day(self):
        first = self.number - self.number % STUDIES_PER_DAY
        return [Study(first + offset) for offset in range(STUDIES_PER_DAY)]

    def nearest_ct(self):
        return Study(self.number - self.number % CT_INTERVAL + CT_OFFSET)

    def instance_uid(self, index=0):
        return random_uid(f"instance {self.number} {index}")

    def pixels(self, index=0):
        return noise(f"pixels {self.number} {index}", 128)

    def data_set(self, index=0, pixels=None):
        pixels = pixels or self.pixels(index)
        header = encode(
            SOPClassUID=CTImageStorage,
            SOPInstanceUID=self.instance_uid(index),
            StudyDate=self.date,
            StudyTime=f"{8 + self.number % 11:02}{self.number % 60:02}00",
            AccessionNumber=self.accession_number,
            Modality=self.modality,
            StudyDescription=self.description,
            PatientName=f"{self.family_name}^Alex",
            PatientID=self.patient_id,
            PatientBirthDate=self.birth_date,
            PatientSex="FM"[self.patient % 2],
            StudyInstanceUID=self.uid,
            SeriesInstanceUID=self.series_uid,
            SeriesNumber="1",
            InstanceNumber=str(index + 1),
        )
        return header + pixel_description(len(pixels)) + element("PixelData", pixels)

    def file(self, index=0, pixels=None):
        meta = encode(
            FileMetaInformationVersion=b"\0\1",
            MediaStorageSOPClassUID=CTImageStorage,
            MediaStorageSOPInstanceUID=self.instance_uid(index),
            TransferSyntaxUID=ExplicitVRLittleEndian,
            ImplementationClassUID="2.25.1",
        )
        return bytes(128) + b"DICM" + encode(FileMetaInformationGroupLength=len(meta)) + meta + self.data_set(index, pixels)


def files(numbers):
    for study in map(Study, numbers):
        yield from map(study.file, range(study.instance_count))
