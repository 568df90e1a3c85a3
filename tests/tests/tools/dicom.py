"""Stores pydicom's sample images through a gateway, and checks that every retrieval method returns them unchanged.

usage: dicom.py DIMSE_PORT WEB_ADDRESS OWN_PORT

The gateway knows this script by the AE title PEER and connects to it on OWN_PORT. The script prints one result per line
and exits with an error at the first failed check.
"""

import io
import os
import sys
import time
import warnings

import httpx
import numpy
import pydicom
from dicomweb_client.api import DICOMwebClient
from pydicom.dataset import Dataset
from pydicom.encaps import get_frame
from pydicom.filereader import _read_file_meta_info, read_preamble
from pydicom.pixels.utils import get_expected_length
from pydicom.uid import UID, ExplicitVRBigEndian, generate_uid
from pynetdicom import AE, ALL_TRANSFER_SYNTAXES, _config, build_role, evt
from pynetdicom.sop_class import (
    PatientRootQueryRetrieveInformationModelFind,
    StorageCommitmentPushModel,
    StudyRootQueryRetrieveInformationModelFind,
    StudyRootQueryRetrieveInformationModelGet,
    StudyRootQueryRetrieveInformationModelMove,
)

warnings.filterwarnings("ignore")
# Send the files unchanged instead of encoding them again.
_config.STORE_SEND_CHUNKED_DATASET = True
GATEWAY_AE_TITLE = "PACSVAULT"
# The samples that pydicom provides as examples of a truncated file and of a mislabeled transfer syntax.
INVALID_SAMPLES = {"MR_truncated.dcm", "SC_rgb_jpeg.dcm"}
SAMPLES_DIR = os.path.join(os.path.dirname(pydicom.__file__), "data", "test_files")
IS_FULL_RUN = os.environ.get("PACSVAULT_FULL", "") not in ("", "0")
# The file set TINY_ALPHA has one series of 50 nearly identical instances.
TINY_ALPHA_COUNT = 50 if IS_FULL_RUN else 5


class Image:
    def __init__(self, path):
        self.path = path
        self.name = os.path.basename(path)
        self.file = open(path, "rb").read()
        self.header = pydicom.dcmread(path, stop_before_pixels=True)
        meta = self.header.file_meta
        self.sop_class = meta.MediaStorageSOPClassUID
        self.syntax = meta.TransferSyntaxUID
        self.study = self.header.StudyInstanceUID
        self.series = self.header.SeriesInstanceUID
        self.uid = self.header.SOPInstanceUID
        if self.uid != meta.MediaStorageSOPInstanceUID or "DirectoryRecordSequence" in self.header:
            raise AttributeError("the file is not an image with a consistent SOP Instance UID")

    @property
    def data(self):
        stream = io.BytesIO(self.file)
        read_preamble(stream, False)
        _read_file_meta_info(stream)
        data = self.file[stream.tell() :]
        # One deflated sample has an odd length, and is padded for transmission.
        return data + bytes(len(data) % 2)


def load_samples():
    """Returns pydicom's usable sample images in path order. Several files may have the same SOP Instance UID."""
    found = []
    for folder, _, names in sorted(os.walk(SAMPLES_DIR)):
        limit = TINY_ALPHA_COUNT if "TINY_ALPHA" in folder else None
        for name in sorted(names)[:limit]:
            try:
                found.append(Image(os.path.join(folder, name)))
            except (AttributeError, pydicom.errors.InvalidDicomError):
                pass
    return found


def associate(port, contexts, own="TESTER", **kwargs):
    ae = AE(own)
    for sop_class, syntaxes in contexts:
        ae.add_requested_context(sop_class, syntaxes)
    association = ae.associate("127.0.0.1", port, ae_title=GATEWAY_AE_TITLE, **kwargs)
    assert association.is_established, "the association was not established"
    return association


def assert_same_bytes(description, received, expected):
    assert received == expected, (
        f"{description}: {len(received)} bytes came back, not the {len(expected)} that were sent"
    )


def store(port, images):
    kinds = sorted({(image.sop_class, image.syntax) for image in images})
    association = associate(port, kinds)
    for image in images:
        response = association.send_c_store(image.path)
        assert response.get("Status") == 0, f"{image.name}: {response}"
    association.release()
    print(f"stored {len(images)} images of {len(kinds)} kinds")


def check_invalid(port, address, images):
    """Checks that C-STORE and STOW-RS reject invalid instances. The caller checks that they replace nothing."""
    assert images
    association = associate(port, sorted({(image.sop_class, image.syntax) for image in images}))
    for image in images:
        response = association.send_c_store(image.path)
        assert response.get("Status") == 0xC000 and response.ErrorComment, f"{image.name}: {response}"
        headers = {"Content-Type": "application/dicom"}
        response = httpx.post(f"{address}/dicom-web/studies", content=image.file, headers=headers, trust_env=False)
        assert response.status_code == 409 and image.uid in response.text, f"{image.name}: {response.text}"
    association.release()
    print(f"rejected {len(images)} invalid")


