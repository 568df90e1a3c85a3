"""Follows a modality from its first refused association to its removal, as its administrator would."""

import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from injector.system import wait_until
from pydicom.dataset import Dataset, FileMetaDataset
from pydicom.uid import ExplicitVRLittleEndian, ImplicitVRLittleEndian, RawDataStorage, generate_uid
from pynetdicom import AE, evt

CLI = sys.argv[1]
FIRST, SECOND, RECEIVER = map(int, sys.argv[2:])
PRIVATE_CLASS = "1.3.12.2.1107.5.9.1"


def cli(line, exit_code=0):
    result = subprocess.run([CLI, "--config", "admin.toml", *line.split()], capture_output=True, text=True)
    assert exit_code in (None, result.returncode), (line, result)
    return result.stdout if exit_code == 0 else result.stdout + result.stderr


def associate(port, sop_class=RawDataStorage):
    modality = AE("CT1")
    modality.add_requested_context(sop_class, ExplicitVRLittleEndian)
    return modality.associate("127.0.0.1", port)


def store(association, study):
    instance = Dataset()
    instance.update({"SOPClassUID": RawDataStorage, "SOPInstanceUID": generate_uid(), "PatientID": "7"})
    instance.update({"StudyInstanceUID": study, "SeriesInstanceUID": generate_uid()})
    instance.file_meta = FileMetaDataset()
    instance.file_meta.TransferSyntaxUID = ExplicitVRLittleEndian
    return association.send_c_store(instance).get("Status")


def is_reported_as_failing():
    return "PV-PEER-FAILING" in cli("health --json", None)


# The suggested command is all that an unknown modality needs.
cli("access revoke ae/* reader writer")
# pynetdicom reports a very quick rejection as an abort, so the record of the gateway is the evidence.
assert not associate(FIRST).is_established
caller = json.loads(cli("gateway peer list --json"))
cli(caller["failures"][0]["detail"].split("`")[1].replace("'", "").removeprefix("pacsvault"))

for _ in range(3):
    assert not associate(SECOND, PRIVATE_CLASS).is_established
assert f"{PRIVATE_CLASS} (needs accept_private)" in cli("gateway peer show CT1")
wait_until("health names the peer", is_reported_as_failing)

# A file keeps the other peers, and also applies to open associations.
associations = [associate(FIRST), associate(SECOND)]
Path("cluster.toml").write_text(f'tenants.main.issuer = "NORTH"\npeers.VIEWER.address = "127.0.0.1:{RECEIVER}"')
assert "NORTH" in cli("cluster config diff cluster.toml", 1)
cli("cluster config apply cluster.toml")
cli("cluster config set tenants.main.issuer=SOUTH healing.down_after=1ms", 2)
cli("cluster config diff cluster.toml")
assert [store(association, "1.1") for association in associations] == [0, 0]
wait_until("health recovers", lambda: not is_reported_as_failing())

# The receiver supports neither C-ECHO nor the stored transfer syntax.
received = []
receiver = AE("VIEWER")
receiver.add_supported_context(RawDataStorage, ImplicitVRLittleEndian)
handlers = [(evt.EVT_C_STORE, lambda event: received.append(event.dataset.IssuerOfPatientID) or 0)]
server = receiver.start_server(("127.0.0.1", RECEIVER), block=False, evt_handlers=handlers)
assert cli("gateway peer echo VIEWER", 1).count("does not support C-ECHO") == 2
cli("study send 1.1 --to VIEWER")
assert received == ["NORTH", "NORTH"], received
assert "ae/VIEWER" in cli("security audit show --action export --actor operator/admin --json")

# Canceling a job stops its transfer.
assert {store(associations[0], "1.2") for _ in range(40)} == {0}
server.bind(evt.EVT_C_STORE, lambda _: received.append(time.sleep(0.5)) or 0)
latest_job = lambda: json.loads(cli("cluster job list --json").splitlines()[-1])
with ThreadPoolExecutor() as executor:
    sending = executor.submit(cli, "study send 1.2 --to VIEWER", 1)
    wait_until("the job reports progress", lambda: (job := latest_job())["state"] == "running" and job["done"])
    cli(f"cluster job cancel {latest_job()['job']}")
    assert "canceled" in sending.result()
wait_until("the transfer ends", lambda: not server.active_associations)
assert len(received) < 40, len(received)

cli("access revoke operator/* reader curator --all-tenants")
assert "PV-PERMISSION-DENIED" in cli("study send 1.1 --to VIEWER", 1)
server.shutdown()

cli("gateway peer remove CT1")
assert [store(association, "1.2") for association in associations] == [None, None]
assert len(cli("cluster config history --json").splitlines()) == 3
assert len(cli("security audit show --action set-config --json").splitlines()) == 3

# An outdated file changes nothing without a confirmation.
Path("cluster.toml").write_text('tenants.main.issuer = "NORTH"')
assert "would remove peer VIEWER" in cli("cluster config apply cluster.toml", 2)

assert "no node/typo" in cli("cluster maintenance node/typo", 2)
cli("cluster maintenance gateway/demo --for 10m")
wait_until("health shows the window", lambda: "in maintenance: gateway/demo until" in cli("health", None))
assert not cli("cluster maintenance gateway/demo --end")

# The administrator of one tenant's peers can neither see nor change anything else.
assert "a gateway cannot have access-admin" in cli("access grant gateway/demo access-admin --all-tenants", 2)
cli("access grant operator/other access-admin --all-tenants --unattended")
cli("access grant operator/admin peer-admin --tenant clinic --unattended")
assert "Applied" in cli("access revoke operator/* access-admin operator auditor --all-tenants", None)
cli("cluster config set peers.MR1.address=127.0.0.1:104 peers.MR1.tenant=clinic")
assert "VIEWER" not in cli("cluster config get") + cli("gateway peer list")
for change in ["peers.MR1.tenant=main", "peers.VIEWER.tenant=clinic peers.VIEWER.address=127.0.0.1:1", "dicom.default_allow=query"]:
    assert "PV-PERMISSION-DENIED" in cli(f"cluster config set {change}", 1)
