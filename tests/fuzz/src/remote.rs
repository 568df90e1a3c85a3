//! The responses of other archives.

use pacsvault_dicom::{Encoding, dataset::DataSet, tags};
pub use pacsvault_remote::fuzzing::{find_response, qido_response, stow_response};

use crate::target::to_seeds;

pub fn find_seeds() -> Vec<Vec<u8>> {
    let mut identifier = DataSet::default();
    identifier.push_text(tags::SPECIFIC_CHARACTER_SET, "ISO_IR 100", "");
    identifier.push_text(tags::PATIENT_NAME, "Müller^Jo", "ISO_IR 100");
    identifier.push_text(tags::STUDY_INSTANCE_UID, "1.2.3", "");
    vec![identifier.write(Encoding::EXPLICIT_LITTLE)]
}

pub fn qido_seeds() -> Vec<Vec<u8>> {
    to_seeds(&[
        r#"[{"0020000D":{"vr":"UI","Value":["1.2.3"]}},{"0020000D":{"Value":[1.2,null]}}]"#,
        r#"[{"0020000d":{"Value":["1.2"]},"00100010":{"Value":[{"Alphabetic":"A\u001b^B"}]}}]"#,
    ])
}

pub fn stow_seeds() -> Vec<Vec<u8>> {
    to_seeds(&[
        r#"{"00081199":{"vr":"SQ","Value":[{"00081196":{"vr":"US","Value":[45056]}}]}}"#,
        r#"{"00081198":{"vr":"SQ","Value":[{"00081197":{"vr":"US","Value":[272]}}]}}"#,
    ])
}
