//! An instance between its header and its acknowledgement.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use pacsvault_coordinator::PutHeader;
use pacsvault_dicom::{
    Attribute, Header, attribute_value,
    dicomdir::missing_header,
    part10::{locate_data_set, missing_prefix},
    rejection_note::{self, RejectionNote},
    tags,
    validation::{self, AffectedSop, DeclaredDataSet, Defect},
};
use pacsvault_model::{
    ids::{ObjectKey, WallMillis},
    study_view::{assign_issuer, replace},
    wire::v1,
};
use pacsvault_net::budget::Reservation;
use pacsvault_ports::{
    file_stream::FileStream,
    peer::{ErrorCode, RequestError},
};

use super::{
    error::AcceptError,
    head::Head,
    rejection_notes,
    resend::{self, DataSetSummary},
    sender::Sender,
    truncation::reject_incomplete,
};
use crate::{
    queued,
    storage::{Archive, source::Source, write::PutOutput},
    upload,
};

/// An instance with a valid header. The rest of the file is validated while it is stored.
pub struct Incoming {
    header: Header,
    sender: Sender,
    declared: DeclaredDataSet,
    note: Option<RejectionNote>,
    summary: Option<DataSetSummary>,
    /// Set if `content` has failed because the file is incomplete.
    defect: Arc<OnceLock<Defect>>,
    /// The size of the prefix that was prepended to the file.
    pub(super) added_bytes: u64,
    pub(super) put_header: PutHeader,
    pub(super) content: FileStream,
}

/// The way in which an instance is written.
pub enum Route {
    /// With retries, for a sender that does not retry. `started_at` is that of a forwarded instance
    /// (see [`PutHeader::started_at`]).
    Store { started_at: Option<WallMillis> },
    /// With one attempt, and without a buffer.
    StoreOnce,
    /// To the store-and-forward queue of this site.
    Queue { ae_title: String },
}

/// An instance that can be acknowledged.
#[derive(Debug)]
pub struct Accepted {
    pub header: Header,
    /// The result of the write, including its receipt. `None` if the instance was only queued.
    pub output: Option<PutOutput>,
    /// Whether the receipt is for an earlier file with the same data set and other File Meta Information.
    pub is_resent: bool,
}

impl Incoming {
    /// Reads and validates the header of `file`. If the file arrives by C-STORE, it must agree with
    /// `command`.
    ///
    /// # Errors
    /// Fails if the instance is invalid, the transfer fails or memory is exhausted.
    pub async fn receive(
        sender: Sender,
        file: FileStream,
        command: Option<AffectedSop<'_>>,
    ) -> Result<Self, AcceptError> {
        let mut file = file.fuse();
        let mut head = Head {
            bytes: Vec::new(),
            memory: Reservation::empty(),
        };
        let header = head.read_header(&mut file).await?;
        let invalid = |defect| AcceptError::Invalid(Box::new(header.clone()), defect);
        let accept_private = sender.settings.accept_private;
        validation::check_uids(&header, command, accept_private).map_err(invalid)?;
        let sop_class = attribute_value(&header.attributes, tags::SOP_CLASS_UID);
        let mut prefix = missing_prefix(&head.bytes, sop_class, header.instance.as_str());
        // The file can also have a preamble, but name no transfer syntax.
        if prefix.is_empty()
            && locate_data_set(&head.bytes).is_none()
            && let Ok((found, _)) =
                pacsvault_dicom::read_selected(&head.bytes[..], head.bytes.len() as u64, &[])
        {
            prefix = missing_header(&found, sop_class, header.instance.as_str());
        }
        if !prefix.is_empty() {
            head.memory.grow_by(head.bytes.len() as u64).await?;
            head.bytes = [&prefix[..], &head.bytes].concat();
        }
        let head = head.into_bytes();
        let (syntax, offset_bytes) =
            locate_data_set(&head).ok_or_else(|| invalid(Defect::FileMeta))?;
        let declared = DeclaredDataSet {
            syntax,
            offset_bytes,
        };
        validation::check_encoding(&header, &declared, prefix.len(), accept_private)
            .map_err(invalid)?;

        let mut put_header = PutHeader::new(
            ObjectKey::for_instance(&sender.tenant, &header),
            "application/dicom",
        );
        put_header.attributes.clone_from(&header.attributes);
        // A file without File Meta Information names no transfer syntax, but every output needs one.
        let syntax = Attribute {
            tag: tags::TRANSFER_SYNTAX_UID,
            value: declared.syntax.clone(),
        };
        replace(&mut put_header.attributes, &[syntax]);
        assign_issuer(&mut put_header.attributes, &sender.settings.default_issuer);
        put_header.profile = sender.settings.profile.parse().ok();

        let summary = DataSetSummary::for_file(&head);
        let defect = Arc::new(OnceLock::new());
        let file = stream::once(async { Ok(head) }).chain(file).boxed();
        let mut content = reject_incomplete(file, &declared, header.format, defect.clone());
        let mut note = None;
        if rejection_note::is_key_object_selection(&header) {
            (content, note) = rejection_notes::read(&header, content)
                .await
                .map_err(|error| defect.get().cloned().map_or(error, invalid))?;
        }
        Ok(Self {
            header,
            sender,
            declared,
            note,
            summary,
            defect,
            added_bytes: prefix.len() as u64,
            put_header,
            content,
        })
    }

    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the transfer syntax and the offset of the data set in the file that will be stored.
    pub fn data_set(&self) -> &DeclaredDataSet {
        &self.declared
    }

