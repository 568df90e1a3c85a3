//! Stores an instance whose SOP Instance UID its study already has.
//!
//! # Invariants
//!
//! - The same content is acknowledged by writing the stored file again. The catalog deduplicates that
//!   write if the stored version is durable enough, and records its sender.
//! - A copy that only adds or omits private elements, or that names the patient as a recorded message does,
//!   is kept as a hidden document, and is then acknowledged like the same content.
//! - Content that cannot be shown to be the same is kept. The catalog decides whether it replaces the
//!   current version, and it otherwise becomes a pending version. Only a long file from a certificate that
//!   cannot read is refused instead.

use std::io;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use pacsvault_coordinator::{PutHeader, unless_nearline};
use pacsvault_dicom::{
    Attribute, attribute_value,
    correction::has_same_description,
    part10::locate_data_set,
    tags,
    transfer_syntax::{EXPLICIT_LITTLE, IMPLICIT_LITTLE},
};
use pacsvault_model::{
    catalog::CommittedVersion,
    documents::{COPY_OF, INSTANCE_COPY, PENDING_VERSION, SCRATCH},
    ids::{Digest, ObjectKey, ObjectScope, StudyItem, Uid, VersionNumber},
    study_view::StudyView,
    wire::v1,
};
use pacsvault_net::budget::Reservation;
use pacsvault_ports::{
    file_stream::FileStream,
    peer::{Class, ErrorCode, Freshness, RequestError},
};

use super::{
    fingerprint::{Fingerprint, Match},
    hold::Hold,
    spool::{self, Spool},
};
use crate::{
    open::outgoing::edit_file,
    storage::{
        Archive, as_certificate,
        write::{PutOutput, profile_for_rewrite},
    },
    upload,
};

/// The longest preamble and File Meta Information of a file that is compared.
const FILE_META_BYTES_MAX: usize = 256 << 10;

/// Converts a file, given its size and its catalog attributes, to a data set in Explicit VR Little Endian.
pub type Transcoder =
    fn(FileStream, u64, Vec<Attribute>) -> BoxFuture<'static, io::Result<FileStream>>;

pub struct Repeated<'a> {
    pub archive: &'a Archive,
    pub received: &'a pacsvault_dicom::Header,
    pub header: PutHeader,
    pub arrival: v1::Arrival,
    pub transcoder: Option<Transcoder>,
}

