"""Applies random identity changes to a cluster, and compares every protocol with the model in identity_model.py.

The arguments are the same as for governance.py. The scenario `random_sequences` also reads the environment variables
MODEL_SEED, MODEL_SEQUENCES and MODEL_STEPS_PER_COMPARISON.
"""

import email
import io
import itertools
import json
import os
import random
import re
import shutil
import signal
import zipfile
from collections import Counter
from pathlib import Path

from chromium import Page
from governance import (
    BIN_DIR,
    CLEANUP,
    FIND,
    GATEWAY,
    GET,
    HTTP,
    MOVE,
    NODES,
    PIDS,
    SCENARIO,
    SOP_CLASS,
    SPARE_PORT,
    WEB,
    image,
    put,
    run,
    run_cli,
    start,
    wait_until,
)
from identity_model import Instance, Model, Patient
from pydicom import Dataset, dcmread, uid
from pydicom.fileset import FileSet
from pynetdicom import AE, build_role, evt

for variable in [name for name in os.environ if name.startswith("AWS_")]:
    del os.environ[variable]
os.environ["PACSVAULT_GATEWAY_URL"] = WEB

PATIENT_KEYWORDS = ["PatientID", "IssuerOfPatientID", "PatientName", "PatientBirthDate", "PatientSex"]
REASON_CODES = ["quality", "patient-safety", "incorrect-worklist-entry", "retention-expired"]
STUDY_COUNT = 6
OUT_OF_RESOURCES = 0xA700
PENDING_STATUSES = (0xFF00, 0xFF01)


def create_patients(number):
    """Returns the patients of one sequence. Their IDs differ only in the issuer or in the position of a hyphen."""
    return [
        Patient(f"{number}00", "NORTH", "Archer^Ann", "19700101", "F"),
        Patient(f"{number}00", "SOUTH", "Baker^Bob", "19800202", "M"),
        Patient(f"{number}1-23", "", "Cook^Carla", "19900303", "F"),
        Patient(f"{number}12-3", "", "Dürer^Dieter", "19600404", "M"),
        Patient(f"TEMP{number}", "NORTH", "Trauma^Unknown", "19000101", "O"),
    ]


def patient_of(dataset):
    return Patient(*(str(dataset.get(keyword) or "") for keyword in PATIENT_KEYWORDS))


def demographic_arguments(patient):
    return f"PatientName={patient.name} PatientBirthDate={patient.birth_date} PatientSex={patient.sex}"


def create_dataset(study, instance):
    dataset = image(study.uid, SpecificCharacterSet="ISO_IR 100", PatientAddress=instance.patient.address)
    dataset.update({keyword: value for keyword, value in zip(PATIENT_KEYWORDS, instance.patient) if value})
    dataset.update({"SeriesInstanceUID": instance.series, "SOPInstanceUID": instance.uid, "StudyDate": "20240501"})
    dataset.update({"Rows": 8, "Columns": 8, "SamplesPerPixel": 1, "PhotometricInterpretation": "MONOCHROME2"})
    dataset.update({"BitsAllocated": 8, "BitsStored": 8, "HighBit": 7, "PixelRepresentation": 0})
    dataset.PixelData = instance.uid.encode().ljust(64)
    return dataset


def parse(file):
    return dcmread(io.BytesIO(file))


def check_equal(description, actual, expected):
    """Compares two collections, regardless of their order."""
    actual = Counter(actual)
    expected = Counter(expected)
    assert actual == expected, f"{description}: unexpected {list(actual - expected)}, missing {list(expected - actual)}"


def list_conflicts():
    """Returns the kind and the study of each open conflict. The request also makes a node assess all changed studies."""
    page = HTTP.get(f"{WEB}/api/conflicts").raise_for_status().json()
    assert page["next"] is None
    return [(row["kind"], study) for row in page["rows"] for study in {patient["study"] for patient in row["patients"]}]


