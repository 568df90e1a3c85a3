"""A reference model of patient identity, which predicts what other systems receive from the archive.

Each patient is always imaged with the same demographics. The model can therefore compute the presented patient from the
current merges and updates alone. An implementation in which an undone change leaves a trace differs from the model.
"""

from dataclasses import dataclass, field
from typing import NamedTuple


class Patient(NamedTuple):
    id: str
    issuer: str
    name: str
    birth_date: str
    sex: str

    @property
    def label(self):
        return f"{self.id}@{self.issuer}"

    @property
    def address(self):
        """An attribute that a merge keeps, and that a correction must remove."""
        return f"Home of {self.name}"


@dataclass
class Instance:
    uid: str
    series: str
    # The patient in the stored file.
    patient: Patient
    # The reason code of the active rejection.
    rejection: str | None = None
    # Whether the correction of the study names the instance.
    is_named: bool = False
    # Whether other content awaits review.
    is_pending: bool = False
    # Each patient and address with which the instance has been presented.
    views: set = field(default_factory=set)


@dataclass
class Study:
    uid: str
    instances: list[Instance] = field(default_factory=list)
    # The stored patient to whose instances the correction applies, and the patient that it assigns.
    correction: tuple[Patient, Patient] | None = None
    is_held: bool = False
    was_erased: bool = False

    def visible(self):
        return [instance for instance in self.instances if not instance.rejection]

    def owner(self, instance):
        """Returns the patient of an instance after the correction, and before merges and updates."""
        if instance.is_named:
            return self.correction[1]
        return instance.patient


class Model:
    def __init__(self, patients, study_uids):
        self.patients = patients
        self.studies = [Study(uid) for uid in study_uids]
        self.merges = {}
        self.updates = {}
        self.held_patients = set()

    def chain(self, patient):
        """Returns a patient, the patient into which it is merged, and so on."""
        return [patient] + (self.chain(self.merges[patient]) if patient in self.merges else [])

    def survivor(self, patient):
        return self.chain(patient)[-1]

    def presented(self, study, instance):
        survivor = self.survivor(study.owner(instance))
        return survivor._replace(**self.updates.get(survivor, {}))

    def address(self, study, instance):
        return instance.patient.address if study.owner(instance) == instance.patient else ""

    def survivors(self, study, instances):
        return {self.survivor(study.owner(instance)) for instance in instances}

    def studies_of(self, patient):
        """Returns the studies in which any instance, even a rejected one, has the same survivor as `patient`."""
        return [study for study in self.studies if self.survivor(patient) in self.survivors(study, study.instances)]

    def visible(self):
        return [(study, instance) for study in self.studies for instance in study.visible()]

    def found_by(self, patient):
        """Returns what a search by ID and issuer finds. A former ID stands for its survivor."""
        return [(study, item) for study, item in self.visible() if self.survivor(study.owner(item)) == self.survivor(patient)]

    def has_visible_instances(self, patient):
        return any(study.owner(instance) == patient for study, instance in self.visible())

    def conflicts(self):
        """Returns the kind and the study of each open conflict."""
        conflicts = set()
        for study in self.studies:
            if len(self.survivors(study, study.visible())) > 1:
                conflicts.add(("mixed-study", study.uid))
            if any(instance.is_pending for instance in study.instances):
                conflicts.add(("pending-version", study.uid))
            if study.was_erased and study.visible():
                conflicts.add(("erased-study", study.uid))
        return conflicts

    def merge(self, source, target):
        if source in self.chain(target):
            del self.merges[target]
        self.merges[source] = target

    def record_views(self):
        for study in self.studies:
            for item in study.instances:
                item.views |= {(item.patient, item.patient.address), (self.presented(study, item), self.address(study, item))}

    def extend_holds(self):
        """A study stays on hold if it has belonged to a held patient at any time."""
        for patient in self.held_patients:
            for study in self.studies_of(patient):
                study.is_held = True

    def erase(self, study):
        self.studies[self.studies.index(study)] = Study(study.uid, was_erased=True)

    def forget(self, patient):
        """Removes the merges and updates of all patients that have the same survivor as `patient`."""
        for member in [other for other in self.patients if self.survivor(other) == self.survivor(patient)]:
            self.merges.pop(member, None)
            self.updates.pop(member, None)
