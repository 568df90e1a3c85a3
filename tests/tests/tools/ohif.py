"""Checks that OHIF signs in at the provider `oidc-provider` and displays a study in Chromium.

The arguments are the same as for governance.py. The script installs both programs with npm.
"""

import functools
import http.server
import json
import socket
import subprocess
import threading
from pathlib import Path

import pydicom
from chromium import Page
from dicom_browser import create_documents
from governance import CLEANUP, SCENARIO, SPARE_PORT, add_to_policy, encode_dataset, run_cli, start, start_gateway, wait_until

AUDIENCE = "https://archive.example"
PROVIDER = """
import Provider from "oidc-provider";
const [issuer, viewer, audience] = process.argv.slice(1);
const provider = new Provider(issuer, {
  clients: [
    { client_id: "ohif", token_endpoint_auth_method: "none", redirect_uris: [`${viewer}/callback`] },
    { client_id: "pacsvault", token_endpoint_auth_method: "none", redirect_uris: [`${viewer}/sign-in/oidc`] },
  ],
  clientBasedCORS: () => true,
  features: {
    resourceIndicators: {
      defaultResource: () => audience,
      useGrantedResource: () => true,
      getResourceServerInfo: () => ({ scope: "dicomweb pacsvault.writer", accessTokenFormat: "jwt" }),
    },
  },
});
provider.listen(new URL(issuer).port, "127.0.0.1", () => console.log("listening"));
"""


class Handler(http.server.SimpleHTTPRequestHandler):
    """Serves OHIF, which is a single-page application."""

    def log_message(self, *_):
        pass

    def do_GET(self):
        if self.path.startswith(("/viewer", "/callback")):
            self.path = "/index.html"
        super().do_GET()


def start_ohif(issuer):
    """Serves OHIF with the configuration in docs/pacs/connect-viewer.md, and returns its URL."""
    subprocess.run("tar -xf $(npm pack --silent @ohif/app@3.14.1)", shell=True, check=True)
    root = f"http://127.0.0.1:{SPARE_PORT}/dicom-web"
    configuration = {"name": "pacsvault", "qidoRoot": root, "wadoRoot": root, "wadoUriRoot": f"{root}/"}
    configuration |= {"bulkDataURI": {"enabled": True}, "qidoSupportsIncludeField": True, "enableStudyLazyLoad": True}
    configuration |= {"imageRendering": "wadors", "thumbnailRendering": "wadors"}
    source = {"namespace": "@ohif/extension-default.dataSourcesModule.dicomweb", "sourceName": "pacsvault"}
    client = {"client_id": "ohif", "redirect_uri": "/callback", "response_type": "code", "scope": "openid dicomweb"}
    config = {
        "routerBasename": "/",
        "extensions": [],
        "modes": [],
        "investigationalUseDialog": {"option": "never"},
        "defaultDataSourceName": "pacsvault",
        "dataSources": [source | {"configuration": configuration}],
        "oidc": [client | {"authority": issuer}],
    }
    Path("package/dist/app-config.js").write_text(f"window.config = {json.dumps(config)}")
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(Handler, directory="package/dist"))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://127.0.0.1:{server.server_port}"


def start_provider(issuer, viewer):
    subprocess.run("npm install --silent --ignore-scripts --prefix . oidc-provider@9.17.0".split(), check=True)
    provider = start(["node", "--input-type=module", "--eval", PROVIDER, issuer, viewer, AUDIENCE], stdout=subprocess.PIPE)
    assert "listening\n" in iter(provider.stdout.readline, "")


def store_study():
    """Stores a CT image, a structured report and a PDF document, and returns the Study Instance UID."""
    image = pydicom.dcmread(Path(pydicom.__file__).parent / "data/test_files/CT_small.dcm")
    report, _, document, *_ = create_documents()
    for description, dataset in {"Image": image, "Report": report, "PDF": document}.items():
        dataset.update({name: report[name].value for name in ["PatientID", "PatientName", "StudyInstanceUID"]})
        dataset.SeriesDescription = description
        Path("image.dcm").write_bytes(encode_dataset(dataset))
        run_cli("study put image.dcm")
    return report.StudyInstanceUID


def open_series(page, description):
    page.wait_for(f"""Array.from(document.querySelectorAll('[data-cy^="study-browser-thumbnail"]'))
        .find((element) => element.innerText.includes("{description}"))
        ?.dispatchEvent(new MouseEvent("dblclick", {{ bubbles: true }}))""")


def sign_in_and_view():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        issuer = f"http://127.0.0.1:{listener.getsockname()[1]}"
    viewer = start_ohif(issuer)
    start_provider(issuer, viewer)
    add_to_policy(f'[oidc]\nissuer = "{issuer}"\nclient_id = "pacsvault"\naudience = "{AUDIENCE}"\n')
    run_cli("access grant user/alice reader")
    run_cli(f"cluster config set web.allowed_origins {viewer}")
    start_gateway(SPARE_PORT, "an-unused-shared-token-of-the-test")
    study = store_study()
    with Page("--enable-unsafe-swiftshader", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1") as page:
        page.open(f"{viewer}/viewer?StudyInstanceUIDs={study}")
        page.fill("[name=login]", "alice")
        page.fill("[name=password]", "secret")
        page.press("[name=password]", "Enter")
        page.wait_for_text("Authorize")
        page.click("button[type=submit]")
        page.wait_for("""Array.from(document.querySelectorAll(".cornerstone-viewport-element canvas")).some((canvas) =>
            new Set(canvas.getContext("2d").getImageData(0, canvas.height / 2, canvas.width, 1).data).size > 20)""")
        page.save_screenshot("ohif")
        open_series(page, "Report")
        page.wait_for_text("the left lung")
        open_series(page, "PDF")
        page.wait_for("""fetch(document.querySelector("object")?.data ?? "/").then((response) => response.text())
            .then((text) => text.startsWith("%PDF"))""")
    wait_until("the audit record", lambda: study in json.dumps(run_cli("security audit show --action read --actor user/alice")))


if __name__ == "__main__":
    with CLEANUP:
        globals()[SCENARIO]()
