//! What was corrected of a study, in place of what its images say.

use pacsvault_model::{catalog::command::Attribute, documents::MEANT_PATIENTS};

use crate::{
    attributes::{Level, STUDY, indexed},
    patient::ID,
};

/// Whether a correction can say this: all that describes a patient or a study, but for the study's UID.
pub fn is_correctable(tag: u32) -> bool {
    tag != STUDY && indexed(tag).is_some_and(|attribute| attribute.level == Level::Study)
}

/// What of `correction` counts for an image. Nothing, if it is of a patient whom nobody meant: that would merge two patients.
pub fn for_image(image: &[Attribute], correction: &[Attribute]) -> Vec<Attribute> {
    let value = |all: &[Attribute], tag| all.iter().find(|it| it.tag == tag).map(|it| it.value.clone());
    let id = value(image, ID).unwrap_or_default();
    let is_meant = value(correction, MEANT_PATIENTS)
        .is_none_or(|meant| format!("\\{meant}\\").contains(&format!("\\{id}\\")) || value(correction, ID) == Some(id));
    correction.iter().filter(|right| is_meant && is_correctable(right.tag)).cloned().collect()
}

/// `attributes` with those of `correction` in their place. One without a value takes the image's away.
pub fn correct(attributes: &mut Vec<Attribute>, correction: &[Attribute]) {
    for right in for_image(attributes, correction) {
        attributes.retain(|attribute| attribute.tag != right.tag);
        if !right.value.is_empty() {
            attributes.push(right);
        }
    }
    attributes.sort_by_key(|attribute| attribute.tag);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_correction_replaces_and_removes_what_it_may() {
        let of = |all: &[(u32, &str)]| -> Vec<Attribute> {
            all.iter().map(|(tag, value)| Attribute { tag: *tag, value: (*value).to_owned() }).collect()
        };
        let mut attributes = of(&[(0x0008_0060, "CT"), (0x0010_0010, "Doe"), (0x0010_0020, "1"), (STUDY, "1.2")]);
        correct(&mut attributes, &of(&[(0x0010_0020, "2"), (0x0010_0010, ""), (0x0008_0060, "MR"), (STUDY, "1.3")]));
        assert_eq!(attributes, of(&[(0x0008_0060, "CT"), (0x0010_0020, "2"), (STUDY, "1.2")]));

        let correction = of(&[(ID, "2"), (MEANT_PATIENTS, "1\\13")]);
        for (shown, counts) in [("1", true), ("13", true), ("2", true), ("3", false), ("", false)] {
            assert_eq!(for_image(&of(&[(ID, shown)]), &correction).len(), usize::from(counts), "patient {shown}");
        }
    }
}
