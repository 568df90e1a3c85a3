"""Checks that OHIF displays the reports and the video of a study in Chromium. This is not part of the standard suite.

usage: ohif.py WEB_URL OHIF_DIST VIDEO_MP4 SCREENSHOT_DIR

WEB_URL is the web endpoint of a development cluster, such as http://127.0.0.1:11113. OHIF_DIST is the directory
package/dist in the archive that `npm pack @ohif/app@3.12.10` downloads. VIDEO_MP4 is any short H.264 video. The script
needs the packages in tests/requirements.txt, and `chromium` on the PATH.
"""

import base64
import contextlib
import http.client
import http.server
import io
import itertools
import json
import pathlib
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse

import pydicom
from dicomweb_client.api import DICOMwebClient
from PIL import Image
from pydicom import Dataset, uid
from pydicom.dataset import FileMetaDataset
from pydicom.encaps import encapsulate

WEB_URL = sys.argv[1]
OHIF_DIST, VIDEO, SCREENSHOTS = map(pathlib.Path, sys.argv[2:])
SAMPLES = pathlib.Path(pydicom.__file__).parent / "data" / "test_files"
TIMEOUT_S = 120
FINDING = "No abnormality in the phantom."
DATA_SOURCE = {
    "namespace": "@ohif/extension-default.dataSourcesModule.dicomweb",
    "sourceName": "pacsvault",
    # This is the configuration in docs/pacs/connect-viewer.md.
    "configuration": {
        "name": "pacsvault",
        "qidoRoot": "/dicom-web",
        "wadoRoot": "/dicom-web",
        "wadoUriRoot": "/dicom-web/",
        "bulkDataURI": {"enabled": True},
        "singlepart": "video",
        "qidoSupportsIncludeField": True,
        "imageRendering": "wadors",
        "thumbnailRendering": "wadors",
        "enableStudyLazyLoad": True,
    },
}
CONFIG = {
    "routerBasename": "/",
    "extensions": [],
    "modes": [],
    "showStudyList": True,
    "investigationalUseDialog": {"option": "never"},
    "defaultDataSourceName": "pacsvault",
    "dataSources": [DATA_SOURCE],
}


class Server(http.server.SimpleHTTPRequestHandler):
    """Serves OHIF, and forwards /dicom-web to the gateway."""

    def __init__(self, *arguments):
        super().__init__(*arguments, directory=OHIF_DIST)

    def log_message(self, *_):
        pass

    def reply(self, status, headers, body):
        self.send_response(status)
        for name, value in headers:
            if name.lower() != "transfer-encoding":
                self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self):
        if self.path.startswith("/dicom-web"):
            gateway = http.client.HTTPConnection(urllib.parse.urlsplit(WEB_URL).netloc)
            gateway.request("GET", self.path, headers=dict(self.headers))
            response = gateway.getresponse()
            if response.status >= 400:
                print(f"status {response.status}: {self.path}")
            self.reply(response.status, response.getheaders(), response.read())
        elif self.path == "/app-config.js":
            self.reply(200, [("Content-Type", "text/javascript")], f"window.config = {json.dumps(CONFIG)}".encode())
        else:
            if self.path.startswith("/viewer"):
                self.path = "/index.html"
            super().do_GET()


class Page:
    """A page in headless Chromium, which is controlled with the DevTools protocol over a pipe."""

    def __init__(self, profile):
        command = 'exec chromium "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1'
        options = ["--headless", "--no-sandbox", "--remote-debugging-pipe", "--enable-unsafe-swiftshader"]
        options += ["--no-proxy-server", "--window-size=1400,900", f"--user-data-dir={profile}"]
        # The script clicks with synthetic events, which do not permit playback by default.
        options += ["--autoplay-policy=no-user-gesture-required"]
        self.process = subprocess.Popen(["sh", "-c", command, "sh", *options], stdin=-1, stdout=-1)
        self.message_ids = itertools.count(1)
        self.session = {}
        target = self.call("Target.createTarget", url="about:blank")
        self.session = self.call("Target.attachToTarget", flatten=True, **target)

    def close(self):
        self.process.terminate()
        self.process.wait()

    def call(self, method, **parameters):
        message_id = next(self.message_ids)
        message = {"id": message_id, "method": method, "params": parameters, **self.session}
        self.process.stdin.write(json.dumps(message).encode() + b"\0")
        self.process.stdin.flush()
        while True:
            text = b"".join(itertools.takewhile(lambda byte: byte != b"\0", iter(self.read_byte, b"")))
            reply = json.loads(text)
            if reply.get("id") == message_id:
                return reply["result"]

    def read_byte(self):
        return self.process.stdout.read(1)

    def wait_for(self, expression):
        deadline = time.monotonic() + TIMEOUT_S
        while not self.call("Runtime.evaluate", expression=expression, awaitPromise=True)["result"].get("value"):
            if time.monotonic() > deadline:
                self.screenshot("failure")
                sys.exit(f"timed out waiting for {expression}")
            time.sleep(1)

    def screenshot(self, name):
        (SCREENSHOTS / f"{name}.png").write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))


