"""Tests share links from the perspective of a recipient and of an attacker who has a link.

The arguments are the same as for governance.py.
"""

import io
import os
import socket
import zipfile
from pathlib import Path

import httpx
from client import open_channel, load_schema, qualified
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from decrypt import content_digest, content_key, derive, details_tag, digest, key_of_tenant
from governance import (
    CONSOLE,
    CLEANUP,
    GATEWAY,
    HTTP,
    NODES,
    SCENARIO,
    WEB,
    Provider,
    bearer,
    call,
    encode_dataset,
    image,
    issue_certificate,
    object_key,
    read_toml,
    wait_until,
    run_cli,
)
from pydicom import dcmread
from pydicom.encaps import encapsulate
from pydicom.uid import MPEG2MPML, BasicTextSRStorage, ExplicitVRLittleEndian, JPEGBaseline8Bit

os.environ["PACSVAULT_GATEWAY_URL"] = WEB
# The Via header simulates a proxy. Without it, the gateway would trust this client because it is on the same machine.
OUTSIDE = httpx.Client(base_url=WEB, headers={"via": "elsewhere"}, timeout=60)
DENIED = "PERMISSION_DENIED"


def image_with_pixels(study, patient="P1", series=1, number=1, side=8, **kwargs):
    dataset = image(
        study, patient, SeriesInstanceUID=f"{study}.{series}", SOPInstanceUID=f"{study}.{series}.{number}", **kwargs
    )
    dataset.update({"Rows": side, "Columns": side, "SamplesPerPixel": 1, "PhotometricInterpretation": "MONOCHROME2"})
    dataset.update(
        {
            "BitsAllocated": 8,
            "BitsStored": 8,
            "HighBit": 7,
            "PixelRepresentation": 0,
            "PixelData": os.urandom(side * side),
        }
    )
    return dataset


def store(*pictures):
    """Stores the images, and returns their encoded files, keyed by their names in a download."""
    folder = Path(os.urandom(4).hex())
    files = {f"{entry.SeriesInstanceUID}/{entry.SOPInstanceUID}.dcm": encode_dataset(entry) for entry in pictures}
    folder.mkdir()
    for name, content in files.items():
        (folder / Path(name).name).write_bytes(content)
    run_cli(f"study put {folder}")
    return files


class Link:
    def __init__(self, line, to="Dr.Quist", **credentials):
        [self.created] = run_cli(f"exchange share create {line} --recipient {to}", **credentials)
        address, self.secret = self.created["link"].split("#")
        self.id = self.created["id"]
        assert address == WEB + "/share"

    def get(self, path):
        return OUTSIDE.get(path, headers=bearer(self.secret))

    def download(self):
        return OUTSIDE.post("/share/download", data={"secret": self.secret})

    def files(self):
        archive = zipfile.ZipFile(io.BytesIO(self.download().raise_for_status().content))
        return {name: archive.read(name) for name in archive.namelist()}

    def opens(self):
        return {200: True, 401: False}[self.get("/share/study").status_code]

    def state(self):
        return next(entry["state"] for entry in run_cli("exchange share list --all") if entry["id"] == self.id)


def resource_paths(study):
    series = f"/studies/{study}/series/{study}.1"
    return f"/studies/{study}", series, f"{series}/instances/{study}.1.1"


def viewer_paths(study):
    _, series, instance = resource_paths(study)
    return [
        "/share" + path
        for path in [
            series + "/metadata",
            series + "/thumbnail",
            instance + "/rendered",
            instance + "/frames/1/rendered",
        ]
    ]


def staff_routes(study):
    """Returns the method and path of every route on the web port that is not meant for share links."""
    study_path, series, instance = resource_paths(study)
    paths = [
        resource_path + rest
        for resource_path in resource_paths(study)
        for rest in ["", "/metadata", "/rendered", "/thumbnail"]
    ]
    paths += [
        "/studies",
        "/series",
        "/instances",
        study_path + "/series",
        study_path + "/instances",
        series + "/instances",
    ]
    paths += [
        instance + rest for rest in ["/frames/1", "/frames/1/rendered", "/frames/1/thumbnail", "/bulkdata/pixels"]
    ]
    paths = ["/dicom-web" + path for path in paths] + [
        "/",
        "/api/account",
        "/api/keywords",
        f"/api/studies/{study}/placement",
        f"/api{study_path}/download",
        f"/api{series}/download",
    ]
    return [("GET", path) for path in paths] + [
        ("POST", path) for path in ["/dicom-web/studies", "/dicom-web" + study_path, "/api/emergency"]
    ]