impl Repeated<'_> {
    /// Returns the result of the write, and whether it is for other bytes than those of `file`.
    pub async fn store(
        &self,
        file: FileStream,
        hold: Hold,
    ) -> Result<(PutOutput, bool), RequestError> {
        let spool = match Spool::in_memory(file).await? {
            Ok(spool) => spool,
            Err(file) => {
                if self
                    .look_up()
                    .await
                    .is_err_and(|error| forbids_reading(&error))
                {
                    // This certificate could not read a temporary object either.
                    return Ok((self.put(self.header.clone(), file).await?, false));
                }
                let mut header = self.document(
                    &format!("received-{:016x}", self.archive.env().random()),
                    SCRATCH,
                );
                header.attributes.clear();
                Box::pin(Spool::in_cluster(self.archive, header, file)).await?
            }
        };
        let result = hold.run(|| Box::pin(self.store_spooled(&spool))).await;
        Box::pin(spool.discard(self.archive)).await;
        result
    }

    async fn store_spooled(&self, spool: &Spool) -> Result<(PutOutput, bool), RequestError> {
        let archive = self.archive;
        let (digest, size_bytes) = spool.digest_and_size();
        let content_id = archive
            .coordinator()
            .keyring()?
            .content_id(&self.header.key, digest)?;
        if self.arrival.stored_content_id == content_id.0[..] {
            // These bytes can also restore a version that is lost.
            if let Some(output) = self.try_to_replace(spool).await? {
                return Ok((output, false));
            }
        }
        let stored = match self.look_up().await {
            Err(error) if forbids_reading(&error) || error.class == Class::NotFound => None,
            result => Some(result?),
        };
        let mut copy_of = None;
        if let Some(stored) = stored {
            let comparison = Box::pin(self.compare(&stored, spool, size_bytes))
                .await
                .inspect_err(|error| tracing::info!(%error, "cannot compare a repeated instance"))
                .unwrap_or(Match::Different);
            if comparison == Match::Copy {
                let name = format!(
                    "copy-{}-{:.16}.dcm",
                    self.received.instance,
                    content_id.to_string()
                );
                let header = self.document(&name, INSTANCE_COPY);
                self.put(header, spool.open(archive).await?).await?;
            }
            if comparison == Match::OtherPatient {
                // The message that explains it may still arrive.
                copy_of = Some(Attribute {
                    tag: COPY_OF,
                    value: stored.commit.content_id.to_string(),
                });
            } else if comparison != Match::Different {
                let mut header = self.header.clone();
                header.attributes = stored.attributes().to_vec();
                let layout = archive.layout().await?;
                header.profile =
                    profile_for_rewrite(&layout, stored.commit.profile.as_str()).or(header.profile);
                header.declared_size_bytes = None;
                let file = spool::read(archive, stored.key(), stored.version).await?;
                return Ok((
                    self.put(header, file).await?,
                    stored.digest() != Some(digest),
                ));
            }
        }
        if let Some(output) = self.try_to_replace(spool).await? {
            return Ok((output, false));
        }
        let name = pending_name(&self.received.instance, &self.arrival.sender);
        let mut header = self.document(&name, PENDING_VERSION);
        header.attributes.extend(copy_of);
        Ok((self.put(header, spool.open(archive).await?).await?, false))
    }

    async fn look_up(&self) -> Result<CommittedVersion, RequestError> {
        Box::pin(as_certificate(self.archive.lookup_with_freshness(
            &self.header.key,
            None,
            Freshness::Linearizable,
        )))
        .await
    }

    async fn put(&self, header: PutHeader, file: FileStream) -> Result<PutOutput, RequestError> {
        Box::pin(upload::put(self.archive, header, file)).await
    }

    async fn try_to_replace(&self, spool: &Spool) -> Result<Option<PutOutput>, RequestError> {
        match self
            .put(self.header.clone(), spool.open(self.archive).await?)
            .await
        {
            Err(error) if error.code == ErrorCode::ReplacementDenied => Ok(None),
            result => result.map(Some),
        }
    }

    fn document(&self, name: &str, media_type: &str) -> PutHeader {
        let item = StudyItem::Document(name.parse().expect("a UID is valid in a document name"));
        let mut header = self.header.clone();
        header.key = ObjectKey::in_study(header.key.tenant, self.received.study.clone(), item);
        media_type.clone_into(&mut header.media_type);
        header
    }

    /// Compares `spool` with the stored file, or with one of its outgoing views.
    async fn compare(
        &self,
        stored: &CommittedVersion,
        spool: &Spool,
        size_bytes: u64,
    ) -> io::Result<Match> {
        let attributes = &self.received.attributes;
        let mut edit = None;
        let mut is_explained = false;
        let mut is_described_alike = has_same_description(attributes, stored.attributes());
        if !is_described_alike {
            let request = v1::GetStudyViewRequest {
                scope: ObjectScope::containing(&self.header.key).to_string(),
                presented_as: attributes.iter().map(Into::into).collect(),
                ..Default::default()
            };
            let view = StudyView::from(
                unless_nearline(as_certificate(self.archive.call(request)))
                    .await
                    .map_err(io::Error::other)?,
            );
            is_explained = view.explains(&self.header.attributes, stored.attributes());
            is_described_alike =
                has_same_description(attributes, &view.attributes(stored.attributes()));
            if is_described_alike {
                edit = view.edit(stored);
            }
        }
        let is_same_syntax = syntax_of(stored.attributes()) == syntax_of(&self.header.attributes);
        // Decoding is tried last, because two encoders also differ within one transfer syntax.
        for decodes in [false, true] {
            if (!decodes && !is_same_syntax)
                || (decodes && is_same_syntax && is_plain(stored.attributes()))
            {
                continue;
            }
            let file = spool.open(self.archive).await.map_err(io::Error::other)?;
            let transcoder = decodes.then_some(self.transcoder);
            let received =
                fingerprint(file, size_bytes, &self.header.attributes, transcoder).await?;
            let file = spool::read(self.archive, stored.key(), stored.version)
                .await
                .map_err(io::Error::other)?;
            let file = edit_file(file, edit.clone(), Reservation::empty()).await?;
            let found = fingerprint(
                file,
                stored.commit.size_bytes,
                stored.attributes(),
                transcoder,
            )
            .await?
            .compare(&received);
            match found {
                Match::Different => {}
                Match::OtherPatient if is_explained => return Ok(Match::Copy),
                // A fingerprint omits the issuer.
                _ if !is_described_alike && !is_explained => return Ok(Match::OtherPatient),
                found => return Ok(found),
            }
        }
        Ok(Match::Different)
    }
}

