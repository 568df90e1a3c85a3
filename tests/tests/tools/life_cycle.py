"""Follows studies from their arrival to a disaster recovery, and checks that the answers to clients do not change."""

import argparse
import hashlib
import io
import json
import re
import urllib.request

import pydicom
from injector.system import TIMEOUT_S
from object_storage import CLOUD, DISK_SITES, TWO_CLOUDS, add_hybrid_profile, move_ct_studies_to_buckets, new_study, patient_of
from object_storage_fixture import TENANT, add_arguments, first_key, running_cluster
from study_clients import AE_TITLE, Server, run_dcmtk, store
from testbed import peer_config, split_multipart

TOPOLOGIES = {
    "three_sites": {"buckets": [], "site_c_roles": ["storage", "voter"]},
    "two_sites_with_witness": {"buckets": [], "site_c_roles": ["voter"]},
    "two_sites_with_bucket": {"buckets": [CLOUD]},
    "cold_tier": {"buckets": TWO_CLOUDS},
}
REPOSITORY = "--repo repository --password-file password"
BACKUP_CERTIFICATE = "--cert pki/backup-nightly.pem --key pki/backup-nightly.key"


def digest_of(file):
    """Ignores the time of modification, which is never earlier than the time at which an instance was stored again."""
    for item in pydicom.dcmread(io.BytesIO(file)).get("OriginalAttributesSequence", []):
        file = file.replace(item.AttributeModificationDateTime.encode(), b"")
    return hashlib.sha256(file).hexdigest()


