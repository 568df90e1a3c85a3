//! Adds instances to the store-and-forward queue, and presents them like stored instances.
//!
//! A queued instance is described by a *provisional record*: a [`CommittedVersion`] with version
//! number 0, no stripes and no durability. Such a record never leaves the gateway.
//!
//! # Invariants
//!
//! - The nodes authorize and audit each listing and read of the queue for the current user.
//! - The queue is consulted only around an isolation, or while a node of the site reports entries.
//! - Callers list the queue before the catalog, so an instance that is being forwarded is not missed.
//! - A queued instance never hides different stored content. Only the cluster can allow a replacement.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, PoisonError},
};

use bytes::Bytes;
use futures::{TryStreamExt, stream::BoxStream};
use pacsvault_coordinator::PutHeader;
use pacsvault_coordinator::queue::{QueueClient, QueuedInstance};
use pacsvault_dicom::{DEMOGRAPHIC_TAGS, tags};
use pacsvault_model::wire::v1;
use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion, command::Attribute},
    encryption::{Details, Encryption},
    ids::{LayoutVersion, LogIndex, ObjectKey, Tenant, Term, Uid, VersionNumber},
    layout::{DurabilityTarget, Failures, profile::Code},
    origin::{Origin, Principal, RequestId},
};
use pacsvault_net::budget::{self, Reservation};
use pacsvault_ports::{
    peer::{Class, ErrorCode, RequestError},
    trace_context::current_actor,
};

use crate::storage::{Archive, read::ContentStream};

/// The catalog numbers versions from 1.
const PROVISIONAL_VERSION: VersionNumber = VersionNumber(0);
/// The buffers of one upload to the queue.
const UPLOAD_MEMORY_BYTES: u64 = 3 << 20;
/// The pages of a listing that are being received.
const PAGE_MEMORY_BYTES: u64 = 2 << 20;
/// The limit of `GetStudyViewRequest.queued_patients`.
const PATIENTS_PER_STUDY_MAX: usize = 64;

/// Encrypts `content` and syncs it on the nodes of this site. Nothing is queued unless the stream
/// ends without an error.
pub async fn enqueue(
    archive: &Archive,
    header: PutHeader,
    sender: v1::QueueSender,
    mut content: BoxStream<'static, io::Result<Bytes>>,
) -> Result<(), RequestError> {
    let interrupted = |error: io::Error| {
        let message = format!("cannot queue the instance: {error}; send it again");
        RequestError::new(Class::Retry, ErrorCode::ConnectionLost, message)
    };
    let _memory = budget::reserve(UPLOAD_MEMORY_BYTES).await?;
    let queue = QueueClient::new(archive.coordinator());
    let mut upload = queue.begin(header, sender).await?;
    while let Some(chunk) = content.try_next().await.map_err(interrupted)? {
        upload.write(chunk).await?;
    }
    upload.finish().await.map(drop)
}

/// Returns whether the current request must consult the queue. Share links never do.
pub fn is_relevant(archive: &Archive) -> bool {
    let isolation = archive.coordinator().isolation();
    isolation.may_have_queued_instances(archive.env().now())
        && current_actor().is_some_and(|actor| actor.allow_stale)
}

/// Returns the queued instances of a tenant or of one study, and their reservation.
pub async fn list(
    archive: &Archive,
    tenant: &Tenant,
    study: Option<&Uid>,
) -> Result<(Vec<QueuedInstance>, Reservation), RequestError> {
    let _page_memory = budget::reserve(PAGE_MEMORY_BYTES).await?;
    let memory = Arc::new(Mutex::new(Reservation::empty()));
    let charged = memory.clone();
    let queue = QueueClient::new(archive.coordinator()).with_memory_limit(move |bytes| {
        let mut memory = charged.lock().unwrap_or_else(PoisonError::into_inner);
        let total_bytes = memory.bytes() + bytes;
        Ok(memory.try_grow_to(total_bytes)?)
    });
    let mut instances = Box::pin(queue.list(tenant, study)).await?;
    omit_excess_patients(&mut instances);
    let mut memory = memory.lock().unwrap_or_else(PoisonError::into_inner);
    Ok((
        instances,
        std::mem::replace(&mut *memory, Reservation::empty()),
    ))
}

/// A view covers a limited number of patients. A sender must not be able to make a study unreadable
/// by exceeding it, so the instances of the patients that arrived last are omitted.
fn omit_excess_patients(instances: &mut Vec<QueuedInstance>) {
    let count = instances.len();
    let mut patients_by_study: BTreeMap<Option<Uid>, Vec<v1::QueuedPatient>> = BTreeMap::new();
    instances.sort_by_key(|instance| instance.id);
    instances.retain(|instance| {
        let patients = patients_by_study
            .entry(instance.key.study().cloned())
            .or_default();
        let patient = patient_of(&instance.attributes);
        if patients.contains(&patient) {
            return true;
        }
        let is_within_limit = patients.len() < PATIENTS_PER_STUDY_MAX;
        patients.extend(is_within_limit.then_some(patient));
        is_within_limit
    });
    if instances.len() < count {
        tracing::warn!("omitted queued instances, because their study names too many patients");
    }
}

fn patient_of(attributes: &[Attribute]) -> v1::QueuedPatient {
    let identifying = attributes
        .iter()
        .filter(|attribute| identifies_patient(attribute.tag));
    v1::QueuedPatient {
        attributes: identifying.map(Into::into).collect(),
    }
}

