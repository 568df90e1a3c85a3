"""Compares the images that a gateway transcodes and renders with those of pydicom and DCMTK.

usage: dicom_convert.py WEB_URL DICOM_PORT PEER_PORT CASE...

The script writes temporary files to the current directory.
"""

import io
import pathlib
import subprocess
import sys
import warnings
import zlib

import numpy
import pydicom
import requests
from PIL import Image
from pydicom import uid
from pydicom.dataset import Dataset, FileMetaDataset
from pydicom.encaps import encapsulate, generate_frames
from pydicom.pixels import apply_color_lut, pack_bits
from pynetdicom import AE, build_role, evt
from pynetdicom.sop_class import StudyRootQueryRetrieveInformationModelGet as GET
from pynetdicom.sop_class import StudyRootQueryRetrieveInformationModelMove as MOVE

warnings.filterwarnings("ignore")
SAMPLES = pathlib.Path(pydicom.__file__).parent / "data" / "test_files"
TIMEOUT_S = 300
DEFLATED_FRAMES = "1.2.840.10008.1.2.8.1"
RANDOM = numpy.random.default_rng(1)


def dataset(**attributes):
    result = Dataset()
    result.update(attributes)
    return result


def sample(name):
    return pydicom.dcmread(SAMPLES / name)


def new_image(pixels, photometric="MONOCHROME2", bits_stored=None, **attributes):
    """Returns an uncompressed image. The first dimension of `pixels` is the frame."""
    bits_stored = bits_stored or 8 * pixels.itemsize
    image = dataset(
        SOPClassUID=uid.SecondaryCaptureImageStorage,
        PatientID="CONVERT",
        SamplesPerPixel=3 if pixels.ndim == 4 else 1,
        PhotometricInterpretation=photometric,
        NumberOfFrames=len(pixels),
        Rows=pixels.shape[1],
        Columns=pixels.shape[2],
        BitsAllocated=8 * pixels.itemsize,
        BitsStored=bits_stored,
        HighBit=bits_stored - 1,
        PixelRepresentation=int(pixels.dtype.kind == "i"),
        SOPInstanceUID=uid.generate_uid(),
    )
    if pixels.ndim == 4:
        image.PlanarConfiguration = attributes.get("PlanarConfiguration", 0)
        pixels = pixels.transpose(0, 3, 1, 2) if image.PlanarConfiguration else pixels
    image.add_new("PixelData", "OW" if pixels.itemsize > 1 else "OB", pixels.tobytes())
    image.update(attributes)
    image.file_meta = FileMetaDataset()
    image.file_meta.TransferSyntaxUID = uid.ExplicitVRLittleEndian
    return image


def with_frames(image, syntax, frames):
    image.file_meta.TransferSyntaxUID = syntax
    image.NumberOfFrames = len(frames)
    image.add_new("PixelData", "OB", encapsulate(frames, has_bot=False))
    image["PixelData"].is_undefined_length = True
    return image


def noise(shape, dtype="u1", low=0, high=256):
    return RANDOM.integers(low, high, shape).astype(dtype)


def encode(image):
    file = io.BytesIO()
    # pydicom derives the encoding from the transfer syntax, but does not know every syntax.
    encoding = {}
    if image.file_meta.TransferSyntaxUID == DEFLATED_FRAMES:
        image.preamble = bytes(128)
        encoding = {"implicit_vr": False, "little_endian": True, "force_encoding": True}
    pydicom.dcmwrite(file, image, enforce_file_format=not encoding, **encoding)
    return file.getvalue()


def dcmtk(command, image, read=pydicom.dcmread):
    """Runs a DCMTK program that converts one file into another."""
    pathlib.Path("input.dcm").write_bytes(encode(image))
    subprocess.run([*command.split(), "input.dcm", "output"], check=True)
    return read(io.BytesIO(pathlib.Path("output").read_bytes()))