class LifeCycle:
    def __init__(self, cluster):
        self.cluster = cluster
        self.cli = cluster.cli
        self.server = Server(cluster.addresses["dicom"], cluster.addresses["gateway"])
        self.studies = [new_study(cluster, index) for index in range(4)]
        self.reassigned, self.merged, self.purged, self.erased = self.studies

    def get(self, path, accept="application/dicom+json"):
        request = urllib.request.Request(f"http://{self.server.web}/dicom-web/{path}", headers={"Accept": accept})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT_S) as response:
            return response.read()

    def retrieve(self, uid):
        body = self.get(f"studies/{uid}", 'multipart/related; type="application/dicom"; transfer-syntax=*')
        return list(split_multipart(body, len(body)))

    def patients(self):
        return {row["StudyInstanceUID"]: row["PatientID"] for row in self.cli("find")}

    def answers(self):
        patients = self.patients()
        keys = ["QueryRetrieveLevel=STUDY", "StudyInstanceUID", "PatientID", "PatientName", "NumberOfStudyRelatedInstances"]
        _, log = run_dcmtk("findscu", self.server, "--study", *[part for key in keys for part in ["-k", key]])
        matches = [re.findall(r"\(\w{4},\w{4}\) .*", response) for response in log.split("Find Response:")[1:]]
        assert len(matches) == len(patients), log
        answers = {
            "patients": patients,
            "C-FIND": sorted(matches),
            "holds": self.cli("retention hold list"),
            "survivor": self.cli("patient show SURVIVOR"),
        }
        for level in ["studies", "series", "instances"]:
            answers[f"QIDO-RS {level}"] = sorted(map(json.dumps, json.loads(self.get(level))))
        for uid in patients:
            answers[f"content of {uid}"] = sorted(map(digest_of, self.retrieve(uid)))
        return answers

    def assert_answers(self, expected):
        for name, actual in self.answers().items():
            assert actual == expected[name], f"{name} changed:\n{expected[name]}\n{actual}"

    def resend(self, study):
        """Sends a study as it was first sent, and one of its instances in another transfer syntax."""
        before = self.cli(f"ls {study.uid} --versions")
        dataset = pydicom.dcmread(study.paths[0])
        dataset.file_meta.TransferSyntaxUID = pydicom.uid.ImplicitVRLittleEndian
        converted = self.cluster.directory / "converted.dcm"
        dataset.save_as(converted)
        store(self.server, study.paths, as_new_study=False)
        _, log = run_dcmtk("storescu", self.server, "--propose-implicit", converted)
        assert "Received Store Response (Success)" in log, log
        assert self.cli(f"ls {study.uid} --versions") == before

    def store_and_pack(self):
        if self.cluster.buckets == [CLOUD]:
            add_hybrid_profile(self.cluster)
        self.cluster.start_gateway()
        for study in self.studies:
            store(self.server, study.paths, as_new_study=False)
        self.resend(self.merged)
        self.cli(f"storage pack run --timeout {TIMEOUT_S}s")
        if self.cluster.buckets == [CLOUD]:
            self.cluster.wait_until_stored_in(self.merged, [*DISK_SITES, CLOUD])
        elif self.cluster.buckets:
            move_ct_studies_to_buckets(self.cluster, self.studies)
        self.resend(self.merged)
        self.merged.verify(self.retrieve(self.merged.uid))

    def correct(self, study, patient):
        self.cli(f"study correct {study.uid} PatientID={patient} --reason 'wrong patient'")

    def change_identities(self):
        self.correct(self.reassigned, "WRONG")
        self.correct(self.purged, "FIRST")
        self.correct(self.purged, "SECOND")
        self.cli(f"patient merge {patient_of(self.merged)} SURVIVOR PatientName=Merged^Mia --force --yes")
        self.cli(f"study reject {self.merged.uid} --instance {min(self.merged.data_sets)} --reason-code patient-safety --yes")
        self.cli("retention hold place case-17 --patient SURVIVOR")

    def back_up(self):
        (self.cluster.directory / "password").write_text("a password")
        self.cli("security pki issue pki --role backup nightly")
        self.cli(f"backup init {REPOSITORY}")
        self.cli(f"backup run {REPOSITORY} {BACKUP_CERTIFICATE}")
        self.cli("exchange media export --all --as-received --out received --name received")
        self.cli(f"exchange media export --study {self.reassigned.uid} --out edited --name edited")
        before = self.cli("ls")
        detail = self.cli(f"backup test {REPOSITORY}")[-1]["detail"]
        assert f"samples of {2 if self.cluster.buckets else 1} profile" in detail, detail
        assert self.cli("ls") == before

    def recoveries(self, study):
        return [f"{command} --study {study.uid} --yes" for command in [f"backup recover {REPOSITORY}", "exchange media import received --replace"]]

    def assert_not_recoverable(self, study, reason):
        for command in self.recoveries(study):
            self.cluster.assert_fails(command, reason)
        assert study.uid not in self.patients()

    def remove(self, command):
        """While any patient is under a hold, a changed study is protected until its patient has been indexed."""

        def is_done():
            result = self.cluster.run(f"{command} --yes")
            output = result.stdout + result.stderr
            assert result.returncode == 0 or "has not been indexed yet" in output, output
            return result.returncode == 0

        self.cluster.wait_until(f"`{command}` is allowed", is_done)

    def recover_single_studies(self):
        self.cli(f"patient erase --patient {patient_of(self.erased)} --yes")
        self.assert_not_recoverable(self.erased, "was erased")

        self.correct(self.reassigned, "RIGHT")
        expected = self.answers()
        for command in self.recoveries(self.reassigned):
            self.remove(f"object delete {first_key(self.reassigned)}")
            self.cluster.assert_fails("exchange media import edited --yes", "lacks the correction")
            self.cli(command)
            self.assert_answers(expected)

        self.remove(f"study delete {self.purged.uid}")
        self.remove(f"retention trash empty {self.purged.uid}")
        self.cli(self.recoveries(self.purged)[0])
        self.assert_answers(expected)
        self.correct(self.purged, "THIRD")
        for command in ["study delete", "retention trash empty"]:
            self.remove(f"{command} {self.purged.uid}")
            self.assert_not_recoverable(self.purged, "lacks the correction")

    def placement(self):
        [record] = self.cli(f"object stat {first_key(self.merged)}")
        return record["profile"], self.cluster.stripe_sites(self.merged)

    def recover_from_disaster(self):
        expected = self.answers()
        assert expected["patients"] == {self.reassigned.uid: "RIGHT", self.merged.uid: "SURVIVOR"}, expected["patients"]
        # In the first repository, this backup would be reported because the archive has shrunk.
        repository = "--repo second-repository --password-file password"
        self.cli(f"backup init {repository}")
        self.cli(f"backup run {repository} {BACKUP_CERTIFICATE}")
        [snapshot] = self.cli(f"backup list {repository}")
        placement = self.placement()
        self.cluster.kill("gateway")
        self.cluster.destroy()
        self.cluster.create()
        self.cluster.assert_fails(f"backup recover {repository} --study {self.merged.uid} --yes", "wrong patient")
        result = self.cli(f"backup recover {repository} --rehearsal --yes")[-1]
        assert result["identity_changes_unknown_after"] == snapshot["time"], result
        assert self.placement() == placement
        self.cluster.assert_fails(f"backup run {repository} {BACKUP_CERTIFICATE}", "is a rehearsal")
        self.cluster.start_gateway()
        self.assert_answers(expected)
        self.cluster.assert_fails(f"study delete {self.merged.uid} --yes", "PV-LEGAL-HOLD")
        self.assert_not_recoverable(self.erased, "was erased")
        if self.cluster.buckets == TWO_CLOUDS:
            self.cluster.wait_until("the studies are cold", lambda: self.cluster.report("storage tier status").get("cold"))
            self.recover_without_buckets(repository, expected)

    def recover_without_buckets(self, repository, expected):
        self.cluster.kill("gateway")
        self.cluster.destroy()
        self.cluster.buckets = TWO_CLOUDS[:1]
        self.cluster.nodes.remove(TWO_CLOUDS[1])
        self.cluster.create()
        [plan] = [row["plan"] for row in self.cli(f"backup recover {repository} --yes") if "plan" in row]
        assert (plan["missing_profiles"], plan["disabled_cold_tiers"]) == (["cloud-archive"], [TENANT]), plan
        self.cluster.start_gateway()
        self.assert_answers(expected)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("topology", choices=TOPOLOGIES)
    add_arguments(parser)
    options = parser.parse_args()
    settings = peer_config(AE_TITLE, f'tenant = "{TENANT}"')
    with running_cluster(options, node_settings=settings, **TOPOLOGIES[options.topology]) as cluster:
        life_cycle = LifeCycle(cluster)
        life_cycle.store_and_pack()
        life_cycle.change_identities()
        life_cycle.back_up()
        life_cycle.recover_single_studies()
        life_cycle.recover_from_disaster()


if __name__ == "__main__":
    main()
