//! Selects the presentation contexts of an association.
//!
//! A storage context is always proposed with one transfer syntax. If it had several, the archive
//! would accept only one, and would have to transcode the instances that it stores in the others.

use std::collections::BTreeSet;

use pacsvault_dicom::transfer_syntax::{
    self, EXPLICIT_BIG, EXPLICIT_LITTLE, IMPLICIT_LITTLE, JPEG_LS_LOSSLESS, SYNTAXES,
};
use pacsvault_dimse::{command::field, connect::CONTEXTS_MAX};

use crate::{
    error::{RemoteError, Status},
    file::Format,
    query::is_uid,
};

pub(super) const ECHO: Operation = Operation {
    name: "C-ECHO",
    field: field::C_ECHO,
    sop_class: "1.2.840.10008.1.1",
};
pub(super) const FIND: Operation = Operation {
    name: "C-FIND",
    field: field::C_FIND,
    sop_class: "1.2.840.10008.5.1.4.1.2.2.1",
};
pub(super) const MOVE: Operation = Operation {
    name: "C-MOVE",
    field: field::C_MOVE,
    sop_class: "1.2.840.10008.5.1.4.1.2.2.2",
};
pub(super) const GET: Operation = Operation {
    name: "C-GET",
    field: field::C_GET,
    sop_class: "1.2.840.10008.5.1.4.1.2.2.3",
};

/// The transfer syntaxes for identifiers.
pub(super) const IDENTIFIER_SYNTAXES: [&str; 2] = [EXPLICIT_LITTLE, IMPLICIT_LITTLE];

/// The transfer syntaxes that C-GET proposes first. The list starts with an uncompressed one,
/// because some archives use the first context of a SOP class for every instance.
const COMMON_SYNTAXES: [&str; 12] = [
    EXPLICIT_LITTLE,
    IMPLICIT_LITTLE,
    "1.2.840.10008.1.2.4.70", // JPEG Lossless, first-order prediction
    "1.2.840.10008.1.2.4.90", // JPEG 2000 Lossless
    JPEG_LS_LOSSLESS,
    "1.2.840.10008.1.2.4.50",  // JPEG Baseline
    "1.2.840.10008.1.2.4.91",  // JPEG 2000
    "1.2.840.10008.1.2.5",     // RLE
    "1.2.840.10008.1.2.4.51",  // JPEG Extended
    "1.2.840.10008.1.2.4.100", // MPEG-2
    "1.2.840.10008.1.2.4.102", // H.264
    EXPLICIT_BIG,
];

/// The SOP classes that C-GET proposes if the archive has not reported those of a study.
const COMMON_CLASSES: [&str; 21] = [
    "1.2.840.10008.5.1.4.1.1.1",      // Computed radiography
    "1.2.840.10008.5.1.4.1.1.1.1",    // Digital X-ray
    "1.2.840.10008.5.1.4.1.1.1.2",    // Mammography
    "1.2.840.10008.5.1.4.1.1.2",      // CT
    "1.2.840.10008.5.1.4.1.1.3.1",    // Multi-frame ultrasound
    "1.2.840.10008.5.1.4.1.1.4",      // MR
    "1.2.840.10008.5.1.4.1.1.4.1",    // Enhanced MR
    "1.2.840.10008.5.1.4.1.1.6.1",    // Ultrasound
    "1.2.840.10008.5.1.4.1.1.7",      // Secondary capture
    "1.2.840.10008.5.1.4.1.1.11.1",   // Grayscale presentation state
    "1.2.840.10008.5.1.4.1.1.12.1",   // X-ray angiography
    "1.2.840.10008.5.1.4.1.1.12.2",   // Radiofluoroscopy
    "1.2.840.10008.5.1.4.1.1.13.1.3", // Breast tomosynthesis
    "1.2.840.10008.5.1.4.1.1.20",     // Nuclear medicine
    "1.2.840.10008.5.1.4.1.1.88.11",  // Basic text SR
    "1.2.840.10008.5.1.4.1.1.88.22",  // Enhanced SR
    "1.2.840.10008.5.1.4.1.1.88.33",  // Comprehensive SR
    "1.2.840.10008.5.1.4.1.1.88.59",  // Key object selection
    "1.2.840.10008.5.1.4.1.1.88.67",  // X-ray radiation dose SR
    "1.2.840.10008.5.1.4.1.1.104.1",  // Encapsulated PDF
    "1.2.840.10008.5.1.4.1.1.128",    // PET
];

/// A request other than C-STORE.
#[derive(Clone, Copy)]
pub(super) struct Operation {
    pub name: &'static str,
    /// The Command Field.
    pub field: u16,
    pub sop_class: &'static str,
}

/// The presentation contexts of an association request.
#[derive(Default)]
pub(super) struct Contexts {
    /// At most [`CONTEXTS_MAX`] distinct entries: a SOP class with its transfer syntaxes.
    pub proposed: Vec<(String, Vec<String>)>,
    /// The SOP classes that this side receives.
    pub scp_classes: BTreeSet<String>,
}

