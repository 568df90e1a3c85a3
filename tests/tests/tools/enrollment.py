"""Creates a cluster of two sites and a witness with join tokens. Each host has a directory and a loopback address."""

import json
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from injector.system import TIMEOUT_S, wait_until
from pydicom.dataset import Dataset, FileMetaDataset
from pydicom.uid import ExplicitVRLittleEndian, RawDataStorage, generate_uid
from pynetdicom import AE

BIN_DIR, LIBFAKETIME = sys.argv[1:3]
# The gateway enrolls first, so that its configuration names only the first node.
HOSTS = {"gateway": "gateway@a", "witness": "witness@c", "a2": "node@a", "b1": "node@b", "b2": "node@b"}
NETWORK = f"127.{random.randrange(200, 250)}.{random.randrange(256)}"
ADDRESSES = {name: f"{NETWORK}.{number}" for number, name in enumerate(["a1", *HOSTS, "spare"], 1)}
LIFETIME_S = 120
DOCS = Path(__file__).resolve().parents[3] / "docs"
ADMINISTRATION = Path(".config/pacsvault")
SHARES = "share-1.txt share-4.txt share-5.txt"
PROCESSES = {}
ENVIRONMENT = {}


def run(line, fails=None, program="pacsvault"):
    command = [f"{BIN_DIR}/{program}", *line.split()]
    result = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=TIMEOUT_S)
    if fails != "":
        assert (result.returncode != 0 and fails in result.stderr) if fails else result.returncode == 0, result
    return result.stdout


def host_options(name, role="node"):
    options = f"--root {name} --name {name} --address {ADDRESSES[name]}"
    if role != "node":
        return options
    Path(f"{name}-disk").mkdir(exist_ok=True)
    return f"{options} --disk {name}-disk"


def config_of(name):
    return next(Path(name, "etc/pacsvault").glob("*.toml"), None)


def start(name):
    config = config_of(name)
    # The volumes share the host's file system, of which they would otherwise reserve a tenth.
    config.write_text(re.sub(r"(?m)^(path = .*\n)(?!capacity)", r'\1capacity = "4GiB"\n', config.read_text()))
    with open(f"{name}.log", "a") as log:
        command = [f"{BIN_DIR}/pacsvault-{config.stem}", "--config", config]
        PROCESSES[name] = subprocess.Popen(command, env=ENVIRONMENT, stderr=log)


def kill(*names):
    for name in names:
        PROCESSES[name].kill()
        PROCESSES.pop(name).wait()


def token(arguments, fails=None):
    return json.loads(run(f"cluster host token {arguments} --json", fails).splitlines()[-1])["token"]


def nodes():
    status = json.loads(run("status --json", fails="") or "{}")
    return {node["name"]: node for node in status.get("nodes", []) if node["state"] == "up"}


def volumes(name):
    return {Path(volume["path"]).name: volume["id"] for volume in nodes().get(name, {}).get("volumes", [])}


def store(study="1.1"):
    modality = AE("CT1")
    modality.add_requested_context(RawDataStorage, ExplicitVRLittleEndian)
    association = modality.associate(ADDRESSES["gateway"], 11112)
    if not association.is_established:
        return False
    instance = Dataset()
    instance.update({"SOPClassUID": RawDataStorage, "SOPInstanceUID": generate_uid(), "PatientID": "7"})
    instance.update({"StudyInstanceUID": study, "SeriesInstanceUID": f"{study}.1"})
    instance.file_meta = FileMetaDataset()
    instance.file_meta.TransferSyntaxUID = ExplicitVRLittleEndian
    status = association.send_c_store(instance).get("Status")
    association.release()
    return status == 0


def retrieve():
    secret = (config_of("gateway").with_suffix("") / "web-token").read_text().strip()
    headers = {"Authorization": f"Bearer {secret}", "Accept": 'multipart/related; type="application/dicom"; transfer-syntax=*'}
    request = urllib.request.Request(f"http://{ADDRESSES['gateway']}:8042/dicom-web/studies/1.0", headers=headers)
    return b"DICM" in urllib.request.urlopen(request).read()


def follow_under_load(page, heading):
    """Runs the commands of a section of the documentation, during which no store or retrieval may fail."""
    script = (DOCS / page).read_text().split(f"{heading}\n")[1].split("```sh\n")[1].split("```")[0]
    environment = {**ENVIRONMENT, "PATH": f"{BIN_DIR}:{os.environ['PATH']}"}
    with ThreadPoolExecutor() as pool:
        result = pool.submit(subprocess.run, ["bash", "-ec", script], env=environment)
        while not result.done():
            assert store() and retrieve()
            time.sleep(0.2)
    result.result().check_returncode()


