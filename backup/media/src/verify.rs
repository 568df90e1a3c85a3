//! Verifies the files of a medium against their digests, receipts and DICOM headers.

use crate::{Entry, Error, Flaw, Medium};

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

/// Verifies the digests and receipts of `entries`, and then their headers. `trusted` holds CA certificates in PEM format.
///
/// # Errors
/// Returns the first error. The other files are still checked, and their errors are passed to `on_event`.
pub fn entries(
    medium: &Medium,
    entries: &[&Entry],
    trusted: &[String],
    on_event: &mut dyn FnMut(Event),
) -> Result<(), Error> {
    let size_bytes = entries.iter().map(|entry| entry.size_bytes).sum();
    on_event(Event::Started { name: &medium.label().name, size_bytes });
    let mut first = None;
    for entry in entries {
        match (medium.check(entry, trusted), &first) {
            (Ok(()), _) => {}
            // If the medium was written under another CA, every receipt fails, so only the first one is reported.
            (Err(Error::Refused { flaw: Flaw::Receipt, .. }), Some(Error::Refused { flaw: Flaw::Receipt, .. })) => {}
            (Err(error), _) => {
                on_event(Event::Failed(entry, &error));
                first.get_or_insert(error);
            }
        }
        on_event(Event::Checked(entry.size_bytes));
    }
    on_event(Event::Finished);
    first.map_or_else(|| entries.iter().try_for_each(|entry| medium.check_header(entry)), Err)
}

/// Verifies every file of the medium, including its manifests.
///
/// # Errors
/// Returns the first error, as [`entries`] does.
pub fn all(medium: &Medium, trusted: &[String], on_event: &mut dyn FnMut(Event)) -> Result<(), Error> {
    medium.check_own()?;
    entries(medium, &Vec::from_iter(medium.entries()), trusted, on_event)
}
