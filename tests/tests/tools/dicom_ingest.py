"""Tests which instances a gateway accepts, and how C-MOVE and C-GET return them.

usage: dicom_ingest.py GATEWAY_BINARY DIMSE_PORT WEB_URL OWN_PORT CASE...

The gateway knows this script by the AE title PEER and connects to it on OWN_PORT. Files are written to the current
directory.
"""

import contextlib
import io
import re
import struct
import subprocess
import sys
import threading
import warnings
import zlib
from pathlib import Path

import httpx
import pydicom
from dicomweb_client.api import DICOMwebClient
from pydicom.dataset import Dataset, FileMetaDataset
from pydicom.encaps import encapsulate
from pydicom.filewriter import write_file_meta_info
from pydicom.uid import (
    CTImageStorage,
    DeflatedExplicitVRLittleEndian,
    ExplicitVRBigEndian,
    ExplicitVRLittleEndian,
    ImplicitVRLittleEndian,
    JPEGBaseline8Bit,
    MRImageStorage,
    generate_uid,
)
from pynetdicom import AE, NonPatientObjectPresentationContexts, _config, build_role, evt
from pynetdicom.dsutils import encode
from pynetdicom.sop_class import PatientRootQueryRetrieveInformationModelGet as PatientRootGet
from pynetdicom.sop_class import PatientRootQueryRetrieveInformationModelMove as PatientRootMove
from pynetdicom.sop_class import PatientStudyOnlyQueryRetrieveInformationModelGet as PatientStudyOnlyGet
from pynetdicom.sop_class import StudyRootQueryRetrieveInformationModelGet as StudyRootGet
from pynetdicom.sop_class import StudyRootQueryRetrieveInformationModelMove as StudyRootMove
from pynetdicom.sop_class import Verification

warnings.filterwarnings("ignore")
# Send the data set of a file unchanged. The command is built from its File Meta Information.
_config.STORE_SEND_CHUNKED_DATASET = True
# Receive SOP classes that are newer than pynetdicom, and allow invalid UIDs in a command.
_config.UNRESTRICTED_STORAGE_SERVICE = True
_config.VALIDATORS["UI"] = lambda _: (True, "")

GATEWAY_BINARY = sys.argv[1]
PORT = int(sys.argv[2])
WEB_URL = sys.argv[3] + "/dicom-web"
OWN_PORT = int(sys.argv[4])
TIMEOUT_S = 120
# The gateway uses plain HTTP. Without `verify=False`, every request would load the CA certificates.
HTTP_OPTIONS = {"trust_env": False, "verify": False, "timeout": TIMEOUT_S}
PENDING = 0xFF00
LONG_UID = "1.2." + "3" * 68


def data_set(**values):
    dataset = Dataset()
    dataset.update(values)
    return dataset


def image(**values):
    """Returns a small image in a new study."""
    dataset = data_set(SOPClassUID=CTImageStorage, PatientID="INGEST", PatientName="Doe^Jane")
    for keyword in ["StudyInstanceUID", "SeriesInstanceUID", "SOPInstanceUID"]:
        setattr(dataset, keyword, generate_uid(None))
    dataset.update({"Rows": 4, "Columns": 4, "SamplesPerPixel": 1, "PhotometricInterpretation": "MONOCHROME2"})
    dataset.update({"BitsAllocated": 8, "BitsStored": 8, "HighBit": 7, "PixelRepresentation": 0})
    dataset.add_new("PixelData", "OB", bytes(range(16)))
    dataset.update(values)
    return dataset


def explicit(dataset):
    return encode(dataset, False, True)