    pub fn is_rejection_note(&self) -> bool {
        self.note.is_some()
    }

    /// Passes each chunk of that file to `observer` before it is stored.
    #[must_use]
    pub fn observe<F: Future<Output = ()> + Send + 'static>(
        mut self,
        observer: impl Fn(Bytes) -> F + Send + 'static,
    ) -> Self {
        self.content = self
            .content
            .and_then(move |chunk| observer(chunk.clone()).map(|()| Ok(chunk)))
            .boxed();
        self
    }

    /// Validates the rest of the file without storing it.
    ///
    /// # Errors
    /// Fails if the file is incomplete, or if the transfer fails.
    pub async fn validate(self) -> Result<Header, AcceptError> {
        let result = self.content.try_for_each(|_| async { Ok(()) }).await;
        if let Some(defect) = self.defect.get() {
            return Err(AcceptError::Invalid(Box::new(self.header), defect.clone()));
        }
        result?;
        Ok(self.header)
    }

    /// Applies the instance if it is a rejection note, and stores it.
    ///
    /// # Errors
    /// An error means that nothing was stored, except that the outcome is unknown after a
    /// [`RequestError`] of class `Unknown`. It is always safe to send the instance again.
    pub async fn accept(
        mut self,
        archive: &Archive,
        route: Route,
    ) -> Result<Accepted, AcceptError> {
        if let Some(note) = self.note.take() {
            rejection_notes::apply(archive, &self.header, &self.sender, note).await?;
        }
        let header = Box::new(self.header.clone());
        let defect = self.defect.clone();
        let result = Box::pin(self.write(archive, route)).await;
        match defect.get() {
            Some(defect) => Err(AcceptError::Invalid(header, defect.clone())),
            None => result.map_err(|error| AcceptError::Cluster(header, error)),
        }
    }

    async fn write(self, archive: &Archive, route: Route) -> Result<Accepted, RequestError> {
        let Self {
            header,
            mut put_header,
            ..
        } = self;
        let summary = Arc::new(Mutex::new(self.summary));
        let shared_summary = summary.clone();
        let content = self.content.inspect_ok(move |chunk| {
            if let Some(summary) = shared_summary
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .as_mut()
            {
                summary.update(chunk);
            }
        });
        let result = match route {
            Route::Store { started_at } => {
                put_header.started_at = started_at;
                upload::put(archive, put_header.clone(), content).await
            }
            Route::StoreOnce => {
                let source = Source::stream_with_budget(content, |_| false);
                archive.put_once(put_header.clone(), &source, &|_| {}).await
            }
            Route::Queue { ae_title } => {
                let v1::SenderSettings {
                    default_issuer,
                    accept_private,
                    may_reject,
                    ..
                } = self.sender.settings;
                let sender = v1::QueueSender {
                    peer: ae_title,
                    default_issuer,
                    accept_private,
                    may_reject,
                };
                Box::pin(queued::enqueue(
                    archive,
                    put_header,
                    sender,
                    content.boxed(),
                ))
                .await?;
                return Ok(Accepted {
                    header,
                    output: None,
                    is_resent: false,
                });
            }
        };
        let summary = summary
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        let is_resent = result.is_err();
        let output = match (result, summary) {
            (Err(denial), Some(received)) if denial.code == ErrorCode::ReplacementDenied => {
                put_header.declared_size_bytes = None;
                Box::pin(resend::acknowledge_if_stored(
                    archive, put_header, &received,
                ))
                .await?
                .ok_or(denial)?
            }
            (result, _) => result?,
        };
        Ok(Accepted {
            header,
            output: Some(output),
            is_resent,
        })
    }
}
