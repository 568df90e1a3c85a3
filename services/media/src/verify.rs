//! Verifies the files of a medium against their digests, receipts and DICOM headers.

use crate::{Defect, Entry, Error, Medium};

/// The progress of a verification.
#[derive(Debug)]
pub enum Event<'a> {
    /// The verification has started.
    Started {
        /// The name of the medium.
        name: &'a str,
        /// The total size of the files to verify.
        size_bytes: u64,
    },
    /// A file failed the verification.
    Failed(&'a Entry, &'a Error),
    /// A file of this size was read, successfully or not.
    Checked(u64),
    /// All files were read.
    Finished,
}

/// Verifies the digests and receipts of `entries`, and then their headers. `trusted_cas` contains
/// CA certificates in PEM format.
///
/// # Errors
/// Returns the first error. After a digest or receipt error, the remaining files are still read and
/// their errors are passed to `on_event`, but no header is checked. If the first error is an
/// invalid receipt, further invalid receipts are not reported.
pub fn entries(
    medium: &Medium,
    entries: &[&Entry],
    trusted_cas: &[String],
    on_event: &mut dyn FnMut(Event),
) -> Result<(), Error> {
    let size_bytes = entries.iter().map(|entry| entry.size_bytes).sum();
    on_event(Event::Started {
        name: &medium.label().name,
        size_bytes,
    });
    let mut first_error = None;
    for entry in entries {
        match (medium.verify_entry(entry, trusted_cas), &first_error) {
            (Ok(()), _) => {}
            // If the medium was written under another CA, every receipt fails, so only the first
            // one is reported.
            (
                Err(Error::InvalidFile {
                    defect: Defect::InvalidReceipt,
                    ..
                }),
                Some(Error::InvalidFile {
                    defect: Defect::InvalidReceipt,
                    ..
                }),
            ) => {}
            (Err(error), _) => {
                on_event(Event::Failed(entry, &error));
                first_error.get_or_insert(error);
            }
        }
        on_event(Event::Checked(entry.size_bytes));
    }
    on_event(Event::Finished);
    if let Some(error) = first_error {
        return Err(error);
    }
    entries
        .iter()
        .try_for_each(|entry| medium.verify_header(entry))
}

/// Verifies every file of the medium, including its manifests.
///
/// # Errors
/// Returns the first error, as [`entries`] does.
pub fn all(
    medium: &Medium,
    trusted_cas: &[String],
    on_event: &mut dyn FnMut(Event),
) -> Result<(), Error> {
    medium.verify_metadata()?;
    entries(
        medium,
        &Vec::from_iter(medium.entries()),
        trusted_cas,
        on_event,
    )
}