def content_requests(study):
    """Returns the requests that a share may make, each with the certificate and node to use."""
    commit = call("Catalog/Lookup", {"key": object_key(study)}).stored.commit
    layout = call("Catalog/GetLayout", {})
    volume = next(entry for entry in layout.volumes if entry.id == commit.stripes[0].volumes[:16])
    holder = next(entry.name for entry in layout.nodes if entry.id == volume.node)
    holder_options = {"cert": "gateway-demo", "node": [entry["name"] for entry in NODES].index(holder)}
    requests = [
        (method, {"key": object_key(study)}, {})
        for method in ["Catalog/Lookup", "Archive/Get", "Archive/Head", "Archive/Receipt"]
    ]
    requests += [
        (method, {"tenant": "main", "study": study}, {})
        for method in ["Catalog/List", "Archive/List", "Archive/Verify"]
    ]
    return requests + [
        ("Shards/GetShard", {"volume": volume.id, "write_id": commit.write_id, "len_bytes": 1 << 20}, holder_options)
    ]


def forbidden_requests(study):
    """Returns requests that the certificate alone may make, but that a share must not."""
    scope = f"main/{study}"
    (_, shard, holder_options) = content_requests(study)[-1]
    stored_shard = call("Shards/GetShard", shard, **holder_options)
    filters = [{"tag": 0x0020000D, "value": study}]
    requests = [
        ("Catalog/Find", {"tenant": "main", "level": level, "filters": filters, "count": True}) for level in range(4)
    ]
    requests += [
        (method, {"tenant": "main", "rows": rows}) for method in ["Catalog/List", "Archive/List"] for rows in range(3)
    ]
    requests += [
        ("Catalog/Lookup", {"key": object_key(study) | {"tenant": "other"}}),
        ("Catalog/Locate", {"tenant": "main", "instances": [study + ".1.1"]}),
        ("Catalog/Propose", {"commands": [{"delete": {"key": object_key(study)}}]}),
        ("Archive/Put", {"header": {"key": object_key(study)}}),
        ("Archive/Delete", {"key": object_key(study)}),
        ("Governance/ExplainRetention", {"scope": scope}),
        ("Governance/ReadAuditLog", {"scope": scope}),
        ("Governance/PlaceHold", {"scope": scope, "name": "case"}),
        ("Governance/ListShares", {"scope": scope}),
        ("Governance/CreateShare", {"scope": scope, "digest": bytes(32), "recipient": "me", "duration_ms": 9_000_000}),
    ]
    return [(*entry, {}) for entry in requests] + [
        (
            "Shards/PutShard",
            {"volume": shard["volume"], "header": stored_shard.header, "data": stored_shard.data},
            holder_options,
        )
    ]


def all_methods():
    """Lists all gRPC methods through reflection, so that methods added later are covered automatically."""
    with open_channel(
        NODES[0]["advertise"], "pki/ca.pem", "pki/operator-admin.pem", "pki/operator-admin.key"
    ) as channel:
        for name in ["Archive", "Catalog", "Shards", "Governance", "Admin", "Healing", "Consensus", "Monitoring", "SiteCache"]:
            service = load_schema(channel, qualified(name)).FindServiceByName(qualified(name))
            yield from (f"{name}/{method.name}" for method in service.methods)


