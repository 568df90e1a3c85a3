"""What a gateway does besides storing and giving back: TLS, conversion, failures in mid-retrieval, two patients, commitment.

usage: services.py PART DIMSE_PORT TLS_PORT WEB_ADDRESS OWN_PORT PKI_FOLDER
PART names a function below. The gateway reaches PEER at OWN_PORT, lets SECURE in with TLS only, and commits to LENIENT what is stored.
"""

import io
import queue
import socket
import ssl
import sys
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
PART, PORT, TLS_PORT, WEB, OWN_PORT, PKI = sys.argv[1:]


def tls(own=None):
    context = ssl.create_default_context(cafile=f"{PKI}/ca.pem")
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    if own:
        context.load_cert_chain(f"{PKI}/{own}.pem", f"{PKI}/{own}.key")
    return context


web = httpx.Client(base_url=WEB, verify=tls(), http2=True, trust_env=False, timeout=60)


def associate(contexts, own="JUDGE", port=PORT, **more):
    ae = AE(own)
    for sop_class, syntax in contexts:
        ae.add_requested_context(sop_class, syntax)
    return ae.associate("127.0.0.1", int(port), ae_title="PACSVAULT", **more)


def data_set(**values):
    made = Dataset()
    made.update(values)
    return made


def sample(name="CT_small.dcm", **values):
    image = pydicom.dcmread(get_testdata_file(name, download=False))
    image.update({"StudyInstanceUID": generate_uid(), "SOPInstanceUID": generate_uid(), **values})
    return image


def store(*images):
    association = associate([(images[0].SOPClassUID, images[0].file_meta.TransferSyntaxUID)])
    assert all(association.send_c_store(image).Status == 0 for image in images)
    association.release()


def get(image, on_store):
    """The last answer to a C-GET of its study, by a peer that takes nothing compressed."""
    roles, handlers = [build_role(image.SOPClassUID, scp_role=True)], [(evt.EVT_C_STORE, on_store)]
    association = associate([(Get, None), (image.SOPClassUID, ExplicitVRLittleEndian)], ext_neg=roles, evt_handlers=handlers)
    *_, last = association.send_c_get(data_set(QueryRetrieveLevel="STUDY", StudyInstanceUID=image.StudyInstanceUID), Get, 7)
    association.release()
    return last


def only_certificates_get_in():
    def echoes(**way):
        association = associate([(Verification, None)], "SECURE", **way)
        answered = association.is_established and association.send_c_echo().Status == 0
        association.release()
        return answered

    assert echoes(port=TLS_PORT, tls_args=(tls("gateway-demo"), "localhost"))
    assert not echoes(port=TLS_PORT, tls_args=(tls(), "localhost")) and not echoes()


def converted_images_look_the_same():
    images = [sample(), sample("examples_palette.dcm"), sample("examples_rgb_color.dcm", PhotometricInterpretation="YBR_FULL")]
    for image in images:
        image.compress(RLELossless)
    # RLE has planes, whatever this says; ultrasound machines say so.
    images[2].PlanarConfiguration = 1
    for image in images + [sample("image_dfl.dcm")]:
        got = []
        store(image)
        get(image, lambda event: got.append((event.dataset, event.file_meta)) or 0)
        ((back, back.file_meta),) = got
        assert back.PhotometricInterpretation == image.PhotometricInterpretation, back.PhotometricInterpretation
        assert numpy.array_equal(back.pixel_array, image.pixel_array), image.PhotometricInterpretation


def pictures_show_what_is_there():
    def picture(image):
        store(image)
        place = f"studies/{image.StudyInstanceUID}/series/{image.SeriesInstanceUID}/instances/{image.SOPInstanceUID}"
        answer = web.get(f"/dicom-web/{place}/rendered", headers={"Accept": "image/png"}).raise_for_status()
        return numpy.asarray(Image.open(io.BytesIO(answer.content)), int)

    colours = sample("SC_ybr_full_422_uncompressed.dcm")
    assert abs(picture(colours) - colours.pixel_array).max() <= 2, "other colours"
    assert numpy.ptp(picture(sample("JPEG2000.dcm"))) > 250, "signed values without a window are not seen"