class Peer:
    """A DIMSE peer, which is also the destination of its own C-MOVE requests."""

    def __init__(self):
        self.received = []
        self.handlers = [(evt.EVT_C_STORE, self.receive)]
        self.ae = AE("PEER")
        self.ae.dimse_timeout = 120
        self.ae.add_supported_context(SOP_CLASS, uid.ExplicitVRLittleEndian)
        for abstract_syntax in [SOP_CLASS, FIND, GET, MOVE]:
            self.ae.add_requested_context(abstract_syntax, uid.ExplicitVRLittleEndian)
        self.ae.start_server(("127.0.0.1", SPARE_PORT), block=False, evt_handlers=self.handlers)
        CLEANUP.callback(self.ae.shutdown)

    def receive(self, event):
        self.received.append(event.dataset)
        return 0

    def request(self, send):
        host, port = GATEWAY["dicom"]["listen"].split(":")
        roles = [build_role(SOP_CLASS, scu_role=True, scp_role=True)]
        association = self.ae.associate(host, int(port), ext_neg=roles, evt_handlers=self.handlers)
        try:
            return send(association)
        finally:
            association.release()

    def store(self, dataset):
        """Sends an instance. Like a modality, the peer sends it again while the archive is temporarily unavailable."""
        statuses = []

        def has_final_status():
            statuses.append(self.request(lambda association: association.send_c_store(dataset)))
            return statuses[-1].Status != OUT_OF_RESOURCES

        wait_until("the archive to accept writes", has_final_status, 120)
        return statuses[-1].Status

    def query(self, send, keys):
        """Sends a C-FIND, C-GET or C-MOVE request that must succeed. Returns the matches or the received instances."""
        identifier = Dataset()
        identifier.update(keys)
        self.received = []
        *pending, (final, _) = self.request(lambda association: list(send(association, identifier)))
        assert final.Status == 0 and all(status.Status in PENDING_STATUSES for status, _ in pending), final
        return self.received + [match for _, match in pending if match]

    def find(self, **keys):
        return self.query(lambda association, identifier: association.send_c_find(identifier, FIND), keys)

    def get(self, **keys):
        return self.query(lambda association, identifier: association.send_c_get(identifier, GET), keys)

    def move(self, **keys):
        return self.query(lambda association, identifier: association.send_c_move(identifier, "PEER", MOVE), keys)