def enroll(holder, directory, creator=""):
    run(f"cluster host join {token(f'{holder} {creator}')} --out {directory}")
    return f"--config {directory}/config.toml"


def hosts_join_with_one_command_each():
    line = f"cluster create --sites 2,2 --witness --site a {host_options('a1')}"
    PROCESSES["create"] = subprocess.Popen([f"{BIN_DIR}/pacsvault", *line.split()], env=ENVIRONMENT)
    wait_until("the first configuration file", lambda: config_of("a1") or PROCESSES["create"].poll())
    start("a1")
    assert PROCESSES.pop("create").wait() == 0
    run(f"cluster config set certificates.lifetime={LIFETIME_S}s healing.down_after=5s")
    tokens = map(json.loads, run(f"cluster host token {' '.join(HOSTS.values())} --json").splitlines())
    for name, issued in zip(HOSTS, tokens):
        run(f"cluster host join {issued['token']} {host_options(name, issued['role'])}")
        start(name)
    run("gateway peer add CT1 --source-addresses 127.0.0.0/8 --allow store")
    run("access grant web/token reader")
    wait_until("the first C-STORE", lambda: store("1.0"))
    run(f"cluster host join {issued['token']} {host_options('spare')}", "already used by b2")


def hosts_receive_only_the_secrets_of_their_role():
    for name, secrets in [("b1", {"keyring.toml", "host-ca.key"}), ("gateway", {"keyring.toml", "web-token"}), ("witness", set())]:
        files = set(os.listdir(config_of(name).with_suffix(""))) - {"host.members"}
        assert files == {"ca.pem", "host.pem", "host.key"} | secrets
    assert "gateway-complete-keyring" not in run("security check --json", fails="")


def administration_directory_has_only_the_key_of_its_administrator():
    files = set(os.listdir(ADMINISTRATION / "pki")) - {"operator-admin.members"}
    assert files == {"ca.pem", "operator-admin.pem", "operator-admin.key"}
    assert "recovery-secrets-on-machine" in run("security check --json", fails="")
    for share in (ADMINISTRATION / "shares").iterdir():
        share.rename(share.name)
    assert "recovery-secrets-on-machine" not in run("security check --json", fails="")
    Path("password").write_text("secret")
    run(f"security key backup --password-file password {SHARES}")
    run(f"security key restore {ADMINISTRATION}/keys.bundle --out restored {SHARES}")
    assert {"ca.key", "host-ca.key", "repository-password"} < set(os.listdir("restored"))


def name_is_bound_to_one_key():
    require_approval("no second approver")
    duplicate = token("operator/alice")
    alice = enroll("operator/alice", "alice")
    run(f"cluster host join {duplicate} --out mallory", "another join token")
    run(f"cluster host join {token('operator/alice', 'PV-APPROVAL-REQUIRED')} --out mallory", "awaits approval")
    run("access grant operator/alice operator access-admin --all-tenants --unattended")
    run("security pki issue restored --role operator alice")
    run("access list --cert restored/operator-alice.pem --key restored/operator-alice.key", "another key")

    # Her own tokens lead to the CA through hers.
    run("access grant backup/nightly backup --all-tenants")
    run("access grant gateway/ris reader")
    run(f"ls {enroll('backup/nightly', 'nightly', alice)}")
    run(f"study get 1.0 --out copy {enroll('application/ris', 'ris', alice)}")
    assert [path.parts[0] for path in Path().glob("*/pki/keyring.toml")] == ["nightly"]


def active_generation():
    return json.loads(run("security key status --json"))["active_generation"]


def new_keys_are_used_when_every_host_has_them():
    kill("b2")
    follow_under_load("runbooks/rotate-keys.md", "## Resolution")
    start("b2")
    awaited = lambda: json.loads(run("security key status --json"))["awaited"]
    wait_until("the keyring of the restarted node", lambda: awaited() == ["backup/nightly"])
    assert active_generation() == 1
    run("ls --config nightly/config.toml")
    wait_until("the activation", lambda: active_generation() == 2 and store() and retrieve())
    wait_until("the retirement", lambda: "Retired" in run("security key retire", fails=""))
    keyrings = [config_of(name).with_suffix("") / "keyring.toml" for name in ["a1", "b2", "gateway"]]
    wait_until("the removal of the old keys", lambda: not any("number = 1" in path.read_text() for path in keyrings))
    assert store() and retrieve()