def store_malformed(address):
    """Stores a complete sample whose File Meta Information has an incorrect SOP Instance UID."""
    with open(os.path.join(SAMPLES_DIR, "rtplan.dcm"), "rb") as file:
        headers = {"Content-Type": "application/dicom"}
        response = httpx.post(f"{address}/dicom-web/studies", content=file.read(), headers=headers, trust_env=False)
    response.raise_for_status()


def check_get(port, images):
    for image in images:
        received = {}

        def on_store(event):
            received[event.request.AffectedSOPInstanceUID] = event.request.DataSet.getvalue()
            return 0

        contexts = [(StudyRootQueryRetrieveInformationModelGet, None), (image.sop_class, image.syntax)]
        roles = [build_role(image.sop_class, scp_role=True)]
        association = associate(port, contexts, ext_neg=roles, evt_handlers=[(evt.EVT_C_STORE, on_store)])
        query = Dataset()
        query.QueryRetrieveLevel = "IMAGE"
        query.SOPInstanceUID = image.uid
        query.StudyInstanceUID = image.study
        query.SeriesInstanceUID = image.series
        *_, (status, _) = association.send_c_get(query, StudyRootQueryRetrieveInformationModelGet)
        association.release()
        assert status.Status == 0 and status.NumberOfCompletedSuboperations == 1, f"{image.name}: {status}"
        assert_same_bytes(f"C-GET {image.name}", received[image.uid], image.data)
    print(f"got {len(images)} identical")


def check_move_and_commitment(port, own_port, images):
    """Tests the services for which the gateway opens an association to this script: C-MOVE and storage commitment."""
    received = {}
    reports = []

    def on_store(event):
        received[event.request.AffectedSOPInstanceUID] = event.request.DataSet.getvalue()
        return 0

    def on_report(event):
        reports.append(event.event_information)
        return 0, None

    peer = AE("PEER")
    # pynetdicom copies all supported contexts for each association, which is slow if there are many.
    for sop_class in {image.sop_class for image in images}:
        peer.add_supported_context(sop_class, ALL_TRANSFER_SYNTAXES)
    peer.add_supported_context(StorageCommitmentPushModel, scu_role=True, scp_role=True)
    handlers = [(evt.EVT_C_STORE, on_store), (evt.EVT_N_EVENT_REPORT, on_report)]
    server = peer.start_server(("127.0.0.1", own_port), block=False, evt_handlers=handlers)
    models = [StudyRootQueryRetrieveInformationModelMove, StorageCommitmentPushModel]
    association = associate(port, [(model, None) for model in models], own="PEER")
    for study in sorted({image.study for image in images}):
        query = Dataset()
        query.QueryRetrieveLevel = "STUDY"
        query.StudyInstanceUID = study
        *_, (status, _) = association.send_c_move(query, "PEER", StudyRootQueryRetrieveInformationModelMove)
        count = sum(image.study == study for image in images)
        assert (status.Status, status.NumberOfCompletedSuboperations) == (0, count), f"{study}: {status}"
    for image in images:
        assert_same_bytes(f"C-MOVE {image.name}", received[image.uid], image.data)
    print(f"moved {len(images)} identical")

    def reference(sop_class, uid):
        item = Dataset()
        item.ReferencedSOPClassUID = sop_class
        item.ReferencedSOPInstanceUID = uid
        return item

    request = Dataset()
    request.TransactionUID = generate_uid()
    request.ReferencedSOPSequence = [reference(image.sop_class, image.uid) for image in images]
    request.ReferencedSOPSequence.append(reference(images[0].sop_class, "1.2.3.404"))
    status, _ = association.send_n_action(request, 1, StorageCommitmentPushModel, "1.2.840.10008.1.20.1.1")
    assert status.Status == 0, status
    # The report arrives on a separate association.
    association.release()
    started_at = time.monotonic()
    while not reports:
        assert time.monotonic() - started_at < 60, "no storage commitment report arrived"
        time.sleep(0.05)
    (report,) = reports
    failed = [item.ReferencedSOPInstanceUID for item in report.FailedSOPSequence]
    assert report.TransactionUID == request.TransactionUID and failed == ["1.2.3.404"], report
    assert {item.ReferencedSOPInstanceUID for item in report.ReferencedSOPSequence} == {image.uid for image in images}
    server.shutdown()
    print(f"committed {len(images)}, one unknown")


