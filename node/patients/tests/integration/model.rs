//! Applies random arrivals and changes, and checks that no image is attributed to another person unless
//! its own demographics, or a change that names it or its patient, say so.

use std::collections::BTreeSet;

use pacsvault_model::wire::v1::change_patient_request::Change;
use pacsvault_patients::change::Requester;
use proptest::{collection::vec, prelude::*, sample::select};

use crate::archive::{Archive, request};

/// The first two are twins.
const PEOPLE: [&str; 4] = [
    "Archer^Ann|19700101",
    "Archer^Bea|19700101",
    "Cook^Cy|19900303",
    "Dunn^Di|19600404",
];
const LABELS: [&str; 4] = ["1@North", "1@South", "2@North", "T@North"];

type Text = &'static str;

#[derive(Debug, Clone, Copy)]
enum Action {
    Store,
    Correct,
    Update,
    Merge,
    Unmerge,
    Reset,
}

struct Image {
    study: u8,
    /// The person who was imaged.
    truth: Text,
    /// The label and the demographics in the file.
    received: (Text, Text),
    /// The same after the correction that names the image.
    corrected: (Text, Text),
}

proptest! {
    #[test]
    fn image_keeps_its_person_unless_a_change_names_it(steps in vec(step(), 1..30)) {
        check(&steps);
    }
}

type Step = (Action, u8, [Text; 2], [Text; 2], Requester);

fn step() -> impl Strategy<Value = Step> {
    use Action::{Correct, Merge, Reset, Store, Unmerge, Update};
    (
        select(vec![
            Store, Store, Store, Store, Correct, Update, Merge, Unmerge, Reset,
        ]),
        1..6_u8,
        [select(&LABELS[..]), select(&LABELS[..])],
        [select(&PEOPLE[..]), select(&PEOPLE[..])],
        select(vec![Requester::Curator, Requester::Reconciler]),
    )
}

fn check(steps: &[Step]) {
    let mut archive = Archive::new();
    let mut images: Vec<Image> = Vec::new();
    // The patients whom a merge or an update has named.
    let mut named = BTreeSet::new();
    for &(action, study, [label, other_label], [person, truth], requester) in steps {
        archive.requester = requester;
        let change = match action {
            Action::Store => {
                archive.store(
                    study,
                    images.len().try_into().unwrap(),
                    &format!("{label}|{person}"),
                );
                images.push(Image {
                    study,
                    truth,
                    received: (label, person),
                    corrected: (label, person),
                });
                None
            }
            Action::Correct => {
                archive.correct(study, label, &format!("{other_label}|{person}"));
                for image in images.iter_mut().filter(|image| image.study == study) {
                    image.corrected = if image.received.0 == label {
                        (other_label, person)
                    } else {
                        image.received
                    };
                }
                None
            }
            Action::Update => Some(Change::Update(true)),
            Action::Merge => Some(Change::MergeInto(other_label.to_owned())),
            Action::Unmerge => Some(Change::UnmergeFrom(other_label.to_owned())),
            Action::Reset => Some(Change::Reset(true)),
        };
        let is_changed = change.is_some_and(|change| {
            matches!(archive.submit(&request(label, change, person)), Ok(true))
        });
        if is_changed && matches!(action, Action::Update | Action::Merge) {
            let existing = Vec::from_iter(
                images
                    .iter()
                    .map(|image| image.corrected)
                    .filter(|patient| patient.0 == label),
            );
            // A change to an ID without studies names every person who is imaged under it.
            named.extend(
                PEOPLE
                    .into_iter()
                    .filter(|other| existing.is_empty() || *other == person)
                    .map(|other| (label, other)),
            );
            named.extend(existing);
        }
        for (number, image) in images.iter().enumerate() {
            let presented = archive.presented_instance(number);
            let has_name_of =
                |person: Text| presented.split('|').nth(1) == person.split('|').next();
            assert!(
                has_name_of(image.truth)
                    || has_name_of(image.corrected.1)
                    || named.contains(&image.corrected),
                "image {number} is {presented}"
            );
        }
    }
}