def matrix():
    """Checks every link against every route and RPC, for the shared study and another study of the same patient."""
    files = store(image_with_pixels("1.1"), image_with_pixels("1.1", number=2), image_with_pixels("1.1", series=2))
    store(image_with_pixels("1.2"))
    expiring = Link("1.1 --download --expires-in 15s")
    assert expiring.opens()
    link = Link("1.1 --download")
    wrong = Link("1.1")
    wrong.secret = "share-" + "0" * 64
    content = {study: content_requests(study) for study in ["1.1", "1.2"]}
    others = forbidden_requests("1.1") + forbidden_requests("1.2")
    methods = list(all_methods())
    closed_page = OUTSIDE.get("/share/closed").text

    def check_link(candidate, opens):
        checks = []
        for study, is_open in [("1.1", opens), ("1.2", False)]:
            # Read the study as a staff member first, so that the gateway has cached it.
            assert all(HTTP.get(WEB + path.replace("/share", "/dicom-web")).is_success for path in viewer_paths(study))
            for path in viewer_paths(study):
                response = candidate.get(path)
                assert response.headers["cache-control"] == "no-store" and "set-cookie" not in response.headers
                checks.append((path, response.status_code, 200 if is_open else 403 if opens else 401))
            auth_headers = bearer(candidate.secret) | {
                "cookie": f"pacsvault_web_{httpx.URL(WEB).port}_session={candidate.secret}"
            }
            checks += [
                (path, OUTSIDE.request(method, path, headers=auth_headers).status_code, 401)
                for method, path in staff_routes(study)
            ]
            checks += [
                (path, candidate.get("/share" + path).status_code, 404)
                for path in [*resource_paths(study), "/studies", resource_paths(study)[2] + "/bulkdata/0-9"]
            ]
            for method, message, credentials in content[study]:
                response = call(method, message, token=candidate.secret, **credentials)
                checks.append(
                    (
                        (method, study),
                        response if isinstance(response, str) else "answered",
                        "answered" if is_open else DENIED,
                    )
                )
        checks += [
            ((method, message), call(method, message, token=candidate.secret, **credentials), DENIED)
            for method, message, credentials in others
        ]
        answered = [method for method in methods if not isinstance(call(method, {}, token=candidate.secret), str)]
        checks.append(("empty requests", answered, ["Catalog/GetLayout"] + ["Governance/OpenShare"] * opens))
        checks.append(
            ("state", (candidate.get("/share/state").status_code, candidate.opens()), (204 if opens else 401, opens))
        )
        checks.append(
            ("download", candidate.files() if opens else candidate.download().text, files if opens else closed_page)
        )
        checks.append(
            (
                "console",
                HTTP.get(
                    CONSOLE + "/api/status", headers=bearer(candidate.secret) | {"via": "elsewhere"}
                ).is_client_error,
                True,
            )
        )
        assert not (bad := [cell for cell in checks if cell[1] != cell[2]]), bad
        return len(checks)

    checks = check_link(link, True) + check_link(wrong, False)
    assert OUTSIDE.get("/share/study").status_code == HTTP.get(WEB + "/share/study").status_code == 401, (
        "a session must not substitute for a share link"
    )
    run_cli("access revoke gateway/* reader curator")
    assert not link.opens(), "a link must not exceed the permissions of the gateway"
    run_cli("access grant gateway/* reader")
    assert link.opens()
    run_cli(f"exchange share revoke {link.id}")
    assert not link.opens()
    wait_until("the link has expired", lambda: not expiring.opens())
    checks += check_link(link, False) + check_link(expiring, False)
    print(checks, "responses match the permission table")
    assert (link.state(), expiring.state(), [entry["id"] for entry in run_cli("exchange share list")]) == (
        "revoked",
        "expired",
        [wrong.id],
    )

    for line in ["study history 1.1", "patient access-report --patient P1"]:
        records = run_cli(line)
        link_events = {
            (entry["action"], entry.get("denied", False), entry.get("detail", "")[:8])
            for entry in records
            if entry.get("on_behalf_of") == "share/" + link.id
        }
        assert {
            ("list", False, ""),
            ("read", False, ""),
            ("export", False, "download"),
            ("read", True, "not vali"),
            ("read", True, "revoked"),
        } <= link_events, link_events
        assert any(
            entry.get("on_behalf_of") == "share/" + expiring.id and entry.get("detail") == "expired"
            for entry in records
        )
        share_events = [
            (entry["action"], entry["actor"], entry["reason"])
            for entry in records
            if entry.get("detail", "").startswith(link.id)
        ]
        assert share_events == [("share", "operator/admin", "Dr.Quist"), ("revoke-share", "operator/admin", "")], (
            share_events
        )
    assert not any(entry.get("on_behalf_of", "").startswith("share/") for entry in run_cli("study history 1.2"))
    run_cli("security audit verify")
    metrics = [HTTP.get(f"http://{entry['ops_listen']}/metrics").text for entry in [*NODES, GATEWAY]]
    assert any(line.startswith("pacsvault_share_links{") and line.endswith(" 1") for line in metrics[0].splitlines())
    file_contents = [
        path.read_bytes() for path in Path().rglob("*") if path.is_file() and path.stat().st_size < 1 << 27
    ]
    for secret in [link.secret[6:].encode(), bytes.fromhex(link.secret[6:]), b"Quist"]:
        assert not any(secret in text for text in file_contents + [entry.encode() for entry in metrics]), (
            "a secret or recipient appears in a log, a catalog or the metrics"
        )


