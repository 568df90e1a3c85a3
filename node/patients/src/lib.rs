//! Interprets the patient identities in the catalog, on a node that has the keys.
//!
//! The catalog stores pseudonyms and ciphertext. This crate decrypts them for search and for the
//! governance layer. It performs no I/O other than reading a catalog view, and proposes nothing.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`registry`] | Reads the record of a patient, and resolves labels and chains of merges |
//! | `statements` | Decides which demographics the rule of a patient confirms |
//! | `first_instance` | Finds the person whom an ID without a statement stands for |
//! | [`study`] | Computes the outgoing view of a study, and the patients that it contains |
//! | [`arrival`] | Relates an arriving instance to its study, and finds the senders of a stored one |
//! | [`conflicts`] | Finds the evidence that an identity may be wrong |
//! | [`assessment`] | Determines the patients under which a study is indexed |
//! | [`change`] | Plans merges and demographic updates |
//! | [`describe`] | Describes patients and conflicts for the people who review them |

pub mod arrival;
pub mod assessment;
pub mod change;
pub mod conflicts;
pub mod describe;
mod first_instance;
pub mod registry;
mod statements;
pub mod study;

use pacsvault_model::{catalog, wire::InvalidField};

/// The reasons for which an operation on patients can fail. No message contains patient data.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Catalog(#[from] catalog::Error),
    #[error(transparent)]
    Keys(#[from] pacsvault_keys::Error),
    /// The request is invalid, or does not fit the current state of the patient.
    #[error(transparent)]
    Invalid(#[from] InvalidField),
    /// The request could refer to more than one person.
    #[error("{0}")]
    Ambiguous(String),
}
