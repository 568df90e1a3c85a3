"""Tests a gateway's TLS, transcoding, failures during retrieval, studies with two patients, and storage commitment.

usage: services.py SCENARIO DIMSE_PORT TLS_PORT WEB_ADDRESS OWN_PORT PKI_FOLDER

SCENARIO names a function in this file. The gateway connects to PEER on OWN_PORT, accepts SECURE only over TLS, and
confirms storage commitment to LENIENT as soon as an instance is stored.
"""

import io
import queue
import socket
import ssl
import sys
import time
import warnings

import httpx
import numpy
import pydicom
from PIL import Image
from pydicom.data import get_testdata_file
from pydicom.dataset import Dataset
from pydicom.uid import ExplicitVRLittleEndian, RLELossless, generate_uid
from pynetdicom import AE, build_role, evt
from pynetdicom.sop_class import StorageCommitmentPushModel as Commitment
from pynetdicom.sop_class import StudyRootQueryRetrieveInformationModelGet as Get
from pynetdicom.sop_class import Verification

warnings.filterwarnings("ignore")
SCENARIO, PORT, TLS_PORT, WEB, OWN_PORT, PKI = sys.argv[1:]


def tls(own=None):
    context = ssl.create_default_context(cafile=f"{PKI}/ca.pem")
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    if own:
        context.load_cert_chain(f"{PKI}/{own}.pem", f"{PKI}/{own}.key")
    return context


web = httpx.Client(base_url=WEB, verify=tls(), http2=True, trust_env=False, timeout=60)


def associate(contexts, own="TESTER", port=PORT, **kwargs):
    ae = AE(own)
    for sop_class, syntax in contexts:
        ae.add_requested_context(sop_class, syntax)
    return ae.associate("127.0.0.1", int(port), ae_title="PACSVAULT", **kwargs)


def data_set(**values):
    dataset = Dataset()
    dataset.update(values)
    return dataset


def sample(name="CT_small.dcm", **values):
    image = pydicom.dcmread(get_testdata_file(name, download=False))
    image.update({"StudyInstanceUID": generate_uid(), "SOPInstanceUID": generate_uid(), **values})
    return image


def store(*images):
    association = associate([(images[0].SOPClassUID, images[0].file_meta.TransferSyntaxUID)])
    assert all(association.send_c_store(image).Status == 0 for image in images)
    association.release()


def get(image, on_store):
    """Retrieves the image's study with C-GET, accepting only uncompressed data, and returns the final response."""
    roles = [build_role(image.SOPClassUID, scp_role=True)]
    handlers = [(evt.EVT_C_STORE, on_store)]
    association = associate(
        [(Get, None), (image.SOPClassUID, ExplicitVRLittleEndian)], ext_neg=roles, evt_handlers=handlers
    )
    *_, last = association.send_c_get(
        data_set(QueryRetrieveLevel="STUDY", StudyInstanceUID=image.StudyInstanceUID), Get, 7
    )
    association.release()
    return last


def tls_requires_client_certificate():
    def echoes(**options):
        association = associate([(Verification, None)], "SECURE", **options)
        succeeded = association.is_established and association.send_c_echo().Status == 0
        association.release()
        return succeeded

    assert echoes(port=TLS_PORT, tls_args=(tls("gateway-demo"), "localhost"))
    assert not echoes(port=TLS_PORT, tls_args=(tls(), "localhost")) and not echoes()


def transcoding_preserves_pixels():
    images = [
        sample(),
        sample("examples_palette.dcm"),
        sample("examples_rgb_color.dcm", PhotometricInterpretation="YBR_FULL"),
    ]
    for image in images:
        image.compress(RLELossless)
    # RLE data is always planar, regardless of this attribute. Ultrasound modalities set it to 1.
    images[2].PlanarConfiguration = 1
    for image in images + [sample("image_dfl.dcm")]:
        received = []
        store(image)
        get(image, lambda event: received.append((event.dataset, event.file_meta)) or 0)
        ((retrieved, retrieved.file_meta),) = received
        assert retrieved.PhotometricInterpretation == image.PhotometricInterpretation, (
            retrieved.PhotometricInterpretation
        )
        assert numpy.array_equal(retrieved.pixel_array, image.pixel_array), image.PhotometricInterpretation