def item(**attributes):
    dataset = Dataset()
    dataset.update(attributes)
    return dataset


def store_study():
    """Stores an image, a structured report, a PDF and a video. Returns the Study Instance UID."""
    concept = [item(CodeValue="121071", CodingSchemeDesignator="DCM", CodeMeaning="Finding")]
    finding = item(RelationshipType="CONTAINS", ValueType="TEXT", ConceptNameCodeSequence=concept, TextValue=FINDING)
    report = item(SOPClassUID=uid.BasicTextSRStorage, Modality="SR", ValueType="CONTAINER")
    report.update(item(ConceptNameCodeSequence=concept, ContinuityOfContent="SEPARATE", ContentSequence=[finding]))
    pdf = io.BytesIO()
    Image.linear_gradient("L").save(pdf, "PDF")
    document = item(SOPClassUID=uid.EncapsulatedPDFStorage, Modality="DOC", EncapsulatedDocument=pdf.getvalue())
    document.MIMETypeOfEncapsulatedDocument = "application/pdf"
    video = item(SOPClassUID=uid.VideoEndoscopicImageStorage, Modality="ES", Rows=120, Columns=160, NumberOfFrames=50)
    video.update(item(SamplesPerPixel=3, PhotometricInterpretation="YBR_PARTIAL_420", BitsAllocated=8, FrameTime=40))
    video.add_new("PixelData", "OB", encapsulate([VIDEO.read_bytes()]))
    study = uid.generate_uid()
    series = {"Image": pydicom.dcmread(SAMPLES / "CT_small.dcm"), "Report": report, "PDF": document, "Video": video}
    for number, (description, dataset) in enumerate(series.items(), 1):
        dataset.update(item(PatientID="OHIF1", PatientName="Phantom^Viewer", StudyInstanceUID=study))
        dataset.update(item(SeriesInstanceUID=uid.generate_uid(), SeriesNumber=number, SeriesDescription=description))
        dataset.SOPInstanceUID = uid.generate_uid()
        dataset.file_meta = FileMetaDataset()
        dataset.file_meta.TransferSyntaxUID = uid.MPEG4HP41 if dataset is video else uid.ExplicitVRLittleEndian
        file = io.BytesIO()
        dataset.save_as(file, enforce_file_format=True)
        DICOMwebClient(f"{WEB_URL}/dicom-web").store_instances([pydicom.dcmread(io.BytesIO(file.getvalue()))])
    return study


def open_series(page, description):
    page.wait_for(f"""(() => {{
        const thumbnails = [...document.querySelectorAll('[data-cy^="study-browser-thumbnail"]')];
        const thumbnail = thumbnails.find((element) => element.innerText.includes("{description}"));
        thumbnail?.dispatchEvent(new MouseEvent("dblclick", {{ bubbles: true }}));
        return Boolean(thumbnail);
    }})()""")


RECORD_ERRORS = """window.errors = [];
    addEventListener("error", (event) => errors.push(event.error?.stack ?? event.message));
    addEventListener("unhandledrejection", (event) => errors.push(event.reason?.stack ?? event.reason));"""
CHECKS = {
    "Report": f"document.body.innerText.includes({json.dumps(FINDING)})",
    "PDF": """fetch(document.querySelector("object").data).then((response) => response.text())
        .then((text) => text.startsWith("%PDF"))""",
    "Video": """cornerstone.getEnabledElements().some(({ viewport }) => viewport.videoElement?.readyState >= 2)""",
}

server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Server)
threading.Thread(target=server.serve_forever, daemon=True).start()
SCREENSHOTS.mkdir(parents=True, exist_ok=True)
with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile, contextlib.closing(Page(profile)) as page:
    page.call("Page.enable")
    page.call("Page.addScriptToEvaluateOnNewDocument", source=RECORD_ERRORS)
    page.call("Page.navigate", url=f"http://127.0.0.1:{server.server_port}/viewer?StudyInstanceUIDs={store_study()}")
    for description, check in CHECKS.items():
        open_series(page, description)
        page.wait_for(check)
        page.screenshot(description.lower())
        print(f"{description}: displayed", flush=True)
    errors = page.call("Runtime.evaluate", expression="errors.join('\\n')")["result"]["value"]
    assert not errors, errors