def store(image):
    """Stores an image in a new study, and returns its URL."""
    image.StudyInstanceUID = uid.generate_uid()
    image.SeriesInstanceUID = uid.generate_uid()
    image.SOPInstanceUID = uid.generate_uid()
    image.file_meta.MediaStorageSOPInstanceUID = image.SOPInstanceUID
    headers = {"Content-Type": "application/dicom"}
    response = requests.post(f"{WEB_URL}/studies", encode(image), headers=headers, timeout=TIMEOUT_S)
    assert response.ok, response.text
    series = f"{WEB_URL}/studies/{image.StudyInstanceUID}/series/{image.SeriesInstanceUID}"
    return f"{series}/instances/{image.SOPInstanceUID}"


def get(url, media_type, **options):
    response = requests.get(url, headers={"Accept": media_type}, timeout=TIMEOUT_S, **options)
    assert response.ok, (response, response.text)
    return response


def retrieve(url, syntax=uid.ExplicitVRLittleEndian):
    return pydicom.dcmread(io.BytesIO(get(url, f"application/dicom; transfer-syntax={syntax}").content))


def read_picture(file):
    return numpy.asarray(Image.open(file), int)


def render(url, query=""):
    return read_picture(io.BytesIO(get(f"{url}/rendered{query}", "image/png").content))


def assert_close(actual, expected, tolerance, label):
    assert actual.shape == expected.shape, (label, actual.shape, expected.shape)
    difference = abs(actual.astype(float) - expected).max()
    assert difference <= tolerance, (label, difference)


def retrieve_by_dimse(image, model):
    """Retrieves a study as a peer that accepts only the default syntax. Returns the instances and the last status."""
    received = []

    def on_store(event):
        received.append(event.dataset)
        received[-1].file_meta = event.file_meta
        return 0

    handlers = [(evt.EVT_C_STORE, on_store)]
    peer = AE("PEER")
    peer.dimse_timeout = peer.network_timeout = TIMEOUT_S
    peer.add_supported_context(image.SOPClassUID, uid.ImplicitVRLittleEndian)
    peer.add_requested_context(image.SOPClassUID, uid.ImplicitVRLittleEndian)
    peer.add_requested_context(model)
    peer.start_server(("127.0.0.1", PEER_PORT), block=False, evt_handlers=handlers)
    try:
        roles = [build_role(image.SOPClassUID, scp_role=True)]
        association = peer.associate("127.0.0.1", DICOM_PORT, ext_neg=roles, evt_handlers=handlers)
        query = dataset(QueryRetrieveLevel="STUDY", StudyInstanceUID=image.StudyInstanceUID)
        if model == MOVE:
            responses = association.send_c_move(query, "PEER", model)
        else:
            responses = association.send_c_get(query, model)
        status, _ = list(responses)[-1]
        association.release()
    finally:
        peer.shutdown()
    return received, status.get("Status")