class File:
    """A DICOM file whose File Meta Information does not need to agree with its data set."""

    def __init__(self, dataset, data=None, syntax=ExplicitVRLittleEndian, **meta_values):
        self.dataset = dataset
        self.data = data or explicit(dataset)
        self.syntax = syntax
        meta = FileMetaDataset()
        meta.MediaStorageSOPClassUID = dataset.get("SOPClassUID", CTImageStorage)
        meta.MediaStorageSOPInstanceUID = dataset.SOPInstanceUID
        meta.TransferSyntaxUID = syntax
        meta.update(meta_values)
        self.context = (meta.MediaStorageSOPClassUID, syntax)
        prefix = io.BytesIO()
        write_file_meta_info(prefix, meta)
        self.content = bytes(128) + b"DICM" + prefix.getvalue() + self.data

    def save(self, name="instance"):
        path = Path(name.replace(" ", "-") + ".dcm")
        path.write_bytes(self.content)
        return path


@contextlib.contextmanager
def associate(contexts, **options):
    ae = AE("PEER")
    ae.dimse_timeout = ae.acse_timeout = ae.network_timeout = TIMEOUT_S
    for sop_class, syntax in contexts:
        ae.add_requested_context(sop_class, syntax)
    association = ae.associate("127.0.0.1", PORT, ae_title="PACSVAULT", **options)
    assert association.is_established
    yield association
    association.release()


def c_store(*files):
    with associate({file.context for file in files}) as association:
        return [association.send_c_store(file.save()) for file in files]


def store(*files):
    for response in c_store(*files):
        assert response.Status == 0, response


def stow(file):
    headers = {"Content-Type": "application/dicom"}
    return httpx.post(f"{WEB_URL}/studies", content=file.content, headers=headers, **HTTP_OPTIONS)


def stow_failure_reason(file):
    response = stow(file)
    assert response.status_code == 409, response.text
    result = Dataset.from_json(response.json())
    (failure,) = result.get("FailedSOPSequence") or result.OtherFailuresSequence
    return failure.FailureReason


def study_query(dataset):
    return data_set(QueryRetrieveLevel="STUDY", StudyInstanceUID=dataset.StudyInstanceUID)


def collect_into(received):
    def on_store(event):
        received[event.request.AffectedSOPInstanceUID] = event.request.DataSet.getvalue()
        return 0

    return (evt.EVT_C_STORE, on_store)


@contextlib.contextmanager
def destination(*handlers, ae_title="PEER"):
    ae = AE(ae_title)
    ae.require_called_aet = True
    ae.add_supported_context(Verification)
    server = ae.start_server(("127.0.0.1", OWN_PORT), block=False, evt_handlers=list(handlers))
    try:
        yield
    finally:
        server.shutdown()


def move_responses(query, model=StudyRootMove):
    with associate([(model, None)]) as association:
        for status, _ in association.send_c_move(query, "PEER", model):
            yield status


def c_move(query, model=StudyRootMove):
    """Returns the final response, and the received data sets by SOP Instance UID."""
    received = {}
    with destination(collect_into(received)):
        *_, status = move_responses(query, model)
    return status, received


def c_get(query, model=StudyRootGet, contexts=((CTImageStorage, ExplicitVRLittleEndian),)):
    """Returns the final response, and the received data sets by SOP Instance UID."""
    received = {}
    roles = [build_role(sop_class, scp_role=True) for sop_class in {sop_class for sop_class, _ in contexts}]
    with associate([(model, None), *contexts], ext_neg=roles, evt_handlers=[collect_into(received)]) as association:
        *_, (status, _) = association.send_c_get(query, model)
    return status, received


def wado_rs(dataset):
    client = DICOMwebClient(WEB_URL)
    return client.retrieve_study(dataset.StudyInstanceUID, media_types=(("application/dicom", "*"),))


def assert_not_stored(datasets):
    studies = ",".join(dataset.StudyInstanceUID for dataset in datasets)
    assert not DICOMwebClient(WEB_URL).search_for_studies(search_filters={"StudyInstanceUID": studies})