def lifecycle():
    """Tests the contents of a share while its study changes, and the ways in which a share ends."""
    store(
        image_with_pixels("1.1"),
        image_with_pixels("1.1", number=3),
        image_with_pixels("1.3"),
        image_with_pixels("1.3", "P2", number=2),
    )
    files = store(image_with_pixels("1.1"), image_with_pixels("1.1", number=2), image_with_pixels("1.1", series=2))
    run_cli("object delete 1.1/1.1.1/1.1.1.3 --yes")
    Path("note.txt").write_text("for the staff")
    run_cli("object put note.txt --study 1.1 --name note.txt")
    reader = issue_certificate("gateway", "reader")
    run_cli("access revoke gateway/* curator")
    for line, expected_error, credentials in [
        ("1.9", "PV-NOT-FOUND", {}),
        ("1.1 --series 1.3.1", "PV-NOT-FOUND", {}),
        ("1.3", "more than one patient", {}),
        ("1.1 --expires-in 91d", "90d", {}),
        ("1.1 --gateway http://images.example:80", "https", {}),
        ("1.1", "PV-PERMISSION-DENIED", {"cert": reader}),
    ]:
        run_cli(f"exchange share create {line} --recipient somebody", expected_error, **credentials)
    link = Link("1.1 --download --purpose treatment")
    part = Link("1.1 --download --series 1.1.2")
    viewing = Link("1.1")
    run_cli("exchange share list", "PV-PERMISSION-DENIED", cert=reader)
    assert (
        call(
            "Catalog/Propose",
            {"commands": [{"governance": {"revoke_share": {"scope": "main/1.1", "id": link.id}}}]},
            cert=reader,
        )
        == DENIED
    )
    assert (
        link.files() == files
        and list(part.files()) == ["1.1.2/1.1.2.1.dcm"]
        and part.get(viewer_paths("1.1")[0]).status_code == 404
    )
    assert viewing.opens() and viewing.download().status_code == 403
    coded = Link("1.1 --require-code")
    assert not coded.opens()
    coded.secret += coded.created["code"].replace(" ", "")
    assert coded.opens()

    # A share gives no access to older versions, the trash, documents or point-in-time reads.
    now = call("Catalog/Lookup", {"key": object_key("1.1")}).stored.time_millis
    trashed = {"tenant": "main", "instance": {"study": "1.1", "series": "1.1.1", "instance": "1.1.1.3"}}
    note = {"tenant": "main", "document": {"study": "1.1", "name": "note.txt"}}
    for request in [{"key": object_key("1.1"), "version": 1}, {"key": note}]:
        assert call("Archive/Get", request).header and call("Archive/Get", request, token=link.secret) == "NOT_FOUND"
    assert call("Archive/Get", {"key": trashed, "version": 1}, token=link.secret) == "NOT_FOUND"
    past = {"freshness": {"as_of_millis": now}}
    for method, request in [
        ("Archive/Get", {"key": trashed} | past),
        ("Catalog/List", {"tenant": "main", "study": "1.1"} | past),
    ]:
        assert not isinstance(call(method, request), str) and call(method, request, token=link.secret) == DENIED
    assert len(call("Archive/List", {"tenant": "main", "study": "1.1"}, token=link.secret).stored) == 3

    # A share excludes instances that are stored later, but includes corrections.
    store(image_with_pixels("1.1", number=4), image_with_pixels("1.1", series=3))
    assert link.files() == files and len(link.get(viewer_paths("1.1")[0]).json()) == 2
    run_cli("retention trash restore 1.1 --yes")
    assert link.files() == files
    for content in ["burnt-in text", "clean"]:
        store(
            image_with_pixels("1.5", ImageComments=content),
            image_with_pixels("1.5", series=2, SOPClassUID=BasicTextSRStorage),
        )
    replaced = Link("1.5")
    run_cli("object delete 1.5/1.5.1/1.5.1.1 --version 2 --yes")
    assert replaced.created["reports"] == ["1.5.2"] and replaced.get(viewer_paths("1.5")[0]).status_code == 404
    run_cli("study correct 1.1 PatientName=Right^Name --reason spelling")
    wait_until("the correction", lambda: "Right^Name" in link.get("/share/study").text)
    for name, content in link.files().items():
        new = dcmread(io.BytesIO(content))
        old = dcmread(io.BytesIO(files[name]))
        assert (new.PatientName, new.PixelData, new.SOPInstanceUID) == ("Right^Name", old.PixelData, old.SOPInstanceUID)

    def is_suspended():
        request = [
            call(
                "Catalog/Lookup",
                {"key": object_key("1.1"), "freshness": {"linearizable": True}},
                token=link.secret,
                node=entry,
            )
            for entry in range(3)
        ]
        return (link.opens(), link.download().status_code, request, link.state()) == (
            False,
            403,
            [DENIED] * 3,
            "suspended",
        )

    for change, undo in [
        (
            lambda: run_cli("study correct 1.1 PatientID=P2 --force --reason mistaken"),
            "study correct 1.1 --revert-to 1 --reason right",
        ),
        (lambda: store(image_with_pixels("1.1", "P2", number=5)), "object delete 1.1/1.1.1/1.1.1.5 --yes"),
    ]:
        change()
        wait_until("a second patient suspends the share", is_suspended)
        run_cli(undo)
        wait_until("the share is available again", link.opens)
    assert {
        entry["reason"] for entry in run_cli("study history 1.1") if entry.get("on_behalf_of") == "share/" + link.id
    } == {"treatment"}

    # Revocation aborts a download in progress, and the partial file must not appear complete.
    store(image_with_pixels("1.4", side=3_600))
    large = Link("1.4 --download")
    slow = httpx.HTTPTransport(socket_options=[(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)])
    with httpx.Client(transport=slow, timeout=60).stream(
        "POST", WEB + "/share/download", data={"secret": large.secret}
    ) as response:
        pieces = response.iter_raw()
        received = [next(pieces)]
        run_cli("exchange share revoke --study 1.4")
        try:
            received.extend(pieces)
            raise AssertionError("the revoked download ended without an error")
        except (httpx.RemoteProtocolError, httpx.ReadError):
            assert not zipfile.is_zipfile(io.BytesIO(b"".join(received)))

    provider = Provider().trust()
    run_cli("access grant user/alice curator")
    own = Link("1.1", token=provider.token("alice"))
    assert own.get("/share/study").json()["by"] == "user/alice"
    run_cli("access block user/alice")
    assert not own.opens() and link.opens()
    run_cli("access unblock user/alice")
    assert not own.opens() and own.state() == "revoked"

    run_cli(f"exchange share revoke {link.id} 0123456789abcdef", "PV-NOT-FOUND")
    assert link.opens()
    run_cli("patient erase --study 1.1 --yes")
    assert (
        not link.opens() and run_cli("exchange share list 1.1 --all") == [] and "Quist" not in str(run_cli("study history 1.1"))
    )


