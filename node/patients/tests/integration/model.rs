//! Applies the random arrivals, messages and repairs of a hospital, and knows who is really in each image.
//!
//! An image may go out with other demographics than its person's only if it arrived with them, if a
//! curator has confirmed them, if it cannot be distinguished from an image of someone who has them, or if
//! the hospital information system has changed just the name or just the birth date.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::wire::v1::{ConflictKind, RejectionReason, change_patient_request::Change};
use proptest::{collection::vec, prelude::*, sample::select};

use crate::archive::{Archive, request};

type Text = &'static str;

/// Twins, a mother and a daughter with one name, and someone else.
const PEOPLE: [Text; 5] = [
    "Archer^Ann|19700101",
    "Archer^Bea|19700101",
    "Cook^Cy|19600303",
    "Cook^Cy|19900303",
    "Dunn^Di|19500404",
];
const PLACEHOLDER: Text = "Trauma^One|19000101";
const LABELS: [Text; 4] = ["1@North", "1@South", "2@North", "3@North"];

#[derive(Debug, Clone, Copy)]
enum Action {
    Store,
    StoreUnidentified,
    /// Registers a patient, or overwrites the registration.
    Register,
    RegisterUnidentified,
    Merge,
    Unmerge,
    Correct,
    Accept,
    Delete,
    Restore,
    /// Hides an image, as a move to another study does.
    Move,
    CancelMove,
}

/// An action, a choice among the images or the conflicts, two labels and a person.
type Step = (Action, u8, [Text; 2], Text);

/// The only instance of a study.
struct Image {
    person: Text,
    /// The label and the demographics in the file, or in the correction.
    label: Text,
    received: Text,
    is_deleted: bool,
    is_moved: bool,
    is_corrected: bool,
}

#[derive(Default)]
struct Hospital {
    images: Vec<Image>,
    /// The demographics that messages have given each label.
    stated: BTreeMap<Text, BTreeSet<Text>>,
    merges: BTreeSet<(Text, Text)>,
    /// The label and the demographics of each accepted conflict, and the patient that it showed.
    accepted: Vec<(String, String, String)>,
}

proptest! {
    #[test]
    fn image_never_goes_out_as_another_person(steps in vec(step(), 1..30)) {
        let mut archive = Archive::with_feed();
        archive.enable_trash();
        let mut hospital = Hospital::default();
        for step in steps {
            hospital.apply(&mut archive, step);
            hospital.check(&archive);
        }
    }
}

fn step() -> impl Strategy<Value = Step> {
    use Action::*;
    let actions = vec![
        Store,
        Store,
        Store,
        StoreUnidentified,
        Register,
        Register,
        Register,
        RegisterUnidentified,
        Merge,
        Merge,
        Unmerge,
        Correct,
        Accept,
        Delete,
        Restore,
        Move,
        CancelMove,
    ];
    (
        select(actions),
        any::<u8>(),
        [select(&LABELS[..]), select(&LABELS[..])],
        select(&PEOPLE[..]),
    )
}

fn differs_in_one_value(left: &str, right: &str) -> bool {
    left.split('|')
        .zip(right.split('|'))
        .any(|(left, right)| left == right)
}

