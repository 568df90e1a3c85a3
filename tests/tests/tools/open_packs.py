"""Kills the gateway while its pack is open, and checks that the next command covers every acknowledged instance."""

import argparse
import contextlib
import io
import json
import time

import pydicom
from life_cycle import BACKUP_CERTIFICATE, REPOSITORY, TOPOLOGIES, LifeCycle
from object_storage import CLOUD, add_hybrid_profile, patient_of
from object_storage_fixture import TENANT, add_arguments, running_cluster
from pynetdicom import AE
from study_clients import AE_TITLE, Study
from testbed import peer_config

# The first instances of a study are committed one at a time.
SLICES = 8
VISIBILITY_DELAY_MAX_S = 15


class OpenPacks(LifeCycle):
    def __init__(self, cluster):
        super().__init__(cluster)
        self.templates = self.studies[0].paths
        self.sent = []
        self.uncommitted_count = 0

    def listed_count(self, study):
        """Uses a search, which does not wait for open packs."""
        rows = self.cluster.run("find").stdout.splitlines()
        return sum(int(row["NumberOfStudyRelatedInstances"]) for row in map(json.loads, rows) if row.get("StudyInstanceUID") == study.uid)

    @contextlib.contextmanager
    def abandoned_study(self, *also_killed):
        """Yields a study whose gateway was killed after the last acknowledgement, and then restarts the processes."""
        number = 100 + len(self.sent)
        study = Study(number, SLICES, self.templates, self.cluster.directory / f"abandoned-{number}")
        self.sent.append(study)
        datasets = list(map(pydicom.dcmread, study.paths))
        modality = AE(AE_TITLE)
        modality.add_requested_context(datasets[0].SOPClassUID, datasets[0].file_meta.TransferSyntaxUID)
        association = modality.associate("127.0.0.1", self.cluster.ports["dicom"], ae_title="PACSVAULT")
        for dataset in datasets:
            assert association.send_c_store(dataset).Status == 0
        self.cluster.kill("gateway", *also_killed)
        self.killed_at = time.monotonic()
        association.abort()
        if not also_killed:
            self.uncommitted_count += SLICES - self.listed_count(study)
        yield study
        self.cluster.start(*also_killed)
        self.cluster.wait_until_up()
        self.cluster.start_gateway()

    def assert_complete(self, study):
        self.cluster.wait_until("all instances are listed", lambda: self.listed_count(study) == SLICES)
        study.verify(self.retrieve(study.uid))

    def site_is_lost_too(self):
        with self.abandoned_study("a1") as study:
            self.cluster.wait_until("all instances are listed", lambda: self.listed_count(study) == SLICES)
        self.assert_complete(study)

    def nothing_follows(self):
        with self.abandoned_study() as study:
            self.cluster.wait_until("all instances are listed", lambda: self.listed_count(study) == SLICES)
            assert time.monotonic() - self.killed_at < VISIBILITY_DELAY_MAX_S
        self.assert_complete(study)

    def hold(self):
        with self.abandoned_study() as study:
            self.cli(f"retention hold place case-17 {study.uid}")
            self.cluster.assert_fails(f"study delete {study.uid} --yes", "PV-LEGAL-HOLD")
        self.assert_complete(study)

    def correction(self):
        with self.abandoned_study() as study:
            self.correct(study, "RIGHT")
        patients = [pydicom.dcmread(io.BytesIO(file)).PatientID for file in self.retrieve(study.uid)]
        assert patients == ["RIGHT"] * SLICES, patients

    def erasure(self):
        with self.abandoned_study() as study:
            self.remove(f"patient erase --patient {patient_of(study)}")
        # A backup waits for all open packs.
        self.cli(f"backup run {REPOSITORY} {BACKUP_CERTIFICATE}")
        assert self.listed_count(study) == 0

    def quota(self):
        with self.abandoned_study() as study:
            self.cli(f"storage quota set --tenant {TENANT} --hard 1KiB --yes")
        self.assert_complete(study)
        self.cli(f"storage quota set --tenant {TENANT} --hard 1TiB --yes")

    def backup(self):
        with self.abandoned_study() as study:
            self.cli(f"backup run {REPOSITORY} {BACKUP_CERTIFICATE}")
            for command in ["study delete", "retention trash empty"]:
                self.remove(f"{command} {study.uid}")
            self.cli(f"backup recover {REPOSITORY} --study {study.uid} --yes")
        self.assert_complete(study)

    def key_rotation(self):
        with self.abandoned_study() as study:
            self.cli("security key rotate shares/share-1.txt shares/share-2.txt shares/share-3.txt")
        self.assert_complete(study)

    def drain(self):
        self.cluster.add_node("b2", "b", ["storage", "voter"])
        with self.abandoned_study() as study:
            self.cli("node drain b1 --yes --wait")
        self.assert_complete(study)
        for uid in study.data_sets:
            [record] = self.cli(f"object stat {study.uid}/{study.uid}.1/{uid}")
            assert "b1" not in [shard["node"] for shard in record["stripes"][0]["shards"]], record


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("topology", choices=TOPOLOGIES)
    add_arguments(parser)
    options = parser.parse_args()
    settings = peer_config(AE_TITLE, f'tenant = "{TENANT}"')
    with running_cluster(options, node_settings=settings, **TOPOLOGIES[options.topology]) as cluster:
        if cluster.buckets == [CLOUD]:
            add_hybrid_profile(cluster)
        cluster.start_gateway()
        test = OpenPacks(cluster)
        (cluster.directory / "password").write_text("a password")
        cluster.cli("security pki issue pki --role backup nightly")
        cluster.cli(f"backup init {REPOSITORY}")
        test.nothing_follows()
        test.site_is_lost_too()
        test.correction()
        test.quota()
        test.backup()
        test.erasure()
        test.hold()
        test.drain()
        test.key_rotation()
        assert test.uncommitted_count > 0, "every instance was committed before its gateway was killed"
        cluster.cli("storage pack run")
        test.assert_complete(test.sent[-1])


if __name__ == "__main__":
    main()