def forge_instance(study, number, is_decryptable):
    """Commits a copy of the study's first record under a new UID and write ID, without storing any shards."""
    commit = call("Catalog/Lookup", {"key": object_key(study)}).stored.commit
    secrets = read_toml("pki/keyring.toml")["secrets"]
    generation = bytes.fromhex(secrets["generations"][0]["secret"])
    encryption = commit.encryption
    data_key = content_key({1: generation}, f"main/{study}/{study}.1/{study}.1.1", commit.write_id, encryption.key)
    commit.key.instance.instance = f"{study}.1.{number}"
    commit.write_id = commit.write_id[:6] + os.urandom(10)
    commit.coordinator = "demo"
    key = f"main/{study}/{study}.1/{study}.1.{number}".encode()
    tenant_key = key_of_tenant(generation, "main")
    context = commit.write_id + key
    salt = digest(tenant_key, b"text", context, data_key)[:16]
    wrapped_key = AESGCM(derive(tenant_key, b"text", salt)).encrypt(bytes(12), data_key, context)
    encryption.key = encryption.key[:4] + salt + wrapped_key
    # The nodes verify only the data key. Details that do not match the content ID fail to decrypt later.
    if is_decryptable:
        naming_key = key_of_tenant(bytes.fromhex(secrets["names"]), "main")
        content_hash = content_digest(naming_key, key.decode(), commit.content_id)
        numbers = (commit.size_bytes, 0, encryption.extent.length)
        encryption.details = details_tag(data_key, key.decode(), content_hash, numbers, b"")
    response = call("Catalog/Propose", {"commands": [{"commit": commit}]}, cert="gateway-demo")
    assert not isinstance(response, str) and response.outcomes[0].HasField("committed"), response