impl Hospital {
    fn apply(&mut self, archive: &mut Archive, (action, choice, [label, other], person): Step) {
        let count = u8::try_from(self.images.len()).unwrap();
        let mut send = |label, change, values| {
            archive
                .submit(&request(label, change, values))
                .expect("a valid message is never refused");
        };
        match action {
            Action::Register | Action::RegisterUnidentified => {
                let values = if matches!(action, Action::Register) {
                    person
                } else {
                    PLACEHOLDER
                };
                send(label, Change::Update(true), values);
                self.stated.entry(label).or_default().insert(values);
            }
            Action::Merge => {
                send(label, Change::MergeInto(other.to_owned()), person);
                send(other, Change::Update(true), person);
                self.stated.entry(other).or_default().insert(person);
                self.merges.insert((label, other));
            }
            Action::Unmerge => send(label, Change::UnmergeFrom(other.to_owned()), ""),
            Action::Store | Action::StoreUnidentified => {
                let received = if matches!(action, Action::Store) {
                    person
                } else {
                    PLACEHOLDER
                };
                archive.store(count, count, &format!("{label}|{received}"));
                self.images.push(Image {
                    person,
                    label,
                    received,
                    is_deleted: false,
                    is_moved: false,
                    is_corrected: false,
                });
            }
            Action::Accept => {
                let mut conflicts = archive.conflicts();
                conflicts.retain(|conflict| conflict.kind() == ConflictKind::Demographics);
                if let Some(conflict) = conflicts.get(usize::from(choice) % conflicts.len().max(1))
                {
                    if !archive.try_accept(conflict) {
                        assert!(archive.conflict_kinds().contains(&ConflictKind::Merge));
                        return;
                    }
                    let shown = &conflict.statements[0];
                    for patient in &conflict.disputed {
                        let values = format!("{}|{}", patient.name, patient.birth_date);
                        self.accepted.push((
                            patient.patient.clone(),
                            values,
                            format!("{}|{}", shown.name, shown.birth_date),
                        ));
                    }
                }
            }
            _ if count > 0 => self.change_image(archive, action, choice % count, label),
            _ => {}
        }
    }

    fn change_image(&mut self, archive: &mut Archive, action: Action, number: u8, label: Text) {
        let image = &mut self.images[usize::from(number)];
        match (action, image.is_deleted, image.is_moved) {
            (Action::Correct, false, false) if !image.is_corrected => {
                archive.correct(number, image.label, &format!("{label}|{}", image.person));
                (image.label, image.received) = (label, image.person);
                image.is_corrected = true;
            }
            (Action::Delete, false, _) => {
                archive.delete(number, number);
                image.is_deleted = true;
            }
            (Action::Restore, true, _) => {
                archive.restore(number, number);
                image.is_deleted = false;
            }
            (Action::Move, _, false) => {
                archive.reject(number, number, RejectionReason::IncorrectWorklistEntry);
                image.is_moved = true;
            }
            (Action::CancelMove, _, true) => {
                archive.reject(number, number, RejectionReason::Withdrawn);
                image.is_moved = false;
            }
            _ => {}
        }
    }

    /// Returns `label`, and the patients into which messages have merged it.
    fn chain(&self, label: Text) -> BTreeSet<Text> {
        let mut labels = BTreeSet::from([label]);
        for _ in LABELS {
            let targets = self
                .merges
                .iter()
                .filter(|(source, _)| labels.contains(source));
            labels.extend(Vec::from_iter(targets.map(|(_, target)| *target)));
        }
        labels
    }

    fn check(&self, archive: &Archive) {
        let conflicts = archive.conflicts();
        for (number, image) in (0..).zip(&self.images) {
            if image.is_deleted || image.is_moved {
                continue;
            }
            let presented = archive.presented_instance(usize::from(number));
            let (_, values) = presented.split_once('|').unwrap();
            let chain = self.chain(image.label);
            let stated = BTreeSet::from_iter(
                chain
                    .iter()
                    .filter_map(|label| self.stated.get(label))
                    .flatten()
                    .copied(),
            );
            let is_explained = |origin: &str| {
                origin == values
                    || (stated.contains(values) && differs_in_one_value(origin, values))
            };
            let is_confirmed = self.accepted.iter().any(|(label, received, shown)| {
                chain.contains(label.as_str())
                    && is_explained(shown)
                    && (differs_in_one_value(received, image.received)
                        || image.received == PLACEHOLDER)
            });
            // Nothing in such an image tells one unidentified patient from another.
            let is_indistinguishable = image.received == PLACEHOLDER && stated.contains(values);
            assert!(
                values == image.person
                    || is_explained(image.received)
                    || is_confirmed
                    || is_indistinguishable,
                "image {number} of {} is {presented}",
                image.person
            );
            let is_reviewed = conflicts
                .iter()
                .flat_map(|conflict| &conflict.studies)
                .any(|study| study.scope == format!("main/1.{number}"));
            assert!(
                archive.disputed(number).is_empty() || is_reviewed,
                "image {number} is withheld without a review"
            );
        }
    }
}