def invalid_instances_are_rejected():
    def file_with(make_data, syntax=ExplicitVRLittleEndian):
        dataset = image()
        return File(dataset, make_data(dataset), syntax)

    def with_embedded_null(dataset):
        uid = dataset.SOPInstanceUID.encode()
        return explicit(dataset).replace(uid, uid[:4] + b"\0" + uid[5:])

    def with_fragments(dataset):
        dataset.PixelData = encapsulate([bytes(16)])
        dataset["PixelData"].is_undefined_length = True
        return explicit(dataset)

    def with_second_syntax(dataset):
        return struct.pack("<HH2sH", 2, 0x10, b"UI", 20) + ExplicitVRBigEndian.encode() + b"\0" + explicit(dataset)

    without_class = image()
    del without_class.SOPClassUID
    cases = {
        "truncated pixel data": (file_with(lambda dataset: explicit(dataset)[:-8]), "lacks its last 8 bytes"),
        "too few pixels": (File(image(Rows=8)), "16 of 32 bytes"),
        "big endian": (file_with(lambda dataset: encode(dataset, False, False)), "data set is not encoded"),
        "little endian": (file_with(explicit, ExplicitVRBigEndian), "data set is not encoded"),
        "implicit VR": (file_with(lambda dataset: encode(dataset, True, True)), "data set is not encoded"),
        "explicit VR": (file_with(explicit, ImplicitVRLittleEndian), "data set is not encoded"),
        "not deflated": (file_with(explicit, DeflatedExplicitVRLittleEndian), "data set is not encoded"),
        "not compressed": (file_with(explicit, JPEGBaseline8Bit), "pixel data is not encoded"),
        "compressed": (file_with(with_fragments), "pixel data is not encoded"),
        "second syntax": (file_with(with_second_syntax), "data set is not encoded"),
        "embedded null": (file_with(with_embedded_null), "SOP Instance UID is invalid"),
        "long instance UID": (File(image(SOPInstanceUID=LONG_UID)), "SOP Instance UID is longer"),
        "long series UID": (File(image(SeriesInstanceUID=LONG_UID)), "Series Instance UID is longer"),
        "two series UIDs": (File(image(SeriesInstanceUID=["1.2", "1.3"])), "Series Instance UID is missing or invalid"),
        "no SOP class": (File(without_class), "SOP Class UID is missing"),
    }
    responses = c_store(*(file for file, _ in cases.values()))
    for (name, (file, comment)), response in zip(cases.items(), responses):
        file.save(name)
        assert response.Status == 0xC000 and comment in response.ErrorComment, f"{name}: {response}"
        assert stow_failure_reason(file) == 0xC000, name

    # STOW-RS has no negotiation that would reject these.
    private_class = File(image(SOPClassUID="1.2.3.4"))
    assert stow_failure_reason(private_class) == 0x0122
    private_syntax = File(image(), syntax="1.2.3.4")
    assert stow_failure_reason(private_syntax) == 0xC122
    long_meta = File(image(), PrivateInformationCreatorUID="1.2.3", PrivateInformation=bytes(300_000))
    assert stow_failure_reason(long_meta) == 0xC000
    rejected = [private_class, private_syntax, long_meta, *(file for file, _ in cases.values())]
    assert_not_stored(file.dataset for file in rejected)


def command_must_match_the_data_set():
    other_class = File(image(), MediaStorageSOPClassUID=MRImageStorage)
    other_instance = File(image(), MediaStorageSOPInstanceUID="1.2.3")
    for response in c_store(other_class, other_instance):
        assert response.Status == 0xA900 and "different SOP" in response.ErrorComment, response

    other_context = File(image())
    with associate([(MRImageStorage, ExplicitVRLittleEndian)]) as association:
        association._get_valid_context = lambda *_, **__: association.accepted_contexts[0]
        response = association.send_c_store(other_context.save())
    assert response.Status == 0x0122 and response.ErrorComment, response
    assert_not_stored(file.dataset for file in [other_class, other_instance, other_context])


