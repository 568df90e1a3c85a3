//! De-identifies DICOM instances with the Basic Application Level Confidentiality Profile (`SPEC:
//! PS3.15 Annex E`).
//!
//! A [`Project`] has a key and options. [`deidentify_file`] applies them to one instance. The output
//! is pseudonymized, not anonymous: pixel values are neither inspected nor changed.
//!
//! # Invariants
//!
//! - The output is built from allow lists. An unknown attribute is removed, and an instance with an
//!   unknown SOP class, transfer syntax or structure is excluded.
//! - Each byte is checked before it is returned, so the output that precedes an error is also
//!   de-identified.
//! - The output depends only on the project, the subject and the content of the file.
//! - Memory use does not depend on the size of the file, and no input causes a panic or recursion.

mod codestream;
mod data_set;
mod error;
mod file;
mod input;
mod key;
mod output;
mod pixel_data;
mod private;
mod project;
mod screening;
mod table;
mod values;

pub use error::{Error, Exclusion};
pub use file::{Deidentified, deidentify_file};
pub use key::{KeyError, ProjectKey};
pub use project::{Project, Subject};
pub use screening::has_several_patients;
pub use table::{Descriptor, EDITION, NotDescriptor, Options};
