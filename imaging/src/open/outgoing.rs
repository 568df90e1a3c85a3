//! Turns a stored DICOM file into the file that other systems receive.
//!
//! [`StudyView::edit`] determines the changes,
//! and [`edit_file`] applies them while the file is streamed.

use std::{
    io,
    ops::Deref,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_dicom::edit::{Edit, FileEditor};
use pacsvault_model::{
    ids::{LogIndex, ObjectScope},
    limits::VIEW_LEASE_MILLIS,
    study_view::StudyView,
};
use pacsvault_net::budget::Reservation;
pub use pacsvault_ports::file_stream::{FileStream, MemoryLimit};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use crate::storage::read::ContentStream;

/// How much of the edited file is produced before [`edit_file`] returns. This covers the attributes
/// of almost every instance.
const READ_AHEAD_BYTES: usize = 256 << 10;

/// The stored bytes of an instance, which may have been rejected or may name the wrong patient.
pub struct StoredFile(pub(super) ContentStream);

impl StoredFile {
    /// Returns the bytes without the outgoing view.
    pub fn into_original(self) -> ContentStream {
        self.0
    }
}

/// The outgoing view of one study. It can be obtained only from the cluster.
#[derive(Debug, Clone)]
pub struct OutgoingView {
    pub(super) study: ObjectScope,
    pub(super) view: Arc<StudyView>,
    pub requested_at: Instant,
    /// The view covers the versions up to this index. It is 0 if the study has versions in the trash.
    pub covered_index: LogIndex,
    /// No entry between this one and `covered_index` has changed an instance of the study.
    pub changed_index: LogIndex,
}

impl OutgoingView {
    /// Returns whether the view still reflects every acknowledged rejection and removal.
    pub fn is_current(&self) -> bool {
        self.requested_at.elapsed() < Duration::from_millis(VIEW_LEASE_MILLIS)
    }

    /// Returns the file that other systems receive.
    ///
    /// # Errors
    /// Fails if the instance has been rejected or belongs to another study, and like [`edit_file`].
    pub async fn apply(&self, stored: StoredFile) -> io::Result<FileStream> {
        let version = stored.0.committed_version();
        if ObjectScope::containing(&version.commit.key) != self.study || self.hides(version) {
            let error = RequestError::new(
                Class::NotFound,
                ErrorCode::NotFound,
                "the instance has been rejected",
            );
            return Err(io::Error::other(error));
        }
        let edit = self.edit(version);
        edit_file(
            stored.0.map_err(io::Error::other).boxed(),
            edit,
            Reservation::empty(),
        )
        .await
    }

    /// Returns the size of the file that [`Self::apply`] produces. An image is read only up to its pixel
    /// data.
    ///
    /// # Errors
    /// See [`edit_file`].
    pub async fn size_bytes(&self, stored: StoredFile) -> io::Result<u64> {
        let version = stored.0.committed_version();
        let stored_bytes = version.commit.size_bytes;
        let Some(edit) = self.edit(version) else {
            return Ok(stored_bytes);
        };
        let file = stored.0.map_err(io::Error::other).boxed();
        let mut edited = EditedFile::new(file, edit, Unlimited);
        let mut size_bytes = 0;
        while !edited.is_done() {
            size_bytes += edited.next().await?.map_or(0, |chunk| chunk.len() as u64);
        }
        let consumed_bytes = edited.received_bytes - edited.input.len() as u64;
        Ok(size_bytes + stored_bytes.saturating_sub(consumed_bytes))
    }

    /// Omits the replaced values, which can describe another patient, from the files.
    pub fn withhold_original_values(&mut self) {
        Arc::make_mut(&mut self.view).withholds_original_values = true;
    }
}

impl Deref for OutgoingView {
    type Target = StudyView;

    fn deref(&self) -> &StudyView {
        &self.view
    }
}

/// A [`MemoryLimit`] that allows everything.
pub struct Unlimited;

impl MemoryLimit for Unlimited {
    async fn reserve(&mut self, _total_bytes: u64) -> io::Result<()> {
        Ok(())
    }
}

/// Returns `file` with `edit` applied, or unchanged if there is no edit.
///
/// The start of the file is edited before this function returns, so that most failures occur before
/// the caller has sent anything.
///
/// # Errors
/// Returns the error of `file` or of `memory`, or an [`EditError`](pacsvault_dicom::edit::EditError)
/// as the inner error. The returned stream can fail in the same ways.
pub async fn edit_file(
    file: FileStream,
    edit: Option<Edit>,
    memory: impl MemoryLimit,
) -> io::Result<FileStream> {
    let Some(edit) = edit else {
        return Ok(file);
    };
    let mut edited = EditedFile::new(file, edit, memory);
    let mut start = Vec::new();
    while start.len() < READ_AHEAD_BYTES && !edited.is_done() {
        start.extend_from_slice(&edited.next().await?.unwrap_or_default());
    }
    let rest = stream::try_unfold(edited, |mut edited| async move {
        Ok(edited.next().await?.map(|chunk| (chunk, edited)))
    });
    let chunks = stream::iter([Ok(start.into())]).chain(rest);
    let nonempty = chunks.try_filter(|chunk: &Bytes| std::future::ready(!chunk.is_empty()));
    Ok(nonempty.boxed())
}

/// Converts an error of [`edit_file`]. The error of a failed read is returned
/// unchanged. A file that cannot be edited has the code `PV-UNSUPPORTED`.
pub fn to_request_error(error: io::Error) -> RequestError {
    error.downcast().unwrap_or_else(|error| {
        RequestError::new(Class::Reject, ErrorCode::Unsupported, error.to_string())
    })
}

struct EditedFile<M> {
    file: FileStream,
    /// The part of the last chunk that has not been edited yet.
    input: Bytes,
    received_bytes: u64,
    /// `None` after the end of the file.
    editor: Option<FileEditor>,
    memory: M,
}

impl<M: MemoryLimit> EditedFile<M> {
    fn new(file: FileStream, edit: Edit, memory: M) -> Self {
        Self {
            file,
            input: Bytes::new(),
            received_bytes: 0,
            editor: Some(FileEditor::new(edit)),
            memory,
        }
    }

    /// Returns whether all changes have been made.
    fn is_done(&self) -> bool {
        self.editor.as_ref().is_none_or(FileEditor::is_done)
    }

    /// Returns the next chunk, which can be empty, or `None` after the end of the file.
    async fn next(&mut self) -> io::Result<Option<Bytes>> {
        let Some(editor) = &mut self.editor else {
            return Ok(None);
        };
        if self.input.is_empty() {
            let Some(chunk) = self.file.try_next().await? else {
                let end = self.editor.take().map(FileEditor::finish).transpose();
                return end.map_err(io::Error::other);
            };
            self.received_bytes += chunk.len() as u64;
            self.input = chunk;
        }
        let chunk = editor.step(&mut self.input).map_err(io::Error::other)?;
        self.memory.reserve(editor.memory_bytes()).await?;
        Ok(Some(chunk))
    }
}