def unusual_instances_are_retrievable():
    def with_odd_value(dataset):
        data = explicit(dataset)
        return data.replace(b"PN\x08\0Doe^Jane", b"PN\x09\0Doe^Janet")

    def deflate_to_odd_length(dataset):
        # A stream without compression has a header of five bytes.
        compressor = zlib.compressobj(0, wbits=-15)
        return compressor.compress(explicit(dataset)) + compressor.flush()

    study = generate_uid(None)
    datasets = [image(StudyInstanceUID=study) for _ in range(4)]
    # This image is read in several chunks, and its first chunk has an odd number of data set bytes.
    large = image(StudyInstanceUID=study, Rows=2048, Columns=2048, PixelData=bytes(range(256)) * 16384)
    large_file = File(large)
    odd_element = struct.pack("<HH2sH", 2, 0x16, b"AE", 3) + b"ODD"
    large_file.content = large_file.content[: -len(large_file.data)] + odd_element + large_file.data
    files = [
        File(datasets[0], PrivateInformationCreatorUID="1.2.3", PrivateInformation=b"vendor"),
        File(datasets[1], MediaStorageSOPClassUID=MRImageStorage, MediaStorageSOPInstanceUID="1.2.3"),
        File(datasets[2], with_odd_value(datasets[2])),
        File(datasets[3], deflate_to_odd_length(datasets[3]), DeflatedExplicitVRLittleEndian),
        large_file,
    ]
    assert [len(file.data) % 2 for file in files] == [0, 0, 1, 1, 0]
    for file in files:
        stow(file).raise_for_status()

    contexts = [(CTImageStorage, ExplicitVRLittleEndian), (CTImageStorage, DeflatedExplicitVRLittleEndian)]
    status, received = c_move(study_query(large))
    assert (status.Status, len(received)) == (0, len(files)), status
    for file in files:
        data = received[file.dataset.SOPInstanceUID]
        assert data == file.data or (len(file.data) % 2 and data.startswith(file.data))
        assert len(data) % 2 == 0
    assert c_get(study_query(large), contexts=contexts)[1] == received
    expected = {file.dataset.SOPInstanceUID: file.dataset.PixelData for file in files}
    assert {dataset.SOPInstanceUID: dataset.PixelData for dataset in wado_rs(large)} == expected
    assert len(DICOMwebClient(WEB_URL).retrieve_study_metadata(study)) == len(files)

    # DCMTK aborts an association when it receives a fragment of odd length.
    folder = Path(study)
    folder.mkdir()
    keys = ["-k", "QueryRetrieveLevel=STUDY", "-k", f"StudyInstanceUID={study}"]
    address = ["-aet", "PEER", "127.0.0.1", str(PORT)]
    subprocess.run(["getscu", "--study", "--output-directory", folder, *keys, *address], check=True)
    assert {dataset.SOPInstanceUID: dataset.PixelData for dataset in map(pydicom.dcmread, folder.iterdir())} == expected


def claimed_classes():
    statement = subprocess.run([GATEWAY_BINARY, "--conformance"], check=True, capture_output=True, text=True).stdout
    annex = statement.split("\n## Annex A")[1].split("\n## ")[0]
    classes = re.findall(r"\| (1\.2\.840\.10008[.0-9]+) \|", annex)
    assert len(classes) > 200
    return classes


def non_patient_objects_are_not_negotiated():
    classes = {context.abstract_syntax for context in NonPatientObjectPresentationContexts}
    assert classes and classes.isdisjoint(claimed_classes())
    with associate((sop_class, None) for sop_class in [Verification, *classes]) as association:
        assert {context.abstract_syntax for context in association.rejected_contexts} == classes