def rendered_images_match_pixels():
    def render(image):
        store(image)
        path = f"studies/{image.StudyInstanceUID}/series/{image.SeriesInstanceUID}/instances/{image.SOPInstanceUID}"
        response = web.get(f"/dicom-web/{path}/rendered", headers={"Accept": "image/png"}).raise_for_status()
        return numpy.asarray(Image.open(io.BytesIO(response.content)), int)

    color_image = sample("SC_ybr_full_422_uncompressed.dcm")
    assert abs(render(color_image) - color_image.pixel_array).max() <= 2, "the rendered colors differ"
    assert numpy.ptp(render(sample("JPEG2000.dcm"))) > 250, (
        "signed values without a window are rendered without contrast"
    )


def retrieval_handles_failure_and_cancellation():
    study = generate_uid()
    images = [sample(StudyInstanceUID=study) for _ in range(5)]
    store(*images)
    rejected_uid = images[1].SOPInstanceUID
    status, failed = get(images[0], lambda event: 0xA700 if event.request.AffectedSOPInstanceUID == rejected_uid else 0)
    assert (status.Status, status.NumberOfCompletedSuboperations, failed.FailedSOPInstanceUIDList) == (
        0xB000,
        4,
        rejected_uid,
    ), status
    status, _ = get(images[0], lambda event: event.assoc.send_c_cancel(7, query_model=Get) or 0)
    assert (status.Status, status.NumberOfCompletedSuboperations, status.NumberOfRemainingSuboperations) == (
        0xFE00,
        1,
        4,
    ), status


def dicomweb_returns_fields_and_patient_warning():
    image = sample()
    store(image)
    response = web.get(
        "/dicom-web/studies", params={"StudyInstanceUID": image.StudyInstanceUID, "includefield": "KVP,00081010"}
    )
    (study,) = map(Dataset.from_json, response.raise_for_status().json())
    assert (study.KVP, study.StationName) == (image.KVP, image.StationName), study
    assert response.http_version == "HTTP/1.1", "the gateway accepted the client's offer of HTTP/2"
    assert study.RetrieveURL.startswith(WEB), study.RetrieveURL
    assert "warning" not in web.get(f"{study.RetrieveURL}/metadata").headers
    store(sample(StudyInstanceUID=image.StudyInstanceUID, PatientID="ANOTHER"))
    assert all(
        "more than one patient" in web.get(study.RetrieveURL + rest).headers["warning"] for rest in ("", "/metadata")
    )


def unauthenticated_clients_are_limited():
    silent = [socket.create_connection((web.base_url.host, web.base_url.port), 10) for _ in range(300)]
    assert silent[0].recv(1) == b"", "the oldest idle connection is still open"
    assert httpx.post(f"{WEB}/sign-in", data={"token": "x" * 5000}, verify=tls(), trust_env=False).status_code == 413


def healthy_cluster():
    tls_requires_client_certificate()
    transcoding_preserves_pixels()
    rendered_images_match_pixels()
    retrieval_handles_failure_and_cancellation()
    dicomweb_returns_fields_and_patient_warning()
    unauthenticated_clients_are_limited()


reports = queue.Queue()
ON_REPORT = [(evt.EVT_N_EVENT_REPORT, lambda event: reports.put(event.event_information) or (0, None))]


def site_offline():
    """Requests storage commitment while a site is offline.

    Two peers receive their reports on the same association. The report for PEER, which has an address,
    is deferred.
    """
    image = sample()
    store(image)
    references = [data_set(ReferencedSOPClassUID=image.SOPClassUID, ReferencedSOPInstanceUID=image.SOPInstanceUID)]
    for ae_title, reasons in (("PEER", None), ("TESTER", [0x0213]), ("LENIENT", [])):
        association = associate([(Commitment, None)], ae_title, evt_handlers=ON_REPORT)
        request = data_set(TransactionUID=generate_uid(), ReferencedSOPSequence=references)
        assert association.send_n_action(request, 1, Commitment, "1.2.840.10008.1.20.1.1")[0].Status == 0
        if reasons is not None:
            report = reports.get(timeout=60)
            assert [item.FailureReason for item in report.get("FailedSOPSequence", [])] == reasons, report
            assert len(report.get("ReferencedSOPSequence", [])) == 1 - len(reasons), report
        else:
            time.sleep(2)
            assert reports.empty(), reports.get()
        association.abort()


def gateway_restarted():
    peer = AE("PEER")
    peer.add_supported_context(Commitment, scu_role=True, scp_role=True)
    peer.start_server(("127.0.0.1", int(OWN_PORT)), block=False, evt_handlers=ON_REPORT)
    try:
        report = reports.get(timeout=180)
        assert report.ReferencedSOPSequence and "FailedSOPSequence" not in report, report
    finally:
        peer.shutdown()


globals()[SCENARIO]()