/// Applies the rules for a repeated instance to `arrived`, which was acknowledged while `current` was
/// still in a backup. Unless they have the same content, it is stored again as a pending version,
/// whose key and version number are returned.
///
/// # Errors
/// Fails if a version cannot be read or stored.
pub async fn reconcile(
    archive: &Archive,
    current: &CommittedVersion,
    arrived: &CommittedVersion,
) -> Result<Option<(ObjectKey, VersionNumber)>, RequestError> {
    let key = arrived.key();
    let (Some(study), Some(instance)) = (key.study(), key.instance()) else {
        return Ok(None);
    };
    let mut fingerprints = Vec::new();
    for version in [current, arrived] {
        let file = spool::read(archive, version.key(), version.version).await?;
        let result = fingerprint(file, version.commit.size_bytes, version.attributes(), None);
        fingerprints.extend(result.await);
    }
    let comparison = match &fingerprints[..] {
        [stored, received] => stored.compare(received),
        _ => Match::Different,
    };
    let is_described_alike = has_same_description(arrived.attributes(), current.attributes());
    if is_described_alike && matches!(comparison, Match::Same | Match::Copy) {
        return Ok(None);
    }
    let name = pending_name(instance, &arrived.origin.sender());
    let item = StudyItem::Document(name.parse().expect("a UID is valid in a document name"));
    let pending = ObjectKey::in_study(key.tenant.clone(), study.clone(), item);
    let mut header = PutHeader::new(pending.clone(), PENDING_VERSION);
    header.attributes = arrived.attributes().to_vec();
    if comparison != Match::Different {
        header.attributes.push(Attribute {
            tag: COPY_OF,
            value: current.commit.content_id.to_string(),
        });
    }
    let file = spool::read(archive, key.clone(), arrived.version).await?;
    let output = Box::pin(upload::put(archive, header, file)).await?;
    Ok(Some((pending, output.receipt.version)))
}

fn pending_name(instance: &Uid, sender: &str) -> String {
    let sender = Digest::of(sender.as_bytes()).to_string();
    format!("pending-{instance}-{sender:.16}.dcm")
}

/// If `decoding` is set, compressed pixel data is decoded with its transcoder.
async fn fingerprint(
    mut file: FileStream,
    size_bytes: u64,
    attributes: &[Attribute],
    decoding: Option<Option<Transcoder>>,
) -> io::Result<Fingerprint> {
    if let Some(transcoder) = decoding.filter(|_| !is_plain(attributes)) {
        let transcode =
            transcoder.ok_or_else(|| io::Error::other("only a gateway can decode images"))?;
        return Fingerprint::of(
            transcode(file, size_bytes, attributes.to_vec()).await?,
            EXPLICIT_LITTLE,
        )
        .await;
    }
    let mut head = Bytes::new();
    while head.len() < FILE_META_BYTES_MAX
        && let Some(chunk) = file.try_next().await?
    {
        head = if head.is_empty() {
            chunk
        } else {
            [head, chunk].concat().into()
        };
        if let Some((syntax, offset)) =
            locate_data_set(&head).filter(|(_, offset)| *offset < head.len())
        {
            return Fingerprint::of(
                stream::iter([Ok(head.slice(offset..))]).chain(file).boxed(),
                &syntax,
            )
            .await;
        }
    }
    Err(io::Error::other(
        "the File Meta Information is missing or too long",
    ))
}

/// Returns whether the certificate cannot read the study, or the study is withheld after a rewind.
fn forbids_reading(error: &RequestError) -> bool {
    error.is_denial() || error.code == ErrorCode::RecoveryIncomplete
}

fn syntax_of(attributes: &[Attribute]) -> &str {
    attribute_value(attributes, tags::TRANSFER_SYNTAX_UID)
}

/// Returns whether the values of an instance are uncompressed and little-endian.
fn is_plain(attributes: &[Attribute]) -> bool {
    [EXPLICIT_LITTLE, IMPLICIT_LITTLE].contains(&syntax_of(attributes))
}