def every_claimed_class_is_retrievable():
    first = image()
    uids = {"StudyInstanceUID": first.StudyInstanceUID, "SeriesInstanceUID": first.SeriesInstanceUID}
    files = [File(image(SOPClassUID=sop_class, **uids)) for sop_class in claimed_classes()]
    expected = {file.dataset.SOPInstanceUID: file.data for file in files}
    # An association has at most 128 presentation contexts.
    for start in range(0, len(files), 120):
        batch = files[start : start + 120]
        store(*batch)
        instances = [file.dataset.SOPInstanceUID for file in batch]
        query = data_set(QueryRetrieveLevel="IMAGE", SOPInstanceUID=instances, **uids)
        status, received = c_get(query, contexts=[file.context for file in batch])
        assert status.Status == 0 and received == {uid: expected[uid] for uid in instances}, status
    status, received = c_move(study_query(first))
    assert status.Status == 0 and received == expected, status
    assert {dataset.SOPInstanceUID: explicit(dataset) for dataset in wado_rs(first)} == expected


def patient_keys_restrict_every_level():
    """Two patients share a study and a series."""
    first = image(PatientID="1-23")
    uids = {"StudyInstanceUID": first.StudyInstanceUID, "SeriesInstanceUID": first.SeriesInstanceUID}
    second = image(PatientID="12-3", PatientName="Roe^Ray", **uids)
    store(File(first), File(second))
    instances = [first.SOPInstanceUID, second.SOPInstanceUID]
    for level, keys in [("STUDY", {}), ("SERIES", {}), ("IMAGE", {"SOPInstanceUID": instances})]:
        for patient, expected in [("1-23", instances[:1]), ("12-3", instances[1:]), ("123", [])]:
            query = data_set(QueryRetrieveLevel=level, PatientID=patient, **uids, **keys)
            for status, received in [c_get(query, PatientRootGet), c_move(query, PatientRootMove)]:
                assert status.Status == 0 and list(received) == expected, (level, patient, status, list(received))


def level_must_belong_to_the_information_model():
    dataset = image(PatientID="LEVELS")
    store(File(dataset))
    patient = data_set(QueryRetrieveLevel="PATIENT", PatientID="LEVELS")
    series = data_set(QueryRetrieveLevel="SERIES", SeriesInstanceUID=dataset.SeriesInstanceUID)
    for status, received in [c_get(patient), c_move(patient), c_get(series, PatientStudyOnlyGet)]:
        assert status.Status == 0xA900 and "Level" in status.ErrorComment and not received, status
    for _, received in [c_get(patient, PatientRootGet), c_get(patient, PatientStudyOnlyGet), c_get(series)]:
        assert list(received) == [dataset.SOPInstanceUID]


def failed_move_reports_its_reason():
    dataset = image()
    store(File(dataset))
    for receiver, reason in [
        (contextlib.nullcontext(), "connection failed"),
        (destination(ae_title="OTHER"), "called AE title not recognized"),
        (destination((evt.EVT_C_STORE, lambda _: 0xA700)), "status A700"),
    ]:
        with receiver:
            *_, status = move_responses(study_query(dataset))
        assert status.Status == 0xA702 and reason in status.ErrorComment, status
    status, _ = c_get(study_query(dataset), contexts=[(MRImageStorage, ExplicitVRLittleEndian)])
    assert status.Status == 0xA702 and CTImageStorage in status.ErrorComment, status


def stalled_destination_causes_pending_responses():
    """The destination answers the association request, and then the C-STORE, only after a pending response."""
    dataset = image()
    store(File(dataset))
    stalled = threading.Event()
    resume = threading.Semaphore(0)
    resumed_count = 0

    def stall(_):
        stalled.set()
        resume.acquire(timeout=TIMEOUT_S)
        return 0

    with destination((evt.EVT_REQUESTED, stall), (evt.EVT_C_STORE, stall)):
        for status in move_responses(study_query(dataset)):
            if status.Status == PENDING and stalled.is_set():
                assert status.NumberOfRemainingSuboperations == 1, status
                stalled.clear()
                resumed_count += 1
                resume.release()
    assert (status.Status, status.NumberOfCompletedSuboperations, resumed_count) == (0, 1, 2), status


for case in sys.argv[5:]:
    globals()[case]()
    print(f"passed: {case}")