impl Operation {
    pub fn failure(self, code: u16) -> RemoteError {
        RemoteError::Status {
            operation: self.name,
            status: Status::Dimse(code),
        }
    }
}

impl Contexts {
    pub fn for_operations(operations: &[Operation]) -> Self {
        let mut contexts = Self::default();
        for operation in operations {
            let syntaxes = IDENTIFIER_SYNTAXES.map(str::to_owned).to_vec();
            contexts
                .proposed
                .push((operation.sop_class.to_owned(), syntaxes));
        }
        contexts
    }

    /// Proposes as many of `formats` as fit. Verification is included because some receivers reject
    /// an association that has no acceptable context, which would look like an outage.
    pub fn for_store(formats: &[Format]) -> Self {
        let mut contexts = Self::for_operations(&[ECHO]);
        for format in formats {
            contexts.add(&format.sop_class, &format.transfer_syntax);
            if transfer_syntax::has_native_pixel_data(&format.transfer_syntax) {
                contexts.add(&format.sop_class, IMPLICIT_LITTLE);
            }
        }
        contexts
    }

    /// Proposes the expected formats, and divides the remaining contexts among their SOP classes.
    pub fn for_get(formats: &[Format]) -> Self {
        let expected: BTreeSet<&str> = formats
            .iter()
            .map(|format| format.sop_class.as_str())
            .collect();
        let mut classes: Vec<&str> = expected
            .iter()
            .copied()
            .filter(|class| is_uid(class))
            .collect();
        if classes.is_empty() || classes.len() < expected.len() {
            classes.extend(COMMON_CLASSES);
        }
        classes.truncate(CONTEXTS_MAX);
        let mut contexts = Self::for_operations(&[FIND, GET]);
        let operation_count = contexts.proposed.len();
        for class in &classes {
            contexts.add(class, EXPLICIT_LITTLE);
        }
        for format in formats.iter().filter(|format| format.is_valid()) {
            contexts.add(&format.sop_class, &format.transfer_syntax);
        }
        for syntax in COMMON_SYNTAXES
            .into_iter()
            .chain(SYNTAXES.map(|syntax| syntax.uid))
        {
            for class in &classes {
                contexts.add(class, syntax);
            }
        }
        let storage = &contexts.proposed[operation_count..];
        contexts.scp_classes = storage.iter().map(|(class, _)| class.clone()).collect();
        contexts
    }

    pub fn contains(&self, class: &str, syntax: &str) -> bool {
        self.proposed
            .iter()
            .any(|(candidate, syntaxes)| candidate == class && *syntaxes == [syntax])
    }

    /// Returns whether an association with these contexts can replace one with the `needed` ones.
    pub fn covers(&self, needed: &Self) -> bool {
        needed.proposed.iter().all(|context| {
            self.proposed.contains(context)
                && self.scp_classes.contains(&context.0) == needed.scp_classes.contains(&context.0)
        })
    }

    fn add(&mut self, class: &str, syntax: &str) {
        if self.proposed.len() < CONTEXTS_MAX && !self.contains(class, syntax) {
            self.proposed
                .push((class.to_owned(), vec![syntax.to_owned()]));
        }
    }
}

/// A migration must not leave instances in an unknown transfer syntax behind.
pub(super) fn select_syntax(offered: &[String]) -> Option<&String> {
    pacsvault_dicom::validation::select_syntax(offered, is_uid)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format(sop_class: &str, transfer_syntax: &str) -> Format {
        Format {
            sop_class: sop_class.to_owned(),
            transfer_syntax: transfer_syntax.to_owned(),
        }
    }

    #[test]
    fn get_proposes_every_syntax_for_a_known_class() {
        let contexts = Contexts::for_get(&[format("1.2", "")]);
        assert!(
            SYNTAXES
                .iter()
                .all(|syntax| contexts.contains("1.2", syntax.uid))
        );
    }

    #[test]
    fn expected_formats_take_precedence_over_common_ones() {
        let contexts = Contexts::for_get(&[format("", ""), format("1.2", "1.3")]);
        assert_eq!(contexts.proposed.len(), CONTEXTS_MAX);
        assert!(contexts.contains("1.2", "1.3"));
        assert!(
            COMMON_CLASSES
                .iter()
                .all(|class| contexts.contains(class, IMPLICIT_LITTLE))
        );
    }

    #[test]
    fn lossy_syntax_is_selected_only_without_an_alternative() {
        let offered = ["1.2.840.10008.1.2.4.50", IMPLICIT_LITTLE].map(str::to_owned);
        assert_eq!(select_syntax(&offered), Some(&offered[1]));
        assert_eq!(select_syntax(&offered[..1]), Some(&offered[0]));
    }
}
