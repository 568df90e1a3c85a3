//! The extended negotiation of the C-FIND SOP classes (`SPEC: PS3.4 §C.5.1.1`).
//!
//! Each byte of the service class application information requests one option with the value 1.
//! The first four options are relational queries, combined date and time matching, fuzzy matching
//! of person names, and time zone adjustment. The gateway supports these four. It performs the
//! first and the fourth even if they were not negotiated.

use pacsvault_dicom::pdu::ExtendedNegotiation;

const SUPPORTED_OPTION_COUNT: usize = 4;
const COMBINED_DATE_TIME_INDEX: usize = 1;
const FUZZY_NAMES_INDEX: usize = 2;

/// The negotiated options that change how the keys of a C-FIND request are matched.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FindOptions {
    pub combines_date_and_time: bool,
    pub has_fuzzy_names: bool,
}

impl FindOptions {
    /// Returns the options that `accepted` enables for a SOP class.
    pub fn negotiated(accepted: &[ExtendedNegotiation], class: &str) -> Self {
        let item = accepted.iter().find(|item| item.class == class);
        let is_enabled = |index| item.is_some_and(|item| item.information.get(index) == Some(&1));
        Self {
            combines_date_and_time: is_enabled(COMBINED_DATE_TIME_INDEX),
            has_fuzzy_names: is_enabled(FUZZY_NAMES_INDEX),
        }
    }
}

/// Returns the response to a request for options, which accepts those that the gateway supports.
pub fn accept(requested: &ExtendedNegotiation) -> ExtendedNegotiation {
    let options = requested.information.iter().enumerate();
    ExtendedNegotiation {
        class: requested.class.clone(),
        information: options
            .map(|(index, value)| u8::from(index < SUPPORTED_OPTION_COUNT && *value == 1))
            .collect(),
    }
}