class Steps:
    """The random changes. Each is applied to both the cluster and the model.

    A step returns a description of its change, or None if the state of the model does not allow it.
    """

    def __init__(self, model, peer, rng):
        self.model = model
        self.peer = peer
        self.rng = rng
        self.numbers = itertools.count(1)
        # The instances and the files that the peer has retrieved.
        self.fetched = []

    def choose(self, options):
        options = list(options)
        return self.rng.choice(options) if options else None

    def cli(self, line, fails=None):
        run_cli(line, fails)
        return line

    def store(self):
        study = self.choose(self.model.studies)
        patient = self.choose(self.model.patients)
        # Some studies receive instances of a second patient.
        if study.instances and self.rng.random() < 0.7:
            patient = study.instances[0].patient
        series = f"{study.uid}.{self.rng.randint(1, 2)}"
        instance = Instance(f"{series}.{next(self.numbers)}", series, patient)
        dataset = create_dataset(study, instance)
        if any(study.owner(other) == patient for other in study.visible()) and self.rng.random() < 0.5:
            # A late report has the issuer of its study.
            dataset.pop("IssuerOfPatientID", None)
        assert self.peer.store(dataset) == 0
        study.instances.append(instance)
        return f"store {instance.uid} for {patient.label}"

    def fetch(self):
        if pair := self.choose(self.model.visible()):
            [dataset] = self.peer.get(QueryRetrieveLevel="IMAGE", SOPInstanceUID=pair[1].uid)
            dataset.file_meta = create_dataset(*pair).file_meta
            self.fetched.append((pair[1], dataset))
            return f"fetch {pair[1].uid}"

    def send_back(self):
        visible = {instance.uid for _, instance in self.model.visible()}
        for instance, dataset in self.fetched:
            # If a merge and a correction have led to the same patient, only one of those views is recognized.
            is_unique = [patient for patient, _ in instance.views].count(patient_of(dataset)) == 1
            if instance.uid in visible and is_unique:
                assert self.peer.store(dataset) == 0
        return "send back what was fetched"

    def send_other_pixels(self):
        if pair := self.choose(pair for pair in self.model.visible() if not pair[0].correction):
            dataset = create_dataset(*pair)
            dataset.PixelData = str(next(self.numbers)).encode().ljust(64)
            assert self.peer.store(dataset) == 0
            pair[1].is_pending = True
            return f"send other pixels for {pair[1].uid}"

    def choose_rejected(self):
        pairs = [(study, instance) for study in self.model.studies for instance in study.instances]
        return self.choose((study, instance) for study, instance in pairs if instance.rejection) or (None, None)

    def store_again(self):
        study, instance = self.choose_rejected()
        if not study:
            return None
        status = self.peer.store(create_dataset(study, instance))
        assert (status == 0) == (instance.rejection in ["quality", "retention-expired"]), (status, instance)
        if instance.rejection == "retention-expired":
            instance.rejection = None
        return f"store {instance.uid} again"

    def merge(self):
        unmerged = [patient for patient in self.model.patients if patient not in self.model.merges]
        # The archive moves only the images of a person whom it knows.
        if not (source := self.choose(filter(self.model.has_visible_instances, unmerged))):
            return None
        target = self.choose(patient for patient in self.model.patients if patient != source)
        # The archive copies the demographics from the target's studies if it has any.
        values = "" if self.model.has_visible_instances(target) else demographic_arguments(target)
        self.model.merge(source, target)
        return self.cli(f"patient merge {source.label} {target.label} {values} --force --yes")

    def unmerge(self):
        if source := self.choose(self.model.merges):
            target = self.model.merges.pop(source)
            return self.cli(f"patient merge {source.label} {target.label} --undo --yes")

    def update(self):
        survivors = [patient for patient in self.model.patients if patient not in self.model.merges]
        if patient := self.choose(filter(self.model.has_visible_instances, survivors)):
            number = next(self.numbers)
            # The second name cannot be written in the character set of the stored files.
            name = self.choose([f"Married{number}^Kim", f"Łukasz{number}^Kim"])
            field, keyword, value = self.choose(
                [("name", "PatientName", name), ("birth_date", "PatientBirthDate", f"{1901 + number}0707")]
            )
            self.model.updates.setdefault(patient, {})[field] = value
            return self.cli(f"patient update {patient.label} {keyword}={value} --yes")

    def undo_update(self):
        if patient := self.choose(self.model.updates):
            del self.model.updates[patient]
            return self.cli(f"patient update {patient.label} --undo --yes")

    def correct(self):
        # A study has one correction, so a later one must apply to the same instances.
        study, instance = self.choose(
            (study, instance)
            for study, instance in self.model.visible()
            if not study.correction or study.correction[0] == instance.patient
        ) or (None, None)
        if not study:
            return None
        # A correction stores the current name of an updated patient, and keeps it if the update is undone.
        excluded = [instance.patient, *(study.correction or []), *self.model.updates]
        was_corrected = bool(study.correction)
        if target := self.choose(patient for patient in self.model.patients if patient not in excluded):
            values = "" if self.model.has_visible_instances(target) else demographic_arguments(target)
            study.correction = (instance.patient, target)
            for other in study.instances:
                other.is_named |= other.patient == instance.patient and (not other.rejection or not was_corrected)
            return self.cli(
                f"study correct {study.uid} --original-patient {instance.patient.label} PatientID={target.id} "
                f"IssuerOfPatientID={target.issuer} {values} --force --reason test"
            )

    def undo_correction(self):
        if study := self.choose(study for study in self.model.studies if study.correction):
            study.correction = None
            for instance in study.instances:
                instance.is_named = False
            return self.cli(f"study correct {study.uid} --revert-to 0 --reason test")

    def reject(self):
        if pair := self.choose(self.model.visible()):
            study, instance = pair
            instance.rejection = self.choose(REASON_CODES)
            return self.cli(
                f"study reject {study.uid} --instance {instance.uid} --reason-code {instance.rejection} --yes"
            )

    def reinstate(self):
        study, instance = self.choose_rejected()
        if study:
            instance.rejection = None
            return self.cli(f"study reinstate {study.uid} --instance {instance.uid} --yes")

    def hold(self):
        patient = self.choose(self.model.patients)
        self.model.held_patients.add(patient)
        return self.cli(f"retention hold place case-{next(self.numbers)} --patient {patient.label}")

    def erase(self):
        model = self.model
        patient = self.choose(filter(model.studies_of, model.patients))
        if not patient:
            return None
        studies = model.studies_of(patient)
        # A study that has instances of another patient can be erased only by its UID.
        mixed_study = self.choose(study for study in studies if len(model.survivors(study, study.instances)) > 1)
        selection = f"--patient {patient.label}"
        if mixed_study:
            studies = [mixed_study]
            selection = f"--study {mixed_study.uid}"
        is_blocked = any(study.is_held for study in studies)
        for study in studies:
            if not study.is_held:
                model.erase(study)
        if not mixed_study and not is_blocked:
            model.forget(patient)
            # The archive no longer knows what it has sent under this patient.
            self.fetched.clear()
        return self.cli(f"patient erase {selection} --yes", "PV-ERASURE-INCOMPLETE" if is_blocked else None)

    def generate(self):
        """Returns a random sequence that contains every type of step. Undoing requires an earlier change."""
        changes = [self.store] * 4 + [self.merge] * 3 + [self.reject] * 2 + [self.update, self.correct]
        changes += [self.fetch] * 3
        others = [self.unmerge, self.undo_update, self.undo_correction, self.reinstate, self.store_again]
        others += [self.hold, self.erase] + [self.unmerge, self.erase, self.store, self.send_back, self.send_other_pixels]
        shuffled = lambda steps: self.rng.sample(steps, len(steps))
        return [self.store] * 8 + shuffled(changes) + shuffled(changes + others) + [self.send_back]