def retrieval_goes_on_after_a_failure_and_ends_when_cancelled():
    study = generate_uid()
    images = [sample(StudyInstanceUID=study) for _ in range(5)]
    store(*images)
    refused = images[1].SOPInstanceUID
    status, failed = get(images[0], lambda event: 0xA700 if event.request.AffectedSOPInstanceUID == refused else 0)
    assert (status.Status, status.NumberOfCompletedSuboperations, failed.FailedSOPInstanceUIDList) == (0xB000, 4, refused), status
    status, _ = get(images[0], lambda event: event.assoc.send_c_cancel(7, query_model=Get) or 0)
    assert (status.Status, status.NumberOfCompletedSuboperations, status.NumberOfRemainingSuboperations) == (0xFE00, 1, 4), status


def the_web_tells_what_is_asked_and_of_two_patients():
    image = sample()
    store(image)
    answer = web.get("/dicom-web/studies", params={"StudyInstanceUID": image.StudyInstanceUID, "includefield": "KVP,00081010"})
    (study,) = map(Dataset.from_json, answer.raise_for_status().json())
    assert (study.KVP, study.StationName) == (image.KVP, image.StationName), study
    assert answer.http_version == "HTTP/2" and study.RetrieveURL.startswith(WEB), study.RetrieveURL
    assert "warning" not in web.get(f"{study.RetrieveURL}/metadata").headers
    store(sample(StudyInstanceUID=image.StudyInstanceUID, PatientID="ANOTHER"))
    assert all("more than one patient" in web.get(study.RetrieveURL + rest).headers["warning"] for rest in ("", "/metadata"))


def strangers_take_neither_memory_nor_places():
    silent = [socket.create_connection((web.base_url.host, web.base_url.port), 10) for _ in range(300)]
    assert silent[0].recv(1) == b"", "the oldest one is still there"
    assert httpx.post(f"{WEB}/sign-in", data={"token": "x" * 5000}, verify=tls(), trust_env=False).status_code == 413


def all_is_well():
    only_certificates_get_in()
    converted_images_look_the_same()
    pictures_show_what_is_there()
    retrieval_goes_on_after_a_failure_and_ends_when_cancelled()
    the_web_tells_what_is_asked_and_of_two_patients()
    strangers_take_neither_memory_nor_places()


reports = queue.Queue()
ON_REPORT = [(evt.EVT_N_EVENT_REPORT, lambda event: reports.put(event.event_information) or (0, None))]


def a_site_is_away():
    """Two peers get their reports on the same association. PEER asks, too, and does not listen yet."""
    image = sample()
    store(image)
    named = [data_set(ReferencedSOPClassUID=image.SOPClassUID, ReferencedSOPInstanceUID=image.SOPInstanceUID)]
    for title, reasons in (("PEER", None), ("JUDGE", [0x0213]), ("LENIENT", [])):
        association = associate([(Commitment, None)], title, evt_handlers=ON_REPORT)
        request = data_set(TransactionUID=generate_uid(), ReferencedSOPSequence=named)
        assert association.send_n_action(request, 1, Commitment, "1.2.840.10008.1.20.1.1")[0].Status == 0
        if reasons is not None:
            report = reports.get(timeout=60)
            assert [item.FailureReason for item in report.get("FailedSOPSequence", [])] == reasons, report
            assert len(report.get("ReferencedSOPSequence", [])) == 1 - len(reasons), report
        association.abort()


def the_gateway_was_killed():
    peer = AE("PEER")
    peer.add_supported_context(Commitment, scu_role=True, scp_role=True)
    peer.start_server(("127.0.0.1", int(OWN_PORT)), block=False, evt_handlers=ON_REPORT)
    try:
        assert reports.get(timeout=180).TransactionUID
    finally:
        peer.shutdown()


globals()[PART]()