def hosts_that_miss_a_ca_rotation_catch_up():
    kill("b2", "witness")
    wait_until("the hosts are down", lambda: is_marked_down("b2") and is_marked_down("witness"))
    shutil.copy(ADMINISTRATION / "keys.bundle", "outdated.bundle")
    follow_under_load("operations/certificates.md", "## Rotate the CA")
    run(f"security key rotate --bundle outdated.bundle {SHARES}", "the CA has been replaced")
    # This is the state after a crash between the first two files of an update.
    shutil.copy(ADMINISTRATION / "pki/ca.pem", config_of("b2").with_suffix(""))
    for name in ["b2", "witness"]:
        start(name)
        wait_until("the restarted node", lambda: name in nodes())
    assert len({(config_of(name).with_suffix("") / "host-ca.key").read_text() for name in ["a1", "b1", "b2"]}) == 1
    for line in ["access list --config alice", "ls --config nightly", "ls --config ris"]:
        run(f"{line}/config.toml")
    run("security pki issue restored --role operator intruder")
    run("status --ca restored/ca.pem --cert restored/operator-intruder.pem --key restored/operator-intruder.key", "certificate")
    shutil.rmtree("restored")
    run(f"security key restore {ADMINISTRATION}/keys.bundle --out restored {SHARES}")


def shares_replace_the_stolen_key_of_an_approver():
    lines = run(f"access policy reset --admin operator/admin --enroll operator/alice {SHARES} --json").splitlines()
    run("access list --config alice/config.toml", "another key")
    run(f"cluster host join {json.loads(lines[0])['token']} --out alice-2")
    request, issued = map(json.loads, run("cluster host token auditor/carol --json", "PV-APPROVAL-REQUIRED").splitlines())
    run(f"access approval approve {request['request']} --config alice-2/config.toml")
    run(f"cluster host join {issued['token']} --out carol")


def bad_token_leaves_nothing_behind():
    options = host_options("spare")
    valid = token("node@a")
    run(f"cluster host join {valid[:-3]} {options}", "mistyped")
    run(f"cluster host join {valid} {options.replace('--name spare', '--name a1')}", "is in use")
    [listed] = [row for row in map(json.loads, run("access credentials --json").splitlines()) if row["kind"] == "join-token"]
    run(listed["revoke"].removeprefix("pacsvault "))
    run(f"cluster host join {valid} {options}", "revoked")
    assert not Path("spare").exists() and not os.listdir("spare-disk")


def certificate_alone_cannot_join():
    run(f"cluster host join {token('witness@a')} {host_options('spare', 'witness')}")
    config = config_of("spare")
    config.write_text(config.read_text().replace('site = "a"', 'site = "b"'))
    run(f"--config {config}", "differ from those of its join token", "pacsvault-node")
    pki = Path("restored")
    run(f"security pki issue {pki} --role node spare")
    for extension in ["pem", "key"]:
        shutil.copy(pki / f"node-spare.{extension}", config.with_suffix("") / f"host.{extension}")
    start("spare")
    wait_until("the refusal", lambda: "node spare to be admitted" in Path("spare.log").read_text())
    assert "spare" not in nodes()
    kill("spare")


def only_the_enrolled_key_of_a_node_obtains_a_certificate():
    kill("witness")
    directory = config_of("witness").with_suffix("")
    shutil.copy(directory / "host.key", "enrolled.key")
    text = subprocess.check_output(["openssl", "x509", "-text", "-in", directory / "host.pem"], text=True)
    request = f"openssl req -x509 -subj /CN=witness -addext subjectAltName={re.search(r'URI:[^,]+', text)[0]}"
    request += f" -out {directory}/host.pem"
    new_key = f"-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {directory}/host.key"
    subprocess.check_call(f"{request} {new_key}".split())
    start("witness")
    wait_until("the refusal", lambda: "node/witness is not enrolled" in Path("witness.log").read_text())
    shutil.copy("enrolled.key", directory / "host.key")
    subprocess.check_call(f"{request} -key enrolled.key".split())
    wait_until("a chain from the host CA", lambda: (directory / "host.pem").read_text().count("BEGIN") == 2)


