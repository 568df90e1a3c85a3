//! An instance between its header and its acknowledgement.

use std::{
    io,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use pacsvault_coordinator::PutHeader;
use pacsvault_dicom::{
    Attribute, DEMOGRAPHIC_TAGS, Header, attribute_value,
    dicomdir::missing_header,
    part10::{locate_data_set, missing_prefix},
    rejection_note::{self, RejectionNote},
    tags,
    validation::{self, AffectedSop, DeclaredDataSet, Defect},
};
use pacsvault_model::{
    ids::{LogIndex, ObjectKey},
    study_view::{assign_issuer, replace},
    wire::v1,
};
use pacsvault_net::budget::Reservation;
use pacsvault_ports::{
    file_stream::FileStream,
    peer::{Class, ErrorCode, RequestError},
};

use super::{
    error::AcceptError,
    head::Head,
    hold::Hold,
    rejection_notes,
    repeated::{Repeated, Transcoder},
    sender::Sender,
    truncation::reject_incomplete,
};
use crate::{
    storage::{Archive, source::Source, write::PutOutput},
    upload,
};

/// An instance with a valid header. The rest of the file is validated while it is stored.
pub struct Incoming {
    header: Header,
    sender: Sender,
    declared: DeclaredDataSet,
    note: Option<RejectionNote>,
    transcoder: Option<Transcoder>,
    /// Set if `content` has failed because the file is incomplete.
    defect: Arc<OnceLock<Defect>>,
    /// Whether the instance must be committed before it is acknowledged.
    pub(super) needs_receipt: bool,
    /// The size of the prefix that was prepended to the file.
    pub(super) added_bytes: u64,
    pub(super) put_header: PutHeader,
    pub(super) content: FileStream,
}

/// The way in which an instance is written.
pub enum Route {
    /// With retries, for a sender that does not retry.
    Store(Hold),
    /// With one attempt, and without a buffer.
    StoreOnce,
}

impl Route {
    fn hold(&self) -> Hold {
        match self {
            Self::Store(hold) => *hold,
            Self::StoreOnce => Hold::none(),
        }
    }
}

/// An instance that can be acknowledged.
#[derive(Debug)]
pub struct Accepted {
    pub header: Header,
    /// The result of the write, including its receipt.
    pub output: PutOutput,
    /// Whether the receipt is for an earlier file with the same content and other bytes.
    pub is_equivalent: bool,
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
        let mut header = head.read_header(&mut file).await?;
        let issuer = attribute_value(&header.attributes, tags::ISSUER_OF_PATIENT_ID);
        if sender.replaces_issuer(issuer) {
            header
                .attributes
                .retain(|attribute| attribute.tag != tags::ISSUER_OF_PATIENT_ID);
        }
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
        put_header.profile = sender.settings.profile.parse().ok();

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
            transcoder: None,
            defect,
            needs_receipt: false,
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

    /// Allows a comparison with a stored instance that has another compression.
    #[must_use]
    pub fn with_transcoder(mut self, transcoder: Transcoder) -> Self {
        self.transcoder = Some(transcoder);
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

    /// Applies the instance if it is a rejection note, and stores it. Searches may not find it until
    /// [`pacsvault_coordinator::Coordinator::flush`] has been called.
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

    /// Asks a nearby node about the study and the UID of the instance.
    pub(super) async fn describe(
        &mut self,
        archive: &Archive,
        hold: Hold,
    ) -> Result<v1::Arrival, RequestError> {
        let attributes = &self.header.attributes;
        let lacks_issuer = attribute_value(attributes, tags::ISSUER_OF_PATIENT_ID).is_empty();
        let identifies_patient = |tag| {
            matches!(tag, tags::PATIENT_ID | tags::ISSUER_OF_PATIENT_ID)
                || DEMOGRAPHIC_TAGS.contains(&tag)
        };
        let patient = attributes
            .iter()
            .filter(|attribute| lacks_issuer && identifies_patient(attribute.tag));
        let key = &self.put_header.key;
        let patient = patient.map(Into::into).collect();
        let mut request = v1::DescribeArrivalRequest {
            key: key.to_string(),
            ..Default::default()
        };
        match archive.coordinator().keyring() {
            // If the keyring lacks the tenant, the write reports that.
            Ok(keyring) => {
                request.encrypted_patient =
                    keyring.encrypt_arrival(key, patient).unwrap_or_default()
            }
            Err(_) => request.patient = patient,
        }
        hold.run(|| archive.call(request.clone())).await
    }

    /// Gives an instance without an issuer that of its study, or else that of its sender.
    pub(super) fn assign_issuer(&mut self, study_issuer: Option<&str>) {
        assign_issuer(
            &mut self.put_header.attributes,
            study_issuer.unwrap_or(&self.sender.settings.default_issuer),
        );
    }

    async fn write(mut self, archive: &Archive, route: Route) -> Result<Accepted, RequestError> {
        let hold = route.hold();
        let arrival = self.describe(archive, hold).await?;
        self.assign_issuer(arrival.study_issuer.as_deref());
        let Self {
            header,
            put_header,
            mut content,
            ..
        } = self;
        if arrival.stored_content_id.is_empty() {
            let mut put_header = put_header.clone();
            if !self.needs_receipt && arrival.unused_index > 0 {
                put_header.unused_at = Some(LogIndex(arrival.unused_index));
            }
            let (result, source) = if matches!(route, Route::StoreOnce) {
                let source = Source::stream_with_budget(content, |_| false);
                (
                    archive.put_once(put_header.clone(), &source, &|_| {}).await,
                    source,
                )
            } else {
                upload::put_keeping_source(archive, put_header.clone(), content).await
            };
            let attempt = || archive.put(put_header.clone(), &source, &|_| {});
            let result = hold
                .resume(result, || source.is_replayable(), attempt)
                .await;
            if !matches!(&result, Err(error) if error.code == ErrorCode::ReplacementDenied) {
                return Ok(Accepted {
                    header,
                    output: result?,
                    is_equivalent: false,
                });
            }
            if !source.is_replayable().await {
                let message =
                    "another write with this SOP Instance UID came first; send the instance again";
                return Err(RequestError::new(
                    Class::Retry,
                    ErrorCode::Conflict,
                    message,
                ));
            }
            content = source.chunks(u64::MAX).map_err(io::Error::other).boxed();
        }
        let repeated = Repeated {
            archive,
            received: &header,
            header: put_header,
            arrival,
            transcoder: self.transcoder,
        };
        let (output, is_equivalent) = Box::pin(repeated.store(content, hold)).await?;
        Ok(Accepted {
            header,
            output,
            is_equivalent,
        })
    }
}
