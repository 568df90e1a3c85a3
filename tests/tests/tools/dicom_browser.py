"""Tests the Studies page and the share viewer in headless Chromium.

The arguments are the same as for governance.py.
"""

import io
import json
import zipfile
from pathlib import Path

import numpy
from chromium import SHIFT, Page
from governance import HTTP, SCENARIO, WEB, encode_dataset, run_cli
from PIL import Image
from pydicom import Dataset, FileMetaDataset, dcmread, uid
from pydicom.encaps import encapsulate
from pydicom.pixels import apply_modality_lut, apply_voi_lut, pack_bits

ANNA = {"PatientName": "Berger^Anna", "PatientID": "NODIGITS", "PatientBirthDate": "19611203", "PatientSex": "F"}
TARO = {"PatientName": "=山田^太郎=やまだ^たろう", "PatientID": "4711", "PatientBirthDate": "19800229", "PatientSex": "M"}
LONG = {"PatientName": "W" * 40 + "^" + "M" * 23, "PatientID": "8" * 64, "PatientBirthDate": "19990101"}
FIRST_UNKNOWN = {"PatientName": "First^Person", "PatientID": "UNKNOWN", "PatientBirthDate": "19500101"}
SECOND_UNKNOWN = {"PatientName": "Second^Person", "PatientID": "UNKNOWN", "PatientBirthDate": "20010101"}
PHANTOM = {"PatientName": "Phantom^Gray", "PatientID": "QA1"}
ANNA_STUDY, TARO_STUDY, LONG_STUDY, MIXED_STUDY, GRAY_STUDY = (f"2.25.{number}" for number in range(1, 6))
SERVER_ERROR = json.dumps({"error": "too few shards are available"})
BANDS = [0, 64, 192, 255]
HOUNSFIELD = numpy.array([-1000, -60, 140, 1000])
SOFT_TISSUE = {"WindowCenter": 40, "WindowWidth": 400}


def item(**attributes):
    dataset = Dataset()
    dataset.update(attributes)
    return dataset


def code(meaning):
    return [item(CodeValue=meaning[:16], CodingSchemeDesignator="99TEST", CodeMeaning=meaning)]


def instance(study, series, patient, number=1, **attributes):
    dataset = item(
        SpecificCharacterSet="ISO_IR 192",
        SOPClassUID=uid.SecondaryCaptureImageStorage,
        StudyInstanceUID=study,
        SeriesInstanceUID=f"{study}.{series}",
        SOPInstanceUID=f"{study}.{series}.{number}",
        SeriesNumber=series,
        InstanceNumber=number,
        StudyDate="20240105",
        Modality="CT",
    )
    dataset.update(patient | attributes)
    dataset.file_meta = FileMetaDataset()
    dataset.file_meta.TransferSyntaxUID = uid.ExplicitVRLittleEndian
    return dataset


def pixel_module(rows, columns, bits=16):
    return {
        "Rows": rows,
        "Columns": columns,
        "SamplesPerPixel": 1,
        "PhotometricInterpretation": "MONOCHROME2",
        "BitsAllocated": bits,
        "BitsStored": bits,
        "HighBit": bits - 1,
        "PixelRepresentation": 0,
    }


def bands(*frames, **attributes):
    """Returns the attributes of an image whose frames consist of four horizontal bands with the given pixel cells."""
    cells = numpy.repeat(numpy.array(frames).astype("<u2"), 8 * 32)
    return pixel_module(32, 32) | {"NumberOfFrames": len(frames), "PixelData": cells.tobytes()} | attributes


def lookup_table(first_input, entries):
    table = Dataset()
    table.add_new("LUTDescriptor", "US", [len(entries), first_input, 16])
    table.add_new("LUTData", "OW", numpy.array(entries, "<u2").tobytes())
    return [table]


