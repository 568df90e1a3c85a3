"""Follows studies from their arrival to a disaster recovery, and checks that the answers to clients do not change."""

import argparse
import hashlib
import io
import json
import os
import re
import shutil
import urllib.request
from concurrent.futures import ThreadPoolExecutor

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
SECOND_REPOSITORY = "--repo second-repository --password-file password"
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

    def searches(self):
        """Returns the answers that need no content."""
        conflicts = sorted(row["kind"] for row in self.cli("patient conflict list"))
        patients = self.patients()
        keys = ["QueryRetrieveLevel=STUDY", "StudyInstanceUID", "PatientID", "PatientName", "NumberOfStudyRelatedInstances"]
        _, log = run_dcmtk("findscu", self.server, "--study", *[part for key in keys for part in ["-k", key]])
        matches = [re.findall(r"\(\w{4},\w{4}\) .*", response) for response in log.split("Find Response:")[1:]]
        assert len(matches) == len(patients), log
        answers = {
            "patients": patients,
            "conflicts": conflicts,
            "C-FIND": sorted(matches),
            "holds": self.cli("retention hold list"),
            "survivor": self.cli("patient show SURVIVOR"),
        }
        return answers | {f"QIDO-RS {level}": self.search(level) for level in ["studies", "series"]}

    def search(self, level):
        return sorted(map(json.dumps, json.loads(self.get(f"{level}?includefield=all"))))

    def answers(self):
        answers = self.searches() | {"QIDO-RS instances": self.search("instances")}
        for uid in answers["patients"]:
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
        # If the shards do not divide evenly among the sites, any site can receive the remainder.
        return record["profile"], [(len(sites), set(sites)) for sites in self.cluster.stripe_sites(self.merged)]

    def rewrite(self, paths, **attributes):
        for path in paths:
            dataset = pydicom.dcmread(path)
            dataset.update(attributes)
            dataset.save_as(path)

    def store_more_studies(self):
        self.kept, self.misfiled, self.doomed, self.late = [new_study(self.cluster, index, "MR") for index in range(4, 8)]
        self.rewrite(self.misfiled.paths, PatientID=patient_of(self.kept), PatientName="Other^Otto", PatientBirthDate="19111111")
        for study in [self.kept, self.misfiled, self.doomed]:
            store(self.server, study.paths[:-1], as_new_study=False)

    def put_objects(self, content, names):
        directory = self.cluster.directory / "objects"
        directory.mkdir()
        for name in names:
            (directory / str(name)).write_text(content)
        self.cli("object put objects --bucket files")
        shutil.rmtree(directory)

    def get_object(self, name):
        self.cli(f"object get @files/{name} --out object-{name}")
        return (self.cluster.directory / f"object-{name}").read_text()

    def admit_and_merge(self):
        store(self.server, self.late.paths, as_new_study=False)
        self.cli("patient merge RIGHT LATER PatientName=Later^Lee --force --yes")

    def send_again(self):
        """Sends the same bytes, another transfer syntax, other content and a new instance."""
        same, converted, changed, new = self.kept.paths
        _, log = run_dcmtk("storescu", self.server, "--propose-implicit", converted)
        assert "Received Store Response (Success)" in log, log
        self.rewrite([changed], ImageComments="changed")
        store(self.server, [same, converted, changed, new], as_new_study=False)
        self.cli(f"study put {self.misfiled.paths[0]} --config client.toml")

    def erase(self):
        self.remove(f"patient erase --patient {patient_of(self.doomed)}")

    def open_without_content(self):
        """Kills a recovery that has opened the cluster, and is waiting for the repository."""
        config = self.cluster.directory / "second-repository/parts/000001/config"
        hidden = config.rename(config.with_name("hidden"))
        os.mkfifo(config)
        arguments = f"backup recover {SECOND_REPOSITORY} --yes --json".split()
        self.cluster.spawn("recovery", [self.cluster.binaries / "pacsvault", *arguments])
        self.cluster.wait_until("the cluster is open", lambda: '"opened"' in (self.cluster.directory / "recovery.log").read_text())
        self.cluster.kill("recovery")
        hidden.replace(config)
        self.cluster.start_gateway()

    def recover_from_disaster(self):
        """The recovered cluster must answer like the original one does after the same traffic."""
        assert self.patients() == {self.reassigned.uid: "RIGHT", self.merged.uid: "SURVIVOR"}, self.patients()
        self.store_more_studies()
        self.put_objects("old", range(300))
        at_snapshot = self.answers()
        # In the first repository, this backup would be reported because the archive has shrunk.
        self.cli(f"backup init {SECOND_REPOSITORY}")
        self.cli(f"backup run {SECOND_REPOSITORY} {BACKUP_CERTIFICATE}")
        [snapshot] = self.cli(f"backup list {SECOND_REPOSITORY}")
        placement = self.placement()
        self.admit_and_merge()
        at_next_backup = self.answers()
        self.send_again()
        self.erase()
        at_end = self.answers()

        self.cluster.kill("gateway")
        self.cluster.destroy()
        self.cluster.create()
        self.cluster.assert_fails(f"backup recover {SECOND_REPOSITORY} --study {self.merged.uid} --yes", "wrong patient")
        self.open_without_content()
        for name, actual in self.searches().items():
            assert repr(actual).replace("NEARLINE", "ONLINE") == repr(at_snapshot[name]), f"{name}:\n{at_snapshot[name]}\n{actual}"
        assert b"ONLINE" not in self.get("studies")
        self.admit_and_merge()
        [backup] = self.cli(f"backup run {SECOND_REPOSITORY} {BACKUP_CERTIFICATE}")
        assert backup["read_objects"] == len(self.late.paths), backup
        self.send_again()
        self.put_objects("new", [0, 300])
        assert self.get_object(0) == "new"
        with ThreadPoolExecutor() as executor:
            old_object = executor.submit(self.get_object, 1)
            waiting = [executor.submit(self.erase), executor.submit(self.retrieve, self.merged.uid)]
            result = self.cli(f"backup recover {SECOND_REPOSITORY} --yes")[-1]
            assert sorted(map(digest_of, waiting[1].result())) == at_end[f"content of {self.merged.uid}"]
            waiting[0].result()
            assert old_object.result() == "old"
        assert [self.get_object(name) for name in [0, 299, 300]] == ["new", "old", "new"]
        assert result["identity_changes_unknown_after"] == snapshot["time"], result
        assert self.placement() == placement
        self.assert_answers(at_end)
        self.cluster.assert_fails(f"study delete {self.merged.uid} --yes", "PV-LEGAL-HOLD")
        self.assert_not_recoverable(self.erased, "was erased")
        self.rehearse(at_next_backup)

    def rehearse(self, expected):
        """Recovers the backup that was made during the recovery. A cold tier loses one of its buckets."""
        has_cold_tier = self.cluster.buckets == TWO_CLOUDS
        if has_cold_tier:
            self.cluster.wait_until("a study is cold", lambda: self.cluster.report("storage tier status").get("cold"))
        self.cluster.kill("gateway")
        self.cluster.destroy()
        if has_cold_tier:
            self.cluster.buckets = TWO_CLOUDS[:1]
            self.cluster.nodes.remove(TWO_CLOUDS[1])
        self.cluster.create()
        plan = self.cli(f"backup recover {SECOND_REPOSITORY} --rehearsal --yes")[0]["plan"]
        assert plan["disabled_cold_tiers"] == [TENANT] * has_cold_tier, plan
        self.cluster.assert_fails(f"backup run {SECOND_REPOSITORY} {BACKUP_CERTIFICATE}", "is a rehearsal")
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