def reinstalled_node_keeps_its_name_and_its_disks():
    for name, lost in [("a2", "a2"), ("b2", "b2/etc"), ("witness", "witness")]:
        old = volumes(name)
        kill(name)
        shutil.rmtree(lost)
        role = HOSTS[name].partition("@")[0]
        join = f"--root {name} --address {ADDRESSES[name]} " + (f"--disk {name}-disk" if old else f"--name {name}")
        run(f"cluster host join {token(f'{role}@elsewhere')} {join}", f"needs a token for {HOSTS[name]}")
        wait_until("the node is down", lambda: is_marked_down(name))
        run(f"cluster host join {token(HOSTS[name])} {join}")
        start(name)
        wait_until("the former volumes", lambda: name in nodes() and volumes(name) == old and not is_marked_down(name))


def is_marked_down(name):
    status = json.loads(run("status --json", fails="") or "{}")
    return any(node["name"] == name and node["layout_state"] == "down" for node in status.get("nodes", []))


def require_approval(fails=None):
    Path("policy.toml").write_text(run("access policy show") + '[[tenants]]\nname = "main"\nrequire_approval = true\n')
    run("access policy apply policy.toml --yes", fails)


def token_waits_for_approval():
    require_approval()
    run(f"cluster host join {token('gateway@b', 'PV-APPROVAL-REQUIRED')} --root late --name late", "awaits approval")


def disks_come_and_go_without_a_restart():
    add = f"--config {config_of('b1')} add-volume second"
    os.mkdir("second")
    run(add, program="pacsvault-node")
    wait_until("the added disk", lambda: "second" in volumes("b1"))
    old = volumes("b1")["second"]

    kill("b1")
    os.rename("second", "unmounted")
    os.rename("b1-disk", "first")
    start("b1")
    wait_until("the report of the missing disk", lambda: "PV-VOLUME-MISSING" in run("health --json", fails=""))
    os.rename("unmounted", "second")
    os.rename("first", "b1-disk")
    wait_until("the late disk", lambda: volumes("b1").get("second") == old)

    os.rename("second", "failed")
    os.mkdir("second")
    run(add, "--replace", "pacsvault-node")
    run(f"{add} --replace", program="pacsvault-node")
    wait_until("the replacement", lambda: volumes("b1").get("second") not in (old, None))
    # All instances of one study are placed on the same volumes.
    wait_until("a shard on the replacement", lambda: store(generate_uid(None)) and has_shards("b1", "second"))


def has_shards(name, disk):
    return any(volume["path"].endswith(disk) and volume["shards"] for volume in nodes()[name]["volumes"])


def no_store_fails_during_three_certificate_lifetimes():
    deadline = time.monotonic() + 3 * LIFETIME_S
    while time.monotonic() < deadline:
        assert store()


def cluster_starts_with_expired_certificates_and_without_its_first_node():
    kill(*list(PROCESSES))
    ENVIRONMENT.update(LD_PRELOAD=LIBFAKETIME, FAKETIME="+10m", FAKETIME_DONT_FAKE_MONOTONIC="1")
    for name in ["a2", "b1", "b2"]:
        start(name)
    wait_until("the storage nodes", lambda: len(nodes()) == 3)
    start("spare")
    start("witness")
    start("gateway")
    wait_until("all hosts", lambda: "witness" in nodes() and store())


with tempfile.TemporaryDirectory(dir=Path.cwd()) as directory:
    os.chdir(directory)
    ENVIRONMENT["HOME"] = directory
    try:
        hosts_join_with_one_command_each()
        hosts_receive_only_the_secrets_of_their_role()
        administration_directory_has_only_the_key_of_its_administrator()
        name_is_bound_to_one_key()
        new_keys_are_used_when_every_host_has_them()
        hosts_that_miss_a_ca_rotation_catch_up()
        bad_token_leaves_nothing_behind()
        certificate_alone_cannot_join()
        only_the_enrolled_key_of_a_node_obtains_a_certificate()
        reinstalled_node_keeps_its_name_and_its_disks()
        token_waits_for_approval()
        shares_replace_the_stolen_key_of_an_approver()
        if "--full" in sys.argv:
            no_store_fails_during_three_certificate_lifetimes()
        disks_come_and_go_without_a_restart()
        cluster_starts_with_expired_certificates_and_without_its_first_node()
    except Exception:
        for path in Path().glob("*.log"):
            print(f"--- {path}", *path.read_text().splitlines()[-8:], sep="\n", file=sys.stderr)
        raise
    finally:
        kill(*list(PROCESSES))