def decoded_pixels_match_dcmtk():
    signed = new_image(noise((3, 31, 33), "i2", -2048, 2048), bits_stored=12)
    # If the data is incompressible, `dcmcjpls +pc` can write a frame that DCMTK itself cannot decode.
    narrow = new_image(noise((2, 31, 33), "u2", high=32), bits_stored=8)
    color = new_image(noise((3, 31, 33, 3)), "RGB")
    planar = new_image(noise((3, 31, 33, 3)), "YBR_FULL", PlanarConfiguration=1)
    # `+fs 1 -ot` splits the frames into fragments, and omits the offset table.
    for command, original in [
        ("dcmcjpls +fs 1 -ot", signed),
        ("dcmcjpls +pc", narrow),
        ("dcmcjpls +in", color),
        ("dcmcjpls +il", color),
        ("dcmcjpls", planar),
        ("dcmcjpeg +fs 1 -ot", signed),
        ("dcmcjpeg", color),
        ("dcmcrle", signed),
        ("dcmcrle", planar),
        ("dcmcrle", new_image(noise((2, 31, 33), "u4", 0, 1 << 32))),
    ]:
        url = store(dcmtk(command, original))
        decoded = retrieve(url)
        assert decoded.PhotometricInterpretation == original.PhotometricInterpretation, command
        assert "LossyImageCompression" not in decoded, command
        assert_close(decoded.pixel_array, original.pixel_array, 0, command)
        frame = get(f"{url}/frames/2", "application/octet-stream").content
        assert frame == decoded.PixelData[len(frame) : 2 * len(frame)], command

    gradient = numpy.indices((1, 32, 32, 3))[1:].sum(axis=0).astype("u1") * 3
    for command in ["dcmcjpeg +eb", "dcmcjpeg +eb +s4", "dcmcjpeg +eb +cr"]:
        compressed = dcmtk(command, new_image(gradient, "RGB"))
        del compressed.LossyImageCompression
        decoded = retrieve(store(compressed))
        assert (decoded.PhotometricInterpretation, decoded.LossyImageCompression) == ("RGB", "01"), command
        assert decoded.LossyImageCompressionRatio == compressed.LossyImageCompressionRatio, command
        assert_close(decoded.pixel_array, dcmtk("dcmdjpeg", compressed).pixel_array, 3, command)

    compressed = sample("examples_jpeg2k.dcm")
    decoded = retrieve(store(compressed))
    assert (compressed.PhotometricInterpretation, decoded.PhotometricInterpretation) == ("YBR_RCT", "RGB")
    assert_close(decoded.pixel_array, compressed.pixel_array, 0, "JPEG 2000")


def native_syntaxes_keep_every_value():
    for name in ["rtplan.dcm", "test-SR.dcm", "MR_small_implicit.dcm", "MR_small_bigendian.dcm", "image_dfl.dcm"]:
        original = sample(name)
        url = store(original)
        for option, syntax in [("+te", uid.ExplicitVRLittleEndian), ("+ti", uid.ImplicitVRLittleEndian)]:
            expected = dcmtk(f"dcmconv -g {option}", original)
            actual = dcmtk("dcmconv -g", retrieve(url, syntax))
            assert actual == expected, (name, syntax)


def jpeg_ls_is_lossless():
    for original in [
        new_image(noise((3, 31, 33), "i2", -2048, 2048), bits_stored=12),
        new_image(noise((2, 31, 33), "u2", 0, 4096), bits_stored=12),
        new_image(noise((2, 256, 256), high=128)),
        new_image(noise((2, 31, 33, 3)), "RGB", PlanarConfiguration=1),
    ]:
        url = store(original)
        compressed = retrieve(url, uid.JPEGLSLossless)
        assert compressed.file_meta.TransferSyntaxUID == uid.JPEGLSLossless
        assert_close(dcmtk("dcmdjpls", compressed).pixel_array, original.pixel_array, 0, original.BitsStored)
        frames = list(generate_frames(compressed.PixelData, number_of_frames=original.NumberOfFrames))
        response = get(f"{url}/frames/2", "image/jls")
        assert uid.JPEGLSLossless in response.headers["Content-Type"]
        assert response.content == frames[1]
    # The encoder cannot produce a frame that is larger than its input, and the request fails cleanly.
    incompressible = store(new_image(noise((1, 256, 256))))
    headers = {"Accept": f"application/dicom; transfer-syntax={uid.JPEGLSLossless}"}
    assert requests.get(incompressible, headers=headers, timeout=TIMEOUT_S).status_code == 406
    report = retrieve(store(sample("test-SR.dcm")), uid.JPEGLSLossless)
    assert report.file_meta.TransferSyntaxUID == uid.ExplicitVRLittleEndian


