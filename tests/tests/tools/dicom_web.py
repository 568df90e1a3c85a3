"""Stores many kinds of objects, and compares their WADO-RS and WADO-URI responses with pydicom and wsidicom.

usage: dicom_web.py WEB_URL [CASE...]

Run it in the directory of the cluster. The cases run over HTTP/1.1, and some of them again over HTTP/2.
"""

import io
import pathlib
import struct
import sys
import time
import warnings

import httpx
import numpy
import pydicom
from dicomweb_client.api import DICOMwebClient
from http2_proxy import Http2Proxy
from PIL import Image
from pydicom import DataElement, Dataset, uid
from pydicom.dataset import FileMetaDataset
from pydicom.encaps import encapsulate, get_frame
from pydicom.pixels import pack_bits
from wsidicom import WsiDicom, WsiDicomWebClient

warnings.filterwarnings("ignore")
BASE = sys.argv[1] + "/dicom-web"
HTTP = httpx.Client(trust_env=False, timeout=120)
CLIENT = DICOMwebClient(BASE)
RANDOM = numpy.random.default_rng(1)
SAMPLES = pathlib.Path(pydicom.__file__).parent / "data" / "test_files"
OCTET_STREAM = "application/octet-stream"
NATIVE_SYNTAXES = [
    uid.ImplicitVRLittleEndian,
    uid.ExplicitVRLittleEndian,
    uid.DeflatedExplicitVRLittleEndian,
    uid.ExplicitVRBigEndian,
]


def item(**attributes):
    dataset = Dataset()
    dataset.update(attributes)
    return dataset


def binary_element(tag, vr, value):
    """Prevents pydicom from splitting a value with the VR OF or OD at each backslash."""
    return DataElement(tag, vr, value, already_converted=True)


def instance(syntax=uid.ExplicitVRLittleEndian, **attributes):
    dataset = item(
        SOPClassUID=uid.SecondaryCaptureImageStorage,
        SOPInstanceUID=uid.generate_uid(),
        StudyInstanceUID=uid.generate_uid(),
        SeriesInstanceUID=uid.generate_uid(),
        PatientID="WEB1",
        PatientName="Phantom^Web",
        Modality="OT",
    )
    dataset.update(attributes)
    dataset.file_meta = FileMetaDataset()
    dataset.file_meta.TransferSyntaxUID = syntax
    return dataset


def image(syntax, frames, rows, columns, bits, photometric="MONOCHROME2", **attributes):
    dataset = instance(syntax, NumberOfFrames=frames, Rows=rows, Columns=columns, PhotometricInterpretation=photometric)
    dataset.update({"BitsAllocated": bits, "BitsStored": bits, "HighBit": bits - 1, "PixelRepresentation": 0})
    dataset.SamplesPerPixel = 1 if photometric == "MONOCHROME2" else 3
    if dataset.SamplesPerPixel == 3:
        dataset.PlanarConfiguration = 0
    dataset.update(attributes)
    return dataset


def encode(dataset):
    file = io.BytesIO()
    dataset.save_as(file, enforce_file_format=True)
    return file.getvalue()


def uids(dataset):
    return dataset.StudyInstanceUID, dataset.SeriesInstanceUID, dataset.SOPInstanceUID


def store(dataset, file=None):
    """Stores `file`, or else the encoded data set, and returns the URL of the instance."""
    headers = {"Content-Type": "application/dicom"}
    response = HTTP.post(f"{BASE}/studies", content=file or encode(dataset), headers=headers)
    assert response.status_code == 200, response.text
    return "{}/studies/{}/series/{}/instances/{}".format(BASE, *uids(dataset))


def get(url, accept="*/*", status=200, **headers):
    response = HTTP.get(url, headers={"Accept": accept, **headers})
    assert response.status_code == status, (url, accept, response.status_code, response.text[:300])
    return response


def study_metadata(dataset):
    return get(f"{BASE}/studies/{dataset.StudyInstanceUID}/metadata").json()