def read_aborted_response(url, headers):
    """Returns the body of a response that starts successfully and is then aborted."""
    received = []
    with HTTP.stream("GET", url, headers=headers) as response:
        assert response.status_code == 200, response.status_code
        try:
            for chunk in response.iter_raw():
                received.append(chunk)
        except (httpx.RemoteProtocolError, httpx.ReadError):
            return b"".join(received)
    raise AssertionError("the incomplete response ended without an error")


def unreadable_instances():
    """A compromised gateway adds a record without shards and an undecryptable record to a held study."""
    files = store(image_with_pixels("1.1"), image_with_pixels("1.1", number=3), image_with_pixels("1.1", series=2))
    run_cli("retention hold place case-1 1.1")
    url = WEB + "/dicom-web/studies/1.1"
    accept = {"accept": 'multipart/related; type="application/dicom"; transfer-syntax=*'}
    has_all_files = lambda body: all(content + b"\r\n--" in body for content in files.values())

    # The shards are found to be missing only after the response has started, so it is aborted at its end.
    forge_instance("1.1", 2, is_decryptable=True)
    assert has_all_files(read_aborted_response(url, accept))

    # An undecryptable record is known in advance.
    forge_instance("1.1", 4, is_decryptable=False)
    response = HTTP.get(url, headers=accept)
    assert response.status_code == 206 and "incomplete" in response.headers["warning"], response.headers
    assert has_all_files(response.content) and response.content.endswith(b"--\r\n")
    response = HTTP.get(url + "/metadata")
    assert response.status_code == 206 and "incomplete" in response.headers["warning"], response.headers
    assert [entry["00080018"]["Value"][0] for entry in response.json()] == ["1.1.1.1", "1.1.1.3", "1.1.2.1"]
    assert HTTP.get(url + "/series/1.1.2", headers=accept).status_code == 200

    downloaded = Link("1.1 --download").files()
    report = downloaded.pop("INCOMPLETE.txt").decode()
    assert downloaded == files
    assert "1.1.1/1.1.1.2 [PV-SHARDS-MISSING]" in report and "1.1.1/1.1.1.4 [PV-DECRYPTION-FAILED]" in report, report

    run_cli("exchange media export --out medium --study 1.1", "unreadable objects: 2")
    assert len([path for path in Path("medium/data").rglob("IM??????") if path.is_file()]) == len(files)


def unconvertible_instances():
    """A writer adds an instance with corrupt pixel data, and then one that no decoder supports."""

    def store_compressed(number, transfer_syntax):
        dataset = image_with_pixels("1.2", number=number)
        dataset.file_meta.TransferSyntaxUID = transfer_syntax
        dataset.PixelData = encapsulate([b"not an image"])
        store(dataset)

    files = store(image_with_pixels("1.2"), image_with_pixels("1.2", number=3))
    url = WEB + "/dicom-web/studies/1.2"
    accept = {"accept": 'multipart/related; type="application/dicom"; transfer-syntax=' + ExplicitVRLittleEndian}
    has_all_files = lambda body: all(content + b"\r\n--" in body for content in files.values())

    store_compressed(2, JPEGBaseline8Bit)
    assert has_all_files(read_aborted_response(url, accept))

    store_compressed(4, MPEG2MPML)
    response = HTTP.get(url, headers=accept)
    assert response.status_code == 206 and "incomplete" in response.headers["warning"], response.headers
    assert has_all_files(response.content)


def unusable_instances():
    unconvertible_instances()
    unreadable_instances()


with CLEANUP:
    globals()[SCENARIO]()