class Protocols:
    """Reads the studies of a model through every protocol, and compares the results with the model."""

    def __init__(self, model, peer, rng):
        self.model = model
        self.peer = peer
        self.rng = rng
        # Each share link with its study, and the instances and the patient that the study had at that time.
        self.links = []

    def compare(self):
        self.compare_dimse_retrieval()
        self.compare_wado()
        self.compare_shares()
        self.compare_command_line()
        self.compare_holds()
        self.wait_for_search_index()

    def study_uids(self):
        return [study.uid for study in self.model.studies]

    def check_instances(self, protocol, datasets, expected=None):
        """Checks complete instances or their metadata. By default, all visible instances are expected."""
        model = self.model
        expected = model.visible() if expected is None else expected
        check_equal(
            protocol,
            [(dataset.SOPInstanceUID, patient_of(dataset), dataset.get("PatientAddress", "")) for dataset in datasets],
            [(item.uid, model.presented(study, item), model.address(study, item)) for study, item in expected],
        )

    def check_files(self, protocol, datasets, expected=None):
        self.check_instances(protocol, datasets, expected)
        assert all(dataset.PixelData.strip() == dataset.SOPInstanceUID.encode() for dataset in datasets), protocol

    def compare_dimse_retrieval(self):
        keys = {"QueryRetrieveLevel": "STUDY", "StudyInstanceUID": self.study_uids()}
        self.check_files("C-GET", self.peer.get(**keys))
        self.check_files("C-MOVE", self.peer.move(**keys))

    def compare_wado(self):
        files = []
        metadata = []
        for study in self.model.studies:
            url = f"{WEB}/dicom-web/studies/{study.uid}"
            response = HTTP.get(url, headers={"Accept": 'multipart/related; type="application/dicom"'})
            metadata_response = HTTP.get(f"{url}/metadata")
            statuses = {response.status_code, metadata_response.status_code}
            assert statuses == {200 if study.visible() else 404}, (study.uid, statuses, response.text)
            if study.visible():
                header = f"Content-Type: {response.headers['content-type']}\r\n\r\n".encode()
                parts = email.message_from_bytes(header + response.content).get_payload()
                files += [parse(part.get_payload(decode=True)) for part in parts]
                metadata += [Dataset.from_json(item, lambda _: b"") for item in metadata_response.json()]
            for instance in study.instances:
                frame = HTTP.get(f"{url}/series/{instance.series}/instances/{instance.uid}/frames/1")
                assert frame.status_code == (404 if instance.rejection else 200), (instance, frame.text)
        self.check_files("WADO-RS", files)
        self.check_instances("WADO-RS metadata", metadata)

    def compare_shares(self):
        model = self.model
        if shareable := [study for study in model.studies if len(model.survivors(study, study.visible())) == 1]:
            study = self.rng.choice(shareable)
            [created] = run_cli(f"exchange share create {study.uid} --recipient Dr.Quist --download")
            secret = created["link"].split("#")[1]
            self.links.append((secret, study, list(study.instances), model.survivors(study, study.visible())))
        for secret, study, instances, survivors in self.links:
            response = HTTP.post(f"{WEB}/share/download", data={"secret": secret})
            is_erased = not any(study is current for current in model.studies)
            is_open = not is_erased and model.survivors(study, study.visible()) == survivors
            expected = [(study, instance) for instance in instances if is_open and not instance.rejection]
            if not expected:
                assert response.status_code in (401, 403, 404), (study.uid, response.status_code)
                continue
            archive = zipfile.ZipFile(io.BytesIO(response.raise_for_status().content))
            datasets = [parse(archive.read(name)) for name in archive.namelist()]
            self.check_files("share", datasets, expected)
            for item in [item for dataset in datasets for item in dataset.get("OriginalAttributesSequence", [])]:
                assert not any(element.value for element in item.ModifiedAttributesSequence[0]), item

    def compare_command_line(self):
        study_uids = [study.uid for study in self.model.studies if study.visible()]
        if not study_uids:
            return
        for study_uid in study_uids:
            run_cli(f"study get {study_uid} --out output/{study_uid}")
        self.check_files("study get", [dcmread(path) for path in Path("output").rglob("*.dcm")])
        selection = " ".join(f"--study {study_uid}" for study_uid in study_uids)
        run_cli(f"exchange media export {selection} --out output/medium")
        records = list(FileSet("output/medium/data/DICOMDIR"))
        self.check_files("exchange media export", [record.load() for record in records])
        for record in records:
            assert (record.PatientID, record.PatientName) == (record.load().PatientID, record.load().PatientName)
        shutil.rmtree("output")

    def compare_holds(self):
        held = {row["scope"].split("/")[-1] for row in run_cli("retention hold list")} & set(self.study_uids())
        check_equal("retention hold list", held, [study.uid for study in self.model.studies if study.is_held])

    def wait_for_search_index(self):
        """The search index is updated asynchronously, so the searches are repeated until they match."""
        errors = []

        def searches_match():
            try:
                self.compare_searches()
            except AssertionError as error:
                errors.append(error)
                return False
            return True

        try:
            wait_until("the search index to match the model", searches_match)
        except AssertionError:
            raise errors[-1] from None

    def compare_searches(self):
        def qido(level, **keys):
            response = HTTP.get(f"{WEB}/dicom-web/{level}", params=keys | {"includefield": "IssuerOfPatientID"})
            matches = response.json() if response.raise_for_status().status_code == 200 else []
            return [Dataset.from_json(match) for match in matches]

        def check_studies(protocol, matches, expected):
            counts = Counter((study.uid, model.presented(study, instance)) for study, instance in expected)
            actual = [((row.StudyInstanceUID, patient_of(row)), row.NumberOfStudyRelatedInstances) for row in matches]
            check_equal(protocol, actual, counts.items())

        model = self.model
        return_keys = dict.fromkeys(PATIENT_KEYWORDS + ["StudyInstanceUID", "NumberOfStudyRelatedInstances"], "")
        for patient in model.patients:
            expected = model.found_by(patient)
            keys = {"PatientID": patient.id, "IssuerOfPatientID": patient.issuer}
            matches = self.peer.find(**return_keys | keys | {"QueryRetrieveLevel": "STUDY"})
            check_studies("C-FIND", matches, expected)
            check_studies("QIDO-RS", qido("studies", **keys), expected)
            check_equal(
                "QIDO-RS for instances",
                [(row.SOPInstanceUID, patient_of(row)) for row in qido("instances", **keys)],
                [(instance.uid, model.presented(study, instance)) for study, instance in expected],
            )