def native_images(syntax):
    """Yields images whose frames have an odd number of pixels, or are subsampled."""
    mask = image(syntax, 9, 21, 23, 1)
    mask.add_new("PixelData", "OB", pack_bits(RANDOM.integers(0, 2, 9 * 21 * 23, "u1")))
    yield mask
    for bits, vr in [(8, "OB"), (8, "OW"), (16, "OW"), (32, "OW")]:
        gray = image(syntax, 3, 3, 5, bits)
        gray.add_new("PixelData", vr, RANDOM.bytes(45 * bits // 8 + (bits == 8)))
        yield gray
    for planar in (0, 1):
        color = image(syntax, 2, 3, 5, 8, "RGB", PlanarConfiguration=planar)
        color.add_new("PixelData", "OB", RANDOM.bytes(90))
        yield color
    subsampled = image(syntax, 3, 3, 6, 8, "YBR_FULL_422")
    subsampled.add_new("PixelData", "OB", RANDOM.bytes(108))
    yield subsampled
    for bits, keyword, vr in [(32, "FloatPixelData", "OF"), (64, "DoubleFloatPixelData", "OD")]:
        real = image(syntax, 3, 3, 5, bits)
        order = "<" if syntax.is_little_endian else ">"
        real.add(binary_element(keyword, vr, RANDOM.random(45).astype(f"{order}f{bits // 8}").tobytes()))
        yield real


def decode_little_endian(dataset, pixel_data, frame_count):
    """Decodes the pixel data of a response with the attributes of `dataset`."""
    received = instance()
    received.update(dataset.group_dataset(0x0028))
    received.NumberOfFrames = frame_count
    [element] = dataset.group_dataset(0x7FE0)
    received.add(binary_element(element.tag, element.VR, pixel_data + bytes(len(pixel_data) % 2)))
    return received.pixel_array


def native_frames_match_pydicom():
    for syntax in NATIVE_SYNTAXES:
        for dataset in native_images(syntax):
            url = store(dataset)
            expected = pydicom.dcmread(io.BytesIO(encode(dataset))).pixel_array
            name = (syntax.name, dataset.BitsAllocated, dataset.PhotometricInterpretation)
            frames = CLIENT.retrieve_instance_frames(*uids(dataset), list(range(1, len(expected) + 1)))
            for frame, pixels in zip(frames, expected, strict=True):
                assert numpy.array_equal(decode_little_endian(dataset, frame, 1), pixels), name
            pixel_data = get(f"{url}/bulkdata/pixels", OCTET_STREAM).content
            assert numpy.array_equal(decode_little_endian(dataset, pixel_data, len(expected)), expected), name
            get(f"{url}/frames/{len(expected) + 1}", status=404)


def rendered_frames_match_pydicom():
    for syntax in NATIVE_SYNTAXES:
        mask, _, eight_bits, sixteen_bits, *_ = native_images(syntax)
        for dataset in (mask, eight_bits, sixteen_bits):
            width = 2**dataset.BitsAllocated
            query = "" if dataset is mask else f"?window={width // 2},{width}"
            response = get(f"{store(dataset)}/frames/2/rendered{query}", "image/png")
            rendered = numpy.asarray(Image.open(io.BytesIO(response.content)).convert("L"), float)
            expected = pydicom.dcmread(io.BytesIO(encode(dataset))).pixel_array[1] / (width - 1) * 255
            assert abs(rendered - expected).max() <= 1.5, (syntax.name, dataset.BitsAllocated)


def document(syntax, content, media_type):
    return instance(
        syntax,
        SOPClassUID=uid.EncapsulatedPDFStorage,
        EncapsulatedDocument=content + bytes(len(content) % 2),
        EncapsulatedDocumentLength=len(content),
        MIMETypeOfEncapsulatedDocument=media_type,
    )


def long_document_is_retrievable():
    content = b"%PDF-1.4\n" + bytes(range(256)) * (17 << 12)
    for syntax in (uid.ExplicitVRLittleEndian, uid.DeflatedExplicitVRLittleEndian):
        dataset = document(syntax, content, "application/pdf")
        url = store(dataset)
        [metadata] = study_metadata(dataset)
        assert metadata["00420012"]["Value"] == ["application/pdf"]
        bulk_url = metadata["00420011"]["BulkDataURI"]
        assert CLIENT.retrieve_bulkdata(bulk_url) == [dataset.EncapsulatedDocument]
        for part_url in (f"{url}/rendered", f"{bulk_url}?accept=application/pdf"):
            response = get(part_url, status=206, Range="bytes=-1000")
            assert (response.headers["content-type"], response.content) == ("application/pdf", content[-1000:])
        get(f"{url}/rendered", "image/jpeg", 406)


def document_cannot_become_a_web_page():
    for declared, served in [("text/html", OCTET_STREAM), ("text/XML", "text/xml")]:
        response = get(store(document(uid.ExplicitVRLittleEndian, b"<script/>", declared)) + "/rendered")
        assert (response.headers["content-type"], response.content) == (served, b"<script/>")
        assert response.headers["content-disposition"].startswith("attachment")
        assert "sandbox" in response.headers["content-security-policy"]


def long_contours_are_retrievable():
    """The structure set has one very long contour, and enough short ones to exceed the limit of the index."""
    contours = [b"\\".join([b"%d.25" % number] * 3_000) for number in range(100)] + [b"\\".join([b"-1.5"] * 30_000)]
    contours = [contour + b" " * (len(contour) % 2) for contour in contours]
    items = [Dataset() for _ in contours]
    for contour_item, contour in zip(items, contours):
        # Implicit VR does not store this VR, which keeps pydicom from parsing each number.
        contour_item.add_new("ContourData", "OB", contour)
    dataset = instance(uid.ImplicitVRLittleEndian, SOPClassUID=uid.RTStructureSetStorage, ApprovalStatus="APPROVED")
    dataset.ROIContourSequence = [item(ContourSequence=items)]
    store(dataset)
    [metadata] = study_metadata(dataset)
    assert metadata["300E0002"]["Value"] == ["APPROVED"]
    *short, long = [contour["30060050"] for contour in metadata["30060039"]["Value"][0]["30060040"]["Value"]]
    assert [contour["Value"] for contour in short] == [[number + 0.25] * 3_000 for number in range(100)]
    assert get(long["BulkDataURI"], OCTET_STREAM).content == contours[-1]


def big_endian_bulk_data_is_little_endian():
    table = numpy.arange(1_000)
    dataset = instance(uid.ExplicitVRBigEndian, RedPaletteColorLookupTableData=table.astype(">u2").tobytes())
    store(dataset)
    [metadata] = study_metadata(dataset)
    assert get(metadata["00281201"]["BulkDataURI"]).content == table.astype("<u2").tobytes()


def metadata_lists_an_instance_that_cannot_be_converted():
    valid = instance()
    store(valid)
    invalid = instance(StudyInstanceUID=valid.StudyInstanceUID, SeriesInstanceUID=valid.SeriesInstanceUID)
    names = [struct.pack("<HH2sH", 0x41, 0x1000 + number, b"PN", 64_000) + b"a\\" * 32_000 for number in range(16)]
    url = store(invalid, encode(invalid) + b"".join(names))
    listed = {entry["00080018"]["Value"][0]: entry.get("00081197") for entry in study_metadata(valid)}
    assert listed == {valid.SOPInstanceUID: None, invalid.SOPInstanceUID: {"vr": "US", "Value": [0xC000]}}
    get(f"{url}/metadata", status=400)


def video_is_one_seekable_stream():
    stream = RANDOM.bytes(90_000)
    for syntax, media_type in [(uid.MPEG4HP41F, "video/mp4"), (uid.MPEG2MPMLF, "video/mpeg")]:
        dataset = image(syntax, 50, 120, 160, 8, "YBR_PARTIAL_420", SOPClassUID=uid.VideoEndoscopicImageStorage)
        dataset.add_new("PixelData", "OB", encapsulate([stream], fragments_per_frame=3, has_bot=False))
        dataset["PixelData"].is_undefined_length = True
        url = store(dataset)
        [metadata] = study_metadata(dataset)
        [result] = CLIENT.search_for_instances(dataset.StudyInstanceUID)
        assert metadata["00083002"]["Value"] == result["00083002"]["Value"] == [syntax]
        for video_url in (url, f"{url}/rendered", f"{url}/frames/1", metadata["7FE00010"]["BulkDataURI"]):
            response = get(video_url, media_type)
            assert (response.headers["content-type"], response.content) == (media_type, stream)
        response = get(f"{url}/rendered", status=206, Range="bytes=29000-61000")
        assert (response.headers["content-range"], response.content) == ("bytes 29000-61000/90000", stream[29000:61001])
        get(f"{url}/rendered", "image/jpeg", 406)
        get(f"{url}/frames/2", media_type, 406)


def slide(tiles, tiles_per_row):
    """Returns a slide with one level that consists of the JPEG `tiles`, which have 64 x 64 pixels."""
    dataset = image(uid.JPEGBaseline8Bit, len(tiles), 64, 64, 8, "YBR_FULL_422", Modality="SM")
    code = item(CodeValue="111744", CodingSchemeDesignator="DCM", CodeMeaning="Brightfield illumination")
    measures = item(PixelSpacing=[0.001, 0.001], SliceThickness=0.001)
    attributes = item(
        SOPClassUID=uid.VLWholeSlideMicroscopyImageStorage,
        ImageType=["ORIGINAL", "PRIMARY", "VOLUME", "NONE"],
        FrameOfReferenceUID=uid.generate_uid(),
        DimensionOrganizationType="TILED_FULL",
        TotalPixelMatrixColumns=64 * tiles_per_row,
        TotalPixelMatrixRows=64 * len(tiles) // tiles_per_row,
        TotalPixelMatrixFocalPlanes=1,
        NumberOfOpticalPaths=1,
        ImagedVolumeWidth=0.064 * tiles_per_row,
        ImagedVolumeHeight=0.064 * len(tiles) / tiles_per_row,
        ImagedVolumeDepth=1.0,
        FocusMethod="AUTO",
        ExtendedDepthOfField="NO",
        OpticalPathSequence=[item(OpticalPathIdentifier="0", IlluminationTypeCodeSequence=[code])],
        SharedFunctionalGroupsSequence=[item(PixelMeasuresSequence=[measures])],
    )
    dataset.update(attributes)
    dataset.add_new("PixelData", "OB", encapsulate(tiles))
    dataset["PixelData"].is_undefined_length = True
    return dataset


def jpeg_tile(color):
    file = io.BytesIO()
    Image.new("RGB", (64, 64), color).save(file, "JPEG", quality=95, subsampling="4:2:2")
    return file.getvalue()


def wsidicom_opens_a_slide():
    colors = [(200, 30, 30), (30, 200, 30), (30, 30, 200), (220, 220, 220)]
    dataset = slide([jpeg_tile(color) for color in colors], 2)
    store(dataset)
    with WsiDicom.open_web(WsiDicomWebClient(CLIENT), dataset.StudyInstanceUID, dataset.SeriesInstanceUID) as opened:
        region = numpy.asarray(opened.read_region((0, 0), 0, (128, 128)), int)
    assert abs(region[32::64, 32::64].reshape(4, 3) - colors).max() <= 3


def default_transfer_syntax_is_uncompressed_unless_lossy():
    def retrieve(name, accept):
        dataset = pydicom.dcmread(SAMPLES / name)
        dataset.StudyInstanceUID = uid.generate_uid()
        return dataset, pydicom.dcmread(io.BytesIO(get(store(dataset), accept).content))

    for name in ("MR_small_implicit.dcm", "MR_small_RLE.dcm"):
        stored, retrieved = retrieve(name, "application/dicom")
        assert retrieved.file_meta.TransferSyntaxUID == uid.ExplicitVRLittleEndian
        assert numpy.array_equal(retrieved.pixel_array, stored.pixel_array)
    for name, accept in [
        ("SC_rgb_jpeg_dcmtk.dcm", "application/dicom"),
        ("MR_small_RLE.dcm", "application/dicom; transfer-syntax=*"),
    ]:
        stored, retrieved = retrieve(name, accept)
        assert retrieved.file_meta.TransferSyntaxUID == stored.file_meta.TransferSyntaxUID
        assert get_frame(retrieved.PixelData, 0) == get_frame(stored.PixelData, 0)


def impossible_requests_are_rejected():
    url = store(next(native_images(uid.ExplicitVRLittleEndian)))
    for resource in ("", "/metadata", "/frames/1", "/bulkdata/pixels", "/rendered", "/thumbnail"):
        get(url + resource, "text/html", 406)
        get(url + resource, "*/*; q=0", 406)
    get(f"{url}/frames/1", f"{OCTET_STREAM}; transfer-syntax={uid.JPEGBaseline8Bit}", 406)
    get(f"{url}/frames/1,2", OCTET_STREAM, 406)
    for resource in ("frames/0", "frames/1,,2", "frames/x/rendered", "rendered?window=40", "thumbnail?quality=0"):
        get(f"{url}/{resource}", status=400)


def wado_uri_matches_wado_rs():
    dataset = list(native_images(uid.ExplicitVRLittleEndian))[1]
    url = store(dataset)
    uri = "{}?requestType=WADO&studyUID={}&seriesUID={}&objectUID={}".format(BASE, *uids(dataset))
    assert get(f"{uri}&contentType=application/dicom").content == encode(dataset)
    assert get(uri).headers["content-type"] == "image/jpeg"
    rendered = get(f"{uri}&contentType=image/png&frameNumber=2&windowCenter=90&windowWidth=50&columns=3")
    assert rendered.content == get(f"{url}/frames/2/rendered?window=90,50&viewport=3,3", "image/png").content
    for parameter in ("anonymize=yes", "windowCenter=40", "frameNumber=0"):
        get(f"{uri}&{parameter}", status=400)
    get(f"{BASE}?requestType=WADO", status=400)


def json_is_compressed_on_request():
    dataset = instance()
    for url in (f"{store(dataset)}/metadata", f"{BASE}/studies/{dataset.StudyInstanceUID}/instances"):
        plain, compressed = (get(url, **{"Accept-Encoding": coding}) for coding in ("identity", "gzip"))
        assert "content-encoding" not in plain.headers
        assert (compressed.headers["content-encoding"], compressed.content) == ("gzip", plain.content)


CASES = [
    native_frames_match_pydicom,
    rendered_frames_match_pydicom,
    long_document_is_retrievable,
    document_cannot_become_a_web_page,
    long_contours_are_retrievable,
    big_endian_bulk_data_is_little_endian,
    metadata_lists_an_instance_that_cannot_be_converted,
    video_is_one_seekable_stream,
    wsidicom_opens_a_slide,
    default_transfer_syntax_is_uncompressed_unless_lossy,
    impossible_requests_are_rejected,
    wado_uri_matches_wado_rs,
    json_is_compressed_on_request,
]

# These cases cover each kind of response. The others differ mainly in their pixel data.
HTTP2_CASES = [
    long_document_is_retrievable,
    big_endian_bulk_data_is_little_endian,
    video_is_one_seekable_stream,
    impossible_requests_are_rejected,
    wado_uri_matches_wado_rs,
    json_is_compressed_on_request,
]


def run_cases(cases, http_version):
    for case in cases:
        if case.__name__ in (sys.argv[2:] or [case.__name__]):
            started_at = time.monotonic()
            case()
            print(f"{case.__name__} over {http_version}: {time.monotonic() - started_at:.1f} s", flush=True)


if __name__ == "__main__":
    run_cases(CASES, "HTTP/1.1")
    BASE = Http2Proxy(sys.argv[1]).bridge_url + "/dicom-web"
    CLIENT = DICOMwebClient(BASE)
    run_cases(HTTP2_CASES, "HTTP/2")