/// Returns the provisional record of the instance that is queued under `key`.
pub async fn find(
    archive: &Archive,
    key: &ObjectKey,
) -> Result<Option<CommittedVersion>, RequestError> {
    if !is_relevant(archive) {
        return Ok(None);
    }
    let queue = QueueClient::new(archive.coordinator());
    Ok(Box::pin(queue.find(key)).await?.map(provisional_record))
}

/// Returns whether `version` is a provisional record.
pub fn is_queued(version: &CommittedVersion) -> bool {
    version.version == PROVISIONAL_VERSION
}

/// Starts to read the instance of a provisional record. Returns `None` for any other record.
pub fn open(
    archive: &Archive,
    version: &CommittedVersion,
    offset_bytes: u64,
    len_bytes: Option<u64>,
) -> Option<ContentStream> {
    let digest = version.digest().filter(|_| is_queued(version))?;
    let commit = &version.commit;
    let instance = QueuedInstance {
        id: commit.write_id,
        key: commit.key.clone(),
        size_bytes: commit.size_bytes,
        content_id: commit.content_id,
        digest,
        media_type: commit.media_type.clone(),
        attributes: Vec::new(),
    };
    let chunks = QueueClient::new(archive.coordinator()).read(&instance, offset_bytes, len_bytes);
    Some(ContentStream::new(version.clone(), chunks))
}

/// Adds provisional records to the `stored` records. If both have the same content, the queued copy
/// is used, because it is certainly in this site.
pub fn merge(stored: &mut Vec<CommittedVersion>, queued: Vec<CommittedVersion>) {
    if queued.is_empty() {
        return;
    }
    // A SOP Instance UID is unique within its study, even across series.
    let identity = |version: &CommittedVersion| {
        let key = &version.commit.key;
        (key.study().cloned(), key.instance().cloned())
    };
    let positions: BTreeMap<_, usize> = stored.iter().map(identity).zip(0..).collect();
    for record in queued {
        match positions.get(&identity(&record)) {
            None => stored.push(record),
            Some(&position) if stored[position].commit.content_id == record.commit.content_id => {
                stored[position] = record;
            }
            Some(_) => {}
        }
    }
    stored.sort_by(|left, right| left.commit.key.cmp(&right.commit.key));
}

/// Returns whether `tag` is one of the attributes by which patients are distinguished.
pub fn identifies_patient(tag: u32) -> bool {
    matches!(tag, tags::PATIENT_ID | tags::ISSUER_OF_PATIENT_ID) || DEMOGRAPHIC_TAGS.contains(&tag)
}

/// Returns the distinct patients of the provisional records of `study` in `versions`. A node needs
/// them to compute a view that covers those records.
pub fn patients(versions: &[CommittedVersion], study: &Uid) -> Vec<v1::QueuedPatient> {
    let mut patients = Vec::new();
    for version in versions {
        if !is_queued(version) || version.commit.key.study() != Some(study) {
            continue;
        }
        let patient = patient_of(version.attributes());
        if !patients.contains(&patient) {
            patients.push(patient);
        }
    }
    patients
}

/// Describes a queued instance. The fields that concern shards and the Raft log are placeholders.
pub fn provisional_record(instance: QueuedInstance) -> CommittedVersion {
    CommittedVersion {
        commit: CommitRecord {
            write_id: instance.id,
            key: instance.key,
            size_bytes: instance.size_bytes,
            content_id: instance.content_id,
            profile: "queued".parse().expect("the profile name is valid"),
            profile_version: 0,
            code: Code::new(1, 1).expect("the code is valid"),
            layout: LayoutVersion(0),
            stripes: Vec::new(),
            media_type: instance.media_type,
            encryption: Encryption::placeholder(instance.id),
            strict: false,
            coordinator: String::new(),
        },
        version: PROVISIONAL_VERSION,
        highest_version: None,
        settings: v1::VersionSettings::default(),
        durability: Vec::new(),
        degraded: true,
        durability_target: DurabilityTarget::single(Failures { sites: 0, nodes: 0 }),
        term: Term(0),
        index: LogIndex(0),
        time: instance.id.time(),
        origin: Origin::new(Principal::Gateway(String::new()), RequestId::new(0)),
        deleted: None,
        relocations: BTreeMap::new(),
        details: Some(Details {
            digest: instance.digest,
            document: None,
            attributes: instance.attributes,
        }),
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::ids::{Digest, WriteId};

    use super::*;

    fn queued(item: &str, content: u8) -> CommittedVersion {
        provisional_record(QueuedInstance {
            id: WriteId([content; 16]),
            key: format!("main/1.2/{item}").parse().expect("a valid key"),
            size_bytes: 1,
            content_id: Digest([content; 32]),
            digest: Digest([content; 32]),
            media_type: String::new(),
            attributes: Vec::new(),
        })
    }

    #[test]
    fn queued_instance_does_not_hide_different_stored_content() {
        let stored = |item, content| CommittedVersion {
            version: VersionNumber(1),
            ..queued(item, content)
        };
        let mut versions = vec![stored("1.3/1.4", 1), stored("1.3/1.5", 2)];
        let replacement = queued("1.3/1.4", 8);
        let in_other_series = queued("1.9/1.4", 9);
        let identical = queued("1.3/1.5", 2);
        let new = queued("1.3/1.6", 3);
        merge(
            &mut versions,
            vec![replacement, in_other_series, identical.clone(), new.clone()],
        );
        assert_eq!(versions, [stored("1.3/1.4", 1), identical, new]);
    }
}