def check_find(port, images):
    models = [PatientRootQueryRetrieveInformationModelFind, StudyRootQueryRetrieveInformationModelFind]
    association = associate(port, [(model, None) for model in models])

    def find(model, **keys):
        query = Dataset()
        for name, value in keys.items():
            setattr(query, name, value)
        responses = list(association.send_c_find(query, model))
        assert responses[-1][0].Status == 0, responses[-1]
        return [found for _, found in responses[:-1]]

    image = next(image for image in images if image.header.get("PatientName") == "Citizen^Jan")
    (patient,) = find(models[0], QueryRetrieveLevel="PATIENT", PatientName="citi*", PatientID="")
    assert patient.PatientID == image.header.PatientID, patient
    (study,) = find(models[1], QueryRetrieveLevel="STUDY", PatientName="CITIZEN^J?n", StudyInstanceUID="", StudyDate="")
    assert study.StudyInstanceUID == image.study, study
    instances = find(models[1], QueryRetrieveLevel="IMAGE", StudyInstanceUID=image.study, SOPInstanceUID="")
    assert {found.SOPInstanceUID for found in instances} == {
        entry.uid for entry in images if entry.study == image.study
    }
    association.release()
    print(f"found {len(instances)} images of one patient")


def check_dicomweb(address, images):
    client = DICOMwebClient(f"{address}/dicom-web")
    for image in images:
        uids = (image.study, image.series, image.uid)
        retrieved = client.retrieve_instance(*uids, media_types=(("application/dicom", "*"),))
        assert retrieved.SOPInstanceUID == image.uid
        metadata = Dataset.from_json(client.retrieve_instance_metadata(*uids))
        for element in image.header:
            if element.VR in ("UI", "LO", "SH", "US", "PN", "DA"):
                assert metadata[element.tag].value == element.value, f"{image.name}: {element}"
    print(f"read {len(images)} by DICOMweb, with their metadata")
    frames = 0
    for image in images:
        full = pydicom.dcmread(image.path)
        count = int(full.get("NumberOfFrames") or 1)
        if (
            "PixelData" not in full
            or len(full.PixelData) < full.Rows * full.Columns
            and not UID(image.syntax).is_encapsulated
        ):
            continue
        kinds = (("application/octet-stream", "*"),)
        received = client.retrieve_instance_frames(image.study, image.series, image.uid, [count], media_types=kinds)[0]
        if UID(image.syntax).is_encapsulated:
            expected = get_frame(full.PixelData, count - 1, number_of_frames=count)
        else:
            # Padding after the last frame is not part of that frame.
            size = get_expected_length(full) // count
            last = slice((count - 1) * size, count * size)
            expected = full.PixelData[last]
            if image.syntax == ExplicitVRBigEndian:
                # The gateway returns frames in little-endian order. The width of the swapped units (1, 2 or 4 bytes)
                # depends on how the pixel data was encoded.
                usable = [width for width in (1, 2, 4) if len(full.PixelData) % width == 0]
                orders = [
                    numpy.frombuffer(full.PixelData, f">u{width}").astype(f"<u{width}").tobytes()[last]
                    for width in usable
                ]
                expected = next((order for order in orders if order.startswith(received)), expected)
        assert received == expected, f"{image.name}: {len(received)} of {len(expected)} bytes"
        frames += 1
    print(f"read {frames} last frames")
    (study,) = client.search_for_studies(search_filters={"PatientName": "Citizen*"}, fields=["StudyDescription"])
    picture = client.retrieve_instance_rendered(
        *next((i.study, i.series, i.uid) for i in images if i.name == "CT_small.dcm")
    )
    assert numpy.frombuffer(picture[:2], numpy.uint8).tolist() == [0xFF, 0xD8], "the rendered image is not a JPEG"
    copy = pydicom.dcmread(images[0].path)
    copy.SOPInstanceUID = copy.file_meta.MediaStorageSOPInstanceUID = generate_uid()
    response = client.store_instances([copy])
    assert len(response.ReferencedSOPSequence) == 1, response
    print(f"found study {study['0020000D']['Value'][0]}, saw a picture, stored a copy")


def main():
    port = int(sys.argv[1])
    address = sys.argv[2]
    own_port = int(sys.argv[3])
    samples = load_samples()
    sent = [image for image in samples if image.name not in INVALID_SAMPLES]
    # Some files have the same SOP Instance UID. They are sent at the end.
    images = list({image.uid: image for image in sent}.values())
    store(port, images)
    check_invalid(port, address, [image for image in samples if image.name in INVALID_SAMPLES])
    check_get(port, images)
    check_find(port, images)
    check_move_and_commitment(port, own_port, images)
    check_dicomweb(address, images)
    store(port, [image for image in sent if image not in images])
    store_malformed(address)


main()