def long_loop_reaches_a_peer_without_jpeg():
    frames = []
    for index in range(700):
        file = io.BytesIO()
        Image.new("RGB", (48, 48), (index % 256, index // 3, 40)).save(file, "JPEG", subsampling=1)
        frames.append(file.getvalue())
    loop = with_frames(new_image(noise((1, 48, 48, 3)), "YBR_FULL_422"), uid.JPEGBaseline8Bit, frames)
    store(loop)
    (received,), status = retrieve_by_dimse(loop, MOVE)
    assert status == 0 and received.PhotometricInterpretation == "RGB"
    assert_close(received.pixel_array, numpy.array([read_picture(io.BytesIO(frame)) for frame in frames]), 3, "loop")


def large_image(frame_count):
    """Returns an image whose frames have 1 MiB, and are filled with their index."""
    frames = [zlib.compress(bytes([index]) * (1 << 20), wbits=-15) for index in range(frame_count)]
    return with_frames(new_image(numpy.zeros((1, 1024, 1024), "u1")), DEFLATED_FRAMES, frames)


def instance_can_exceed_the_conversion_memory():
    url = store(large_image(160))
    pixels = retrieve(url).pixel_array
    assert [(frame.min(), frame.max()) for frame in pixels] == [(index, index) for index in range(160)]
    assert (render(f"{url}/frames/160", "?viewport=1024,1024") == 159).all()


def late_failure_aborts_the_transfer():
    image = large_image(12)
    frames = list(generate_frames(image.PixelData, number_of_frames=12))
    url = store(with_frames(image, DEFLATED_FRAMES, frames[:-1] + [b"\xff" * 100]))
    for media_type in ["application/dicom", 'multipart/related; type="application/dicom"']:
        try:
            get(url, f"{media_type}; transfer-syntax={uid.ExplicitVRLittleEndian}")
        except requests.exceptions.ChunkedEncodingError:
            continue
        raise AssertionError("the response was not aborted")
    for model in [MOVE, GET]:
        received, status = retrieve_by_dimse(image, model)
        assert not received and status in [None, 0xA702], status


def lookup_table(first_input, entries, bits):
    table = Dataset()
    table.add_new("LUTDescriptor", "SS" if first_input < 0 else "US", [len(entries), first_input, bits])
    table.add_new("LUTData", "OW", numpy.asarray(entries).astype("u2").tobytes())
    return [table]


def grayscale_matches_dcmtk():
    values = numpy.arange(4096, dtype="u2").reshape(1, 64, 64)
    window = {"WindowCenter": [40, 900], "WindowWidth": [1400, 10]}
    rescale = {"RescaleSlope": 0.5, "RescaleIntercept": -1024}
    curve = numpy.sqrt(numpy.linspace(0, 1, 2000)) * 4095
    mask = new_image(numpy.zeros((1, 64, 64), "u1"), BitsAllocated=1, BitsStored=1, HighBit=0)
    mask.PixelData = pack_bits(noise(4096, high=2))
    cases = {
        "signed without sign extension": ("+Wi 1", new_image(values.view("i2"), bits_stored=12, **window)),
        "unused bits": ("+Wi 1", new_image(values | 0xA000, bits_stored=12, **window, **rescale)),
        "high bit": ("+Wi 1", new_image(values << 4 | 5, bits_stored=12, HighBit=15, **window, **rescale)),
        "MONOCHROME1": ("+Wi 1", new_image(values, "MONOCHROME1", **window)),
        "inverse": ("+Wi 1", new_image(values, PresentationLUTShape="INVERSE", **window)),
        "both inverse": ("+Wi 1", new_image(values, "MONOCHROME1", PresentationLUTShape="INVERSE", **window)),
        "sigmoid": ("+Wi 1 +Wfs", new_image(values, VOILUTFunction="SIGMOID", **window, **rescale)),
        "modality LUT": ("+Wi 1", new_image(values, ModalityLUTSequence=lookup_table(100, curve, 12), **window)),
        "VOI LUT": ("+Wl 1", new_image(values.view("i2") - 2048, VOILUTSequence=lookup_table(-500, curve, 12))),
        "no window": ("+Wm", new_image(values + 300, **rescale)),
        "8 bits": ("-W", new_image(noise((1, 64, 64), low=50, high=100))),
        "32 bits": ("+Wm", new_image(values.astype("u4") * 1000)),
        "1 bit": ("+Wm", mask),
    }
    for label, (options, image) in cases.items():
        assert_close(render(store(image)), dcmtk(f"dcm2pnm {options}", image, read_picture), 1, label)

    image = new_image(values, **window, **rescale)
    url = store(image)
    for function, option in [("linear", "+Wfl"), ("sigmoid", "+Wfs")]:
        expected = dcmtk(f"dcm2pnm +Ww 100 300 {option}", image, read_picture)
        assert_close(render(url, f"?window=100,300,{function}"), expected, 1, function)


def functional_groups_apply_to_their_frames():
    def rescale(intercept):
        return dataset(PixelValueTransformationSequence=[dataset(RescaleSlope=2, RescaleIntercept=intercept)])

    window = dataset(WindowCenter=127.5, WindowWidth=255, VOILUTFunction="LINEAR_EXACT")
    image = new_image(
        numpy.array([[[500, 532, 596, 700]]] * 2, "u2"),
        SharedFunctionalGroupsSequence=[dataset(FrameVOILUTSequence=[window])],
        PerFrameFunctionalGroupsSequence=[rescale(-1000), rescale(-1064)],
    )
    url = store(image)
    assert render(f"{url}/frames/1").tolist() == [[0, 64, 192, 255]]
    assert render(f"{url}/frames/2").tolist() == [[0, 0, 128, 255]]


def padding_is_black():
    image = new_image(numpy.array([[[-2000, 0, 51, 255]]], "i2"), "MONOCHROME1")
    image.add_new("PixelPaddingValue", "SS", -2000)
    assert render(store(image)).tolist() == [[0, 255, 204, 0]]
    # A value within the range of the image cannot be padding.
    image = new_image(numpy.array([[[-100, 0, 155]]], "i2"))
    image.add_new("PixelPaddingValue", "SS", 0)
    assert render(store(image)).tolist() == [[0, 100, 255]]


def colors_match_pydicom():
    palette = sample("examples_palette.dcm")
    assert_close(render(store(palette)), apply_color_lut(palette.pixel_array, palette) / 257, 1, "palette")

    indices = numpy.arange(256, dtype="u1").reshape(1, 16, 16)
    segmented = new_image(indices, "PALETTE COLOR")
    for color, end in [("Red", 65535), ("Green", 30000), ("Blue", 0)]:
        segmented.add_new(f"{color}PaletteColorLookupTableDescriptor", "US", [256, 0, 16])
        segments = numpy.array([0, 2, 9000, 500, 1, 254, end], "u2")
        segmented.add_new(f"Segmented{color}PaletteColorLookupTableData", "OW", segments.tobytes())
    segmented = pydicom.dcmread(io.BytesIO(encode(segmented)))
    assert_close(render(store(segmented)), apply_color_lut(indices[0], segmented) / 257, 1, "segmented")

    planar = new_image(noise((1, 9, 7, 3)), "YBR_FULL", PlanarConfiguration=1)
    assert_close(render(store(planar)), planar.pixel_array, 1, "planar YBR")
    deep = new_image(noise((1, 9, 7, 3), "u2", 0, 65536), "RGB")
    assert_close(render(store(deep)), deep.pixel_array / 257, 1, "16-bit RGB")


if __name__ == "__main__":
    WEB_URL = sys.argv[1].removesuffix("/dicom-web") + "/dicom-web"
    DICOM_PORT = int(sys.argv[2])
    PEER_PORT = int(sys.argv[3])
    for case in sys.argv[4:]:
        globals()[case]()
        print(f"passed: {case}")