def grayscale_cases():
    """Returns the name and attributes of each test image, and the expected gray levels of each of its frames."""
    rescale = {"RescaleIntercept": -1024, "RescaleSlope": 1}
    unsigned = HOUNSFIELD + 1024
    signed = {"BitsStored": 12, "HighBit": 11, "PixelRepresentation": 1} | SOFT_TISSUE
    classic = rescale | SOFT_TISSUE
    inverse = [255 - level for level in BANDS]
    doubled = item(RescaleIntercept=-2000, RescaleSlope=2)
    enhanced = {
        "SharedFunctionalGroupsSequence": [item(FrameVOILUTSequence=[item(**SOFT_TISSUE)])],
        "PerFrameFunctionalGroupsSequence": [
            item(PixelValueTransformationSequence=[transformation]) for transformation in [item(**rescale), doubled]
        ],
    }
    # This table is too long to be included in the metadata.
    long_table = lookup_table(100, [round(65535 * (index / 999) ** 2) for index in range(1000)])
    modality_table = {"ModalityLUTSequence": lookup_table(10, [0, 900, 1100, 4000])}
    monochrome1 = {"PhotometricInterpretation": "MONOCHROME1"}
    return [
        ("rescale", bands(unsigned, **classic), [BANDS]),
        ("signed 12 bits", bands(HOUNSFIELD & 0xFFF, **signed), [BANDS]),
        ("unused bits", bands(unsigned | 0xA000, BitsStored=12, HighBit=11, **classic), [BANDS]),
        ("functional groups", bands(unsigned, (HOUNSFIELD + 2000) // 2, **enhanced), [BANDS, BANDS]),
        ("MONOCHROME1", bands(unsigned, **monochrome1, **classic), [inverse]),
        ("inverse shape", bands(unsigned, PresentationLUTShape="INVERSE", **monochrome1, **classic), [inverse]),
        ("no window", bands([1000, 1064, 1192, 1255]), [BANDS]),
        ("padding", bands([0, 1000, 1064, 1255], PixelPaddingValue=0), [[0, 0, 64, 255]]),
        # pydicom supplies the expected values of the remaining cases.
        ("sigmoid", bands([0, 900, 1100, 4000], WindowCenter=1000, WindowWidth=400, VOILUTFunction="SIGMOID"), None),
        ("exact", bands([0, 9, 11, 40], WindowCenter=10, WindowWidth=7, VOILUTFunction="LINEAR_EXACT"), None),
        ("Modality LUT", bands([0, 11, 12, 99], WindowCenter=1000, WindowWidth=400, **modality_table), None),
        ("VOI LUT", bands([0, 600, 900, 5000], VOILUTSequence=long_table), None),
    ]


GRAYSCALE_CASES = grayscale_cases()
# The size of a frame is not a multiple of 8 bits.
MASKS = numpy.stack([numpy.tri(21, 22), numpy.ones((21, 22)), numpy.eye(21, 22)]).astype("u1")


def create_documents():
    """Returns the series 3 to 7 of Anna's study."""
    measurement = item(NumericValue="12.5", MeasurementUnitsCodeSequence=code("mm"))
    findings = [
        item(ValueType="TEXT", ConceptNameCodeSequence=code("Finding"), TextValue="Nodule <b>in</b> the left lung"),
        item(ValueType="NUM", ConceptNameCodeSequence=code("Diameter"), MeasuredValueSequence=[measurement]),
        item(ValueType="CODE", ConceptNameCodeSequence=code("Margin"), ConceptCodeSequence=code("Smooth")),
    ]
    report = {
        "SOPClassUID": uid.ComprehensiveSRStorage,
        "Modality": "SR",
        "ConceptNameCodeSequence": code("Radiology Report"),
        "CompletionFlag": "PARTIAL",
        "VerificationFlag": "UNVERIFIED",
        "ContentSequence": [
            item(ValueType="CONTAINER", ConceptNameCodeSequence=code("Findings"), ContentSequence=findings)
        ],
    }
    references = [item(ReferencedSOPInstanceUID=f"{ANNA_STUDY}.1.3")]
    evidence = [item(SeriesInstanceUID=f"{ANNA_STUDY}.1", ReferencedSOPSequence=references)]
    key_objects = {
        "SOPClassUID": uid.KeyObjectSelectionDocumentStorage,
        "Modality": "KO",
        "ConceptNameCodeSequence": code("Of Interest"),
        "CurrentRequestedProcedureEvidenceSequence": [item(ReferencedSeriesSequence=evidence)],
        "ContentSequence": [item(ValueType="IMAGE", ReferencedSOPSequence=references)],
    }
    Image.linear_gradient("L").save(pdf := io.BytesIO(), "PDF")
    document = {
        "SOPClassUID": uid.EncapsulatedPDFStorage,
        "Modality": "DOC",
        "MIMETypeOfEncapsulatedDocument": "application/pdf",
        "EncapsulatedDocument": pdf.getvalue(),
    }
    video = instance(ANNA_STUDY, 6, ANNA, SOPClassUID=uid.VideoEndoscopicImageStorage, Modality="ES")
    video.update(pixel_module(16, 16, 8) | {"PixelData": encapsulate([b"\0\0\0\x10ftypisom\0\0\0\0 not a video"])})
    video.file_meta.TransferSyntaxUID = uid.MPEG4HP41
    return [
        instance(ANNA_STUDY, 3, ANNA, ValueType="CONTAINER", **report),
        instance(ANNA_STUDY, 4, ANNA, ValueType="CONTAINER", **key_objects),
        instance(ANNA_STUDY, 5, ANNA, **document),
        video,
        instance(ANNA_STUDY, 7, ANNA, SOPClassUID=uid.RTPlanStorage, Modality="RTPLAN"),
    ]


def store_studies():
    """Stores all test instances, and returns them by SOP Instance UID."""
    plain = bands([0, 1, 2, 3])
    geometries = [
        {"PatientOrientation": ["A", "FR"], "ImageLaterality": "L", "PixelAspectRatio": [1, 2]},
        {"ImageOrientationPatient": [1, 0, 0, 0, 1, 0], "PixelSpacing": [2, 1]},
        {},
    ]
    sagittal = item(
        PlaneOrientationSequence=[item(ImageOrientationPatient=[0, 0.8, -0.6, 0, -0.6, -0.8])],
        FrameAnatomySequence=[item(FrameLaterality="R")],
    )
    loop = bands(*[numpy.roll(BANDS, shift) for shift in range(4)], SharedFunctionalGroupsSequence=[sagittal])
    segmentation = pixel_module(21, 22, 1) | {"NumberOfFrames": len(MASKS), "PixelData": pack_bits(MASKS)}
    datasets = [
        *(instance(ANNA_STUDY, 1, ANNA, index + 1, **plain, **entry) for index, entry in enumerate(geometries)),
        instance(ANNA_STUDY, 2, ANNA, FrameTime=40, **loop),
        *create_documents(),
        instance(TARO_STUDY, 1, TARO, IssuerOfPatientID="CLINIC-B", AccessionNumber="ACC-ONLY", **plain),
        instance(LONG_STUDY, 1, LONG, AccessionNumber=TARO["PatientID"], StudyDescription="X" * 64, **plain),
        instance(MIXED_STUDY, 1, FIRST_UNKNOWN, **plain),
        instance(MIXED_STUDY, 2, FIRST_UNKNOWN, **plain),
        instance(MIXED_STUDY, 2, SECOND_UNKNOWN, 2, **bands([3, 2, 1, 0])),
        *(instance(GRAY_STUDY, 1, PHANTOM, index + 1, **case[1]) for index, case in enumerate(GRAYSCALE_CASES)),
        instance(GRAY_STUDY, 2, PHANTOM, SOPClassUID=uid.SegmentationStorage, Modality="SEG", **segmentation),
    ]
    Path("browser-input").mkdir(exist_ok=True)
    for dataset in datasets:
        Path(f"browser-input/{dataset.SOPInstanceUID}.dcm").write_bytes(encode_dataset(dataset))
    run_cli("study put browser-input")
    return {dataset.SOPInstanceUID: dataset for dataset in datasets}


def search(page, text):
    page.fill("#words", text)
    page.press("#words", "Enter")


def listed_studies(page):
    page.wait_until(lambda: page.is_visible("#list") and page.text("#note") != "Searching…", "the end of the search")
    return page.evaluate("Array.from(document.querySelectorAll('#studies tr'), (row) => row.dataset.uid)")


def select_study(page, study):
    page.click(f'#studies tr[data-uid="{study}"]')


def select_series(page, number):
    page.click(f"#series button:nth-child({number})")


def wait_for_position(page, position):
    page.wait_until(lambda: page.text("#position") == position, position)


def open_study(page, study):
    page.open(f"{WEB}/#{study}")
    page.wait_for_text(" / ", "#position")


def displayed_pixels(page):
    width = page.get("#canvas", "width")
    values = page.get("#canvas", f"getContext('2d').getImageData(0, 0, {width}, canvas.height).data.join()")
    return numpy.array(values.split(","), int)[::4].reshape(-1, width)


def displayed_bands(page):
    return displayed_pixels(page)[::8, 0].tolist()


def assert_patient_is_gone(page, patient):
    """Checks hidden elements too, because they could be shown again for the next patient."""
    assert patient["PatientID"] not in page.get("#study", "textContent")
    assert displayed_pixels(page).size == 1 and page.get("#document", "childElementCount") == 0


def search_finds_ids_names_and_accession_numbers(page, _):
    page.open(WEB)
    assert len(set(listed_studies(page))) == 5
    page.check("list")
    for text, expected in [
        ("NODIGITS", [ANNA_STUDY]),
        ("NODIG", [ANNA_STUDY]),
        ("berger, an", [ANNA_STUDY]),
        ("山田", [TARO_STUDY]),
        ("ACC-ONLY", [TARO_STUDY]),
        ("4711", [TARO_STUDY, LONG_STUDY]),
    ]:
        search(page, text)
        assert listed_studies(page) == expected, text
    run_cli(f"study label add teaching {TARO_STUDY}")
    page.fill("#label", "Teaching")
    search(page, "4711")
    assert listed_studies(page) == [TARO_STUDY] and "Labels: teaching" in page.text("#studies")
    page.check("label")
    page.fill("#label", "")


def banner_identifies_the_patient(page, _):
    open_study(page, TARO_STUDY)
    for expected in ["山田 太郎 = やまだ たろう", "4711 (issuer CLINIC-B)", "1980-02-29", "Male", "ACC-ONLY"]:
        assert expected in page.text("#banner"), expected
    assert "Not for diagnostic use" in page.text() and not page.is_visible("#conflict")
    page.check("ideographic")
    select_study(page, LONG_STUDY)
    wait_for_position(page, "1 / 1")
    page.check("long-name")


def new_search_removes_the_previous_patient(page, _):
    open_study(page, ANNA_STUDY)
    page.click("#show-attributes")
    search(page, "nobody")
    assert_patient_is_gone(page, ANNA)
    page.wait_for_text("No studies found.")
    page.evaluate("history.back()")
    page.wait_for_text("Berger, Anna", "#banner")
    page.hold_requests("*PatientID=4711*")
    search(page, "4711")
    page.respond(503, SERVER_ERROR)
    page.wait_for_text("The search failed. Too few shards")
    page.release_requests()
    assert_patient_is_gone(page, ANNA)
    page.check("search-failed")


def history_navigation_removes_the_previous_patient(page, _):
    page.open(WEB)
    select_study(page, ANNA_STUDY)
    wait_for_position(page, "2 / 3")
    select_study(page, TARO_STUDY)
    wait_for_position(page, "1 / 1")
    page.hold_requests("*/series")
    page.evaluate("history.back()")
    page.next_held_request()
    assert_patient_is_gone(page, TARO)
    page.release_requests()
    wait_for_position(page, "2 / 3")
    page.evaluate("location.hash = '2.25.404'")
    page.wait_for_text("Study 2.25.404 was not found", "#viewer")
    assert_patient_is_gone(page, ANNA)
    page.check("not-found")


def late_responses_are_discarded(page, _):
    page.open(WEB)
    listed_studies(page)
    for pattern in ["series", "series/*/metadata", "series/*/frames/*"]:
        page.hold_requests(f"*/studies/{ANNA_STUDY}/{pattern}")
        select_study(page, ANNA_STUDY)
        page.next_held_request()
        assert_patient_is_gone(page, TARO)
        select_study(page, TARO_STUDY)
        wait_for_position(page, "1 / 1")
        page.release_requests()
        # This request starts after the released ones, which gives them time to arrive.
        page.evaluate(f"fetch('/dicom-web/studies/{ANNA_STUDY}/metadata').then((response) => response.text())")
        assert "4711" in page.text("#banner") and page.text("#position") == "1 / 1", pattern
        assert page.get("#series", "childElementCount") == 1, pattern
    page.hold_requests("*PatientID=NODIGITS*")
    search(page, "NODIGITS")
    page.next_held_request()
    search(page, "ACC-ONLY")
    assert listed_studies(page) == [TARO_STUDY]
    page.release_requests()
    page.evaluate("fetch('/dicom-web/studies').then((response) => response.text())")
    assert listed_studies(page) == [TARO_STUDY]


def banner_follows_the_instance_in_a_mixed_study(page, _):
    page.open(WEB)
    search(page, "first")
    assert listed_studies(page) == [MIXED_STUDY]
    select_study(page, MIXED_STUDY)
    # The other patient occurs only in a series that has not been opened.
    page.wait_for_text("Second, Person", "#conflict")
    page.hold_requests(f"*/{MIXED_STUDY}.2.2/frames/*")
    select_series(page, 2)
    wait_for_position(page, "1 / 2")
    page.press("#viewer", "ArrowDown")
    page.next_held_request()
    assert "First, Person" in page.text("#banner") and displayed_bands(page) == [0, 85, 170, 255]
    page.release_requests()
    page.wait_for_text("Second, Person", "#banner")
    assert "2001-01-01" in page.text("#banner") and displayed_bands(page) == [255, 170, 85, 0]
    page.check("mixed")


def failures_are_explained_in_the_viewport(page, _):
    page.open(WEB)
    for pattern, message in [
        ("series", "Cannot open the study"),
        ("series/*/metadata", "Cannot load this series"),
        ("series/*/frames/*", "Cannot display this instance"),
    ]:
        page.hold_requests(f"*/studies/{TARO_STUDY}/{pattern}")
        select_study(page, TARO_STUDY)
        page.respond(503, SERVER_ERROR)
        page.wait_for_text(f"{message}. Too few shards", "#viewer")
        page.release_requests()
        page.check("failure")
        page.click("#retry")
        page.wait_until(lambda: page.is_visible("#canvas"), "the image")


def create_link(options=""):
    [share] = run_cli(f"exchange share create {ANNA_STUDY} --recipient test --gateway {WEB} {options}")
    return share["link"]


def partial_responses_are_reported(page, _):
    metadata = json.dumps(HTTP.get(f"{WEB}/dicom-web/studies/{ANNA_STUDY}/series/{ANNA_STUDY}.1/metadata").json()[:2])
    for url in [f"{WEB}/#{ANNA_STUDY}", create_link()]:
        for status, body, headers, expected in [
            (200, metadata[:-1], {}, "it was interrupted"),
            (206, metadata, {}, "the response is incomplete"),
            (206, metadata, {"Warning": '299 pacsvault "some were omitted"'}, "some were omitted"),
        ]:
            page.hold_requests(f"*/{ANNA_STUDY}.1/metadata")
            page.open(url)
            page.respond(status, body, headers)
            wait_for_position(page, "2 / 2")
            page.release_requests()
            assert expected in page.text("#warnings") and "only 2 of 3 instances" in page.text("#warnings")
    page.check("share-partial")


def stale_results_show_a_banner_until_the_next_search(page, _):
    page.hold_requests("*/dicom-web/studies*")
    page.open(WEB)
    page.respond(200, "[]", {"Warning": '299 pacsvault "this site is isolated [PV-SITE-ISOLATED]"'})
    page.wait_until(lambda: page.is_visible("#isolation"), "the banner")
    page.release_requests()
    page.click("#search button")
    page.wait_until(lambda: not page.is_visible("#isolation"), "the removal of the banner")


def gray_levels_follow_the_standard(page, datasets):
    expected_frames = []
    for number, (name, _, frames) in enumerate(GRAYSCALE_CASES, 1):
        dataset = datasets[f"{GRAY_STUDY}.1.{number}"]
        if not frames:
            values = apply_voi_lut(apply_modality_lut(dataset.pixel_array, dataset), dataset)
            frames = [numpy.round(values[::8, 0] / 65535 * 255).tolist()]
        expected_frames += [(name, levels) for levels in frames]
    open_study(page, GRAY_STUDY)
    for position, (name, levels) in enumerate(expected_frames, 1):
        wait_for_position(page, f"{position} / {len(expected_frames)}")
        assert displayed_bands(page) == levels, (name, displayed_bands(page), levels, page.text("#viewer"))
        page.press("#viewer", "ArrowDown")


def segmentation_frames_match_their_masks(page, _):
    open_study(page, GRAY_STUDY)
    select_series(page, 2)
    for position, mask in enumerate(MASKS, 1):
        wait_for_position(page, f"{position} / {len(MASKS)}")
        assert numpy.array_equal(displayed_pixels(page), mask * 255), (position, page.text("#viewer"))
        page.press("#viewer", "ArrowDown")


def markers_and_proportions_follow_the_image(page, _):
    markers = lambda: [page.text(f"#marker-{edge}") for edge in ["top", "right", "bottom", "left"]]
    aspect_ratio = lambda: round(page.get("#canvas", "clientHeight") / page.get("#canvas", "clientWidth"), 1)
    open_study(page, ANNA_STUDY)
    assert (markers(), aspect_ratio()) == (["A", "L", "P", "R"], 2)
    page.press("#viewer", "Home")
    wait_for_position(page, "1 / 3")
    assert (markers(), aspect_ratio()) == (["HL", "A", "FR", "P"], 0.5)
    assert "Laterality: Left" in page.text("#viewer")
    page.check("markers")
    page.press("#viewer", "End")
    wait_for_position(page, "3 / 3")
    assert markers() == [""] * 4 and page.text("#image-facts") == "Orientation unknown"
    select_series(page, 2)
    wait_for_position(page, "1 / 4")
    assert markers() == ["HP", "PF", "FA", "AH"] and "Laterality: Right" in page.text("#viewer")


def controls_change_the_view(page, _):
    box = lambda: page.get("#canvas", "getBoundingClientRect().toJSON()")
    open_study(page, ANNA_STUDY)
    page.wait_for_text("Failures tolerated")
    select_series(page, 2)
    wait_for_position(page, "1 / 4")
    fitted = box()
    page.press("#viewer", "+")
    zoomed = box()
    assert round(zoomed["width"] / fitted["width"], 2) == 1.25
    page.press("#viewer", "ArrowRight", SHIFT)
    assert box()["x"] > zoomed["x"] and page.text("#position") == "1 / 4"
    page.drag("#image", 0, 60)
    page.wait_until(lambda: displayed_bands(page) != BANDS, "the new window")
    page.press("#viewer", "0")
    page.wait_until(lambda: box() == fitted and displayed_bands(page) == BANDS, "the original view")
    page.evaluate(
        "window.positions = [];"
        "new MutationObserver(() => positions.push(position.textContent[0])).observe(position, {childList: true})"
    )
    page.press("#viewer", " ")
    page.wait_for("positions.length >= 5")
    assert page.evaluate("positions.join('')").startswith("23412")
    select_series(page, 1)
    wait_for_position(page, "2 / 3")
    assert page.text("#play") == "Play"


def check_documents(page, prefix):
    select_series(page, 3)
    page.wait_for_text("Radiology Report", "#viewer")
    for expected in ["Partial · Unverified", "Nodule <b>in</b> the left lung", "Diameter: 12.5 mm", "Margin: Smooth"]:
        assert expected in page.text("#viewer"), expected
    page.check(f"{prefix}-report")
    select_series(page, 4)
    page.wait_for_text("Of Interest", "#viewer")
    page.check(f"{prefix}-key-objects")
    page.click("#document button")
    wait_for_position(page, "3 / 3")
    select_series(page, 5)
    page.wait_for("document.querySelector('#document iframe')?.contentDocument?.contentType === 'application/pdf'")
    page.check(f"{prefix}-pdf")
    select_series(page, 6)
    page.wait_for_text("cannot play the format of the video", "#viewer")
    select_series(page, 7)
    page.wait_for_text("cannot display this type of object (RTPLAN", "#viewer")
    page.click("#show-attributes")
    page.wait_for_text("PatientBirthDate", "#attributes")
    page.check(f"{prefix}-attributes")
    page.fill("#attribute-filter", "0010,0020")
    assert page.text("#attribute-rows").split() == ["PatientID", "(0010,0020)", "LO", "NODIGITS"]


def documents_are_readable(page, _):
    open_study(page, ANNA_STUDY)
    check_documents(page, "browser")


def download_links_return_the_selection(page, datasets):
    open_study(page, ANNA_STUDY)
    download = lambda level: io.BytesIO(HTTP.get(page.get(f"#download-{level}", "href")).raise_for_status().content)
    assert dcmread(download("instance")).SOPInstanceUID == f"{ANNA_STUDY}.1.2"
    for level, prefix in [("series", f"{ANNA_STUDY}.1."), ("study", f"{ANNA_STUDY}.")]:
        archive = zipfile.ZipFile(download(level))
        received = [dcmread(io.BytesIO(archive.read(name))).SOPInstanceUID for name in archive.namelist()]
        assert sorted(received) == sorted(name for name in datasets if name.startswith(prefix))


def share_offers_downloads_only_if_permitted(page, _):
    page.open(create_link("--download"))
    page.wait_for_text("Download (ZIP")
    page.open(create_link())
    wait_for_position(page, "2 / 3")
    assert "NODIGITS" in page.text("#banner") and "Not for diagnostic use" in page.text()
    check_documents(page, "share")
    assert "Download" not in page.text() and not page.get("a[download][href]", "href")


CASES = [
    search_finds_ids_names_and_accession_numbers,
    banner_identifies_the_patient,
    new_search_removes_the_previous_patient,
    history_navigation_removes_the_previous_patient,
    late_responses_are_discarded,
    banner_follows_the_instance_in_a_mixed_study,
    failures_are_explained_in_the_viewport,
    partial_responses_are_reported,
    stale_results_show_a_banner_until_the_next_search,
    gray_levels_follow_the_standard,
    segmentation_frames_match_their_masks,
    markers_and_proportions_follow_the_image,
    controls_change_the_view,
    documents_are_readable,
    download_links_return_the_selection,
    share_offers_downloads_only_if_permitted,
]


def all_cases():
    datasets = store_studies()
    with Page() as page:
        for case in CASES:
            case(page, datasets)


if __name__ == "__main__":
    globals()[SCENARIO]()