class Failover:
    """Kills the leader, and starts it again."""

    def __init__(self):
        self.pids = {node["name"]: int(pid) for node, pid in zip(NODES, PIDS)}

    def kill_leader(self):
        wait_until("a healthy cluster", self.is_healthy, 120)
        [status] = run_cli("storage repair status")
        self.name = status["leader"]
        os.kill(self.pids[self.name], signal.SIGKILL)
        wait_until("a new leader", lambda: HTTP.get(f"{WEB}/api/conflicts").status_code == 200, 120)

    def restart(self):
        log = CLEANUP.enter_context(open(f"{self.name}/node.log", "a"))
        arguments = [f"{BIN_DIR}/pacsvault-node", "--config", Path(self.name, "etc/pacsvault/node.toml").resolve()]
        self.pids[self.name] = start(arguments, stdout=log, stderr=log).pid
        wait_until("the node to rejoin", self.is_healthy, 120)

    @staticmethod
    def is_healthy():
        output = run("status").stdout
        nodes = json.loads(output)["nodes"] if output else []
        return [(node["state"], node["layout_state"]) for node in nodes] == [("up", "up")] * len(NODES)


def random_sequences():
    rng = random.Random(int(os.environ["MODEL_SEED"]))
    steps_per_comparison = int(os.environ["MODEL_STEPS_PER_COMPARISON"])
    run_cli("access grant web/anonymous auditor")
    peer = Peer()
    failover = Failover()
    for number in range(1, int(os.environ["MODEL_SEQUENCES"]) + 1):
        model = Model(create_patients(number), [f"2.25.{number}.{study}" for study in range(STUDY_COUNT)])
        protocols = Protocols(model, peer, rng)
        steps = Steps(model, peer, rng).generate()
        history = []
        try:
            for position, step in enumerate(steps, 1):
                history.append(step.__name__)
                history[-1] = step() or f"({step.__name__} skipped)"
                model.extend_holds()
                model.record_views()
                conflicts = [conflict for conflict in list_conflicts() if conflict[1] in protocols.study_uids()]
                check_equal("review queue", conflicts, model.conflicts())
                if position == len(steps) // 2:
                    history.append("kill the leader")
                    failover.kill_leader()
                    protocols.compare()
                    failover.restart()
                elif position % steps_per_comparison == 0 or position == len(steps):
                    protocols.compare()
        except Exception as error:
            error.add_note("\n  ".join([f"The steps of sequence {number} were:", *history]))
            raise


def open_conflict_metric():
    """Returns the number of open conflicts of each kind that the nodes export, if it is not zero."""
    counts = Counter()
    for node in NODES:
        text = HTTP.get(f"http://{node['ops_listen']}/metrics").text
        for kind, value in re.findall(r'^pacsvault_identity_conflicts\{.*kind="([\w-]+)".*\} (\d+)', text, re.M):
            counts[kind] += int(value)
    return +counts


def review_queue():
    hostile_name = "<img src>^Eve"
    put("1.1", "100", PatientName="Archer^Ann", PatientBirthDate="19700101", PatientSex="F", IssuerOfPatientID="NORTH")
    put("1.2", "100", PatientName="Baker^Bob", PatientBirthDate="19800202", PatientSex="M", IssuerOfPatientID="NORTH")
    put("1.3", "1-23", PatientName="Cook^Carla")
    put("1.3", "12-3", PatientName=hostile_name, number=2)
    wait_until("the metric", lambda: open_conflict_metric() == {"demographics": 1, "mixed-study": 1})
    has_status = lambda status: lambda: HTTP.get(f"{WEB}/api/conflicts").status_code == status
    with Page() as page:
        page.open(f"{WEB}/#/review")
        page.wait_for_text("HTTP 403", "#main")

        run_cli("access grant web/anonymous auditor")
        wait_until("the grant", has_status(200))
        page.open(f"{WEB}/#/review")
        for text in ["Archer, Ann", "1980-02-02", "NORTH", "<img src>, Eve", "instances of several patients"]:
            page.wait_for_text(text, "#main")

        run_cli("access revoke web/* reader")
        page.open(f"{WEB}/#/review")
        page.wait_for_text("12-3", "#main")
        assert not re.search("Archer|Baker|Cook|1970-01-01|1980-02-02", page.text()), page.text()
        conflicts = [conflict["id"] for conflict in HTTP.get(f"{WEB}/api/conflicts").json()["rows"]]
        for path in ["", *(f"/{conflict}" for conflict in conflicts)]:
            response = HTTP.get(f"{WEB}/api/conflicts{path}").raise_for_status()
            assert not re.search("Archer|Baker|Cook|19700101|19800202", response.text), response.text

        for conflict in conflicts:
            run_cli(f"patient conflict accept {conflict} --yes")
        page.open(f"{WEB}/#/review")
        page.wait_for_text("No conflicts await review.", "#main")
    wait_until("the metric", lambda: not open_conflict_metric())


with CLEANUP:
    globals()[SCENARIO]()
