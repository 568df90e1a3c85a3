//! Seals and stored versions, as they travel and as the catalog keeps them; receipts.
//!
//! **Invariants.** A stripe that travels lists its volumes; a stored one names an interned placement instead. Exactly
//! one of the two is set, so a stored record can never pass for a message, nor the reverse.

use std::num::NonZeroU64;

use bytes::Bytes;

use super::{
    Invalid, Parsed, fixed,
    layout::{contract, failures_messages},
    optional_text, parse, parse_all, raw, required, small, text, v1, volume_bytes, volume_ids,
};
use crate::{
    catalog::{
        CommitRecord, CommittedVersion, StripeRecord,
        command::{Attribute, Deletion, Moved},
        query::{CollectionRow, Page},
    },
    encryption::{Details, Encryption},
    ids::{
        ClusterId, Collection, Digest, LayoutVersion, LogIndex, PlacementId, ShardIndex, SiteName, StripeIndex, Term,
        VersionNumber, VolumeId, WallMillis, WriteId,
    },
    receipt::{Receipt, StripePlacement},
};

/// How a stripe names its volumes: by list when it travels, by interned id when it is stored.
pub enum Placed<'a> {
    /// As in the seal.
    ByVolumes,
    /// One id per stripe.
    ById(&'a [PlacementId]),
}

/// Looks a stored placement up. A travelling message must not need it: pass [`no_placements`].
pub type Resolve<'a, E> = &'a mut dyn FnMut(PlacementId) -> Result<Vec<VolumeId>, E>;

pub(crate) fn no_placements(id: PlacementId) -> Parsed<Vec<VolumeId>> {
    Err(Invalid::new("stripes.placement", format!("expected a list of volumes, got placement ID {id}")))
}

impl From<&Attribute> for v1::Attribute {
    fn from(attribute: &Attribute) -> Self {
        Self { tag: attribute.tag, value: attribute.value.clone() }
    }
}

impl From<v1::Attribute> for Attribute {
    fn from(message: v1::Attribute) -> Self {
        Self { tag: message.tag, value: message.value }
    }
}

/// `attempt`: the one that sealed it, where the reader knows that.
pub(super) fn encryption_message(encryption: &Encryption, attempt: Option<WriteId>) -> v1::Encryption {
    let own = attempt == Some(encryption.attempt);
    v1::Encryption {
        write_id: if own { Bytes::new() } else { raw(&encryption.attempt.0) },
        key: encryption.key.clone(),
        details: encryption.details.clone(),
        study: encryption.study.clone(),
        series: encryption.series.clone(),
        compressed_stripe_bytes: encryption.compressed.map_or(0, NonZeroU64::get),
    }
}

pub(super) fn encryption(message: v1::Encryption, attempt: Option<WriteId>) -> Parsed<Encryption> {
    let attempt = match (message.write_id.is_empty(), attempt) {
        (true, Some(attempt)) => attempt,
        _ => WriteId(fixed("encryption.write_id", &message.write_id)?),
    };
    let v1::Encryption { key, details, study, series, compressed_stripe_bytes, .. } = message;
    Ok(Encryption { attempt, key, details, study, series, compressed: NonZeroU64::new(compressed_stripe_bytes) })
}

impl From<&Details> for v1::Details {
    fn from(details: &Details) -> Self {
        Self {
            digest: raw(&details.digest.0),
            document: details.document.as_ref().map(|name| name.as_str().to_owned()).unwrap_or_default(),
            attributes: details.attributes.iter().map(v1::Attribute::from).collect(),
        }
    }
}

impl TryFrom<v1::Details> for Details {
    type Error = Invalid;
    fn try_from(message: v1::Details) -> Parsed<Self> {
        Ok(Self {
            digest: Digest(fixed("digest", &message.digest)?),
            document: optional_text("document", &message.document)?,
            attributes: message.attributes.into_iter().map(Attribute::from).collect(),
        })
    }
}

pub(crate) fn seal_message(seal: &CommitRecord, placed: &Placed<'_>) -> v1::Commit {
    let stripe = |(index, stripe): (usize, &StripeRecord)| v1::Stripe {
        stripe_bytes: stripe.stripe_bytes,
        shard_root: raw(&stripe.shard_root.0),
        persisted: stripe.persisted,
        placement: match placed {
            Placed::ByVolumes => 0,
            Placed::ById(ids) => ids[index].0,
        },
        volumes: match placed {
            Placed::ByVolumes => volume_bytes(&stripe.placement),
            Placed::ById(_) => Bytes::new(),
        },
        salt: raw(&stripe.salt),
    };
    v1::Commit {
        write_id: raw(&seal.write_id.0),
        key: Some((&seal.key).into()),
        size_bytes: seal.size_bytes,
        content_id: raw(&seal.content_id.0),
        profile: seal.profile.to_string(),
        profile_version: seal.profile_version,
        code: Some(seal.code.into()),
        layout_version: seal.layout.0,
        stripes: seal.stripes.iter().enumerate().map(stripe).collect(),
        media_type: seal.media_type.clone(),
        encryption: Some(encryption_message(&seal.encryption, Some(seal.write_id))),
        strict: seal.strict,
        coordinator: seal.coordinator.clone(),
    }
}

fn seal<E: From<Invalid>>(message: v1::Commit, resolve: Resolve<'_, E>) -> Result<CommitRecord, E> {
    let mut stripes = Vec::with_capacity(message.stripes.len());
    for stripe in &message.stripes {
        let placement = match (stripe.placement, stripe.volumes.is_empty()) {
            (0, _) => volume_ids("stripes.volumes", &stripe.volumes)?,
            (id, true) => resolve(PlacementId(id))?,
            (_, false) => return Err(Invalid::new("stripes", "must not have both a placement and volumes").into()),
        };
        stripes.push(StripeRecord {
            stripe_bytes: stripe.stripe_bytes,
            shard_root: Digest(fixed("stripes.shard_root", &stripe.shard_root)?),
            placement,
            persisted: stripe.persisted,
            salt: fixed("stripes.salt", &stripe.salt)?,
        });
    }
    let instance = WriteId(fixed("write_id", &message.write_id)?);
    Ok(CommitRecord {
        write_id: instance,
        key: parse("key", message.key)?,
        size_bytes: message.size_bytes,
        content_id: Digest(fixed("content_id", &message.content_id)?),
        profile: text("profile", &message.profile)?,
        profile_version: message.profile_version,
        code: parse("code", message.code)?,
        layout: LayoutVersion(message.layout_version),
        stripes,
        media_type: message.media_type,
        encryption: encryption(required("encryption", message.encryption)?, Some(instance))?,
        strict: message.strict,
        coordinator: message.coordinator,
    })
}

impl From<&Deletion> for v1::Deletion {
    fn from(deletion: &Deletion) -> Self {
        Self { index: deletion.index.0, origin: Some((&deletion.origin).into()) }
    }
}

impl TryFrom<v1::Deletion> for Deletion {
    type Error = Invalid;
    fn try_from(message: v1::Deletion) -> Parsed<Self> {
        Ok(Self { index: LogIndex(message.index), origin: parse("origin", message.origin)? })
    }
}

/// Converts the relocation state of a stripe to its message.
pub fn moved_message((stripe, moved): (&StripeIndex, &Moved)) -> v1::MovedStripe {
    v1::MovedStripe {
        stripe: stripe.0,
        index: moved.index.0,
        shards: moved.former.keys().map(|shard| shard.0).collect(),
        volumes: volume_bytes(moved.former.values()),
    }
}

/// Parses the relocation state of a stripe.
pub fn moved(message: &v1::MovedStripe) -> Parsed<(StripeIndex, Moved)> {
    let volumes = volume_ids("moved.volumes", &message.volumes)?;
    if volumes.len() != message.shards.len() {
        return Err(Invalid::new("moved", "must contain the same number of shards and volumes"));
    }
    let former = message.shards.iter().map(|shard| ShardIndex(*shard)).zip(volumes).collect();
    Ok((StripeIndex(message.stripe), Moved { index: LogIndex(message.index), former }))
}

/// Converts a version to its message, with placements written as `placed` specifies.
pub fn stored_message(sealed: &CommittedVersion, placed: &Placed<'_>) -> v1::StoredVersion {
    v1::StoredVersion {
        commit: Some(seal_message(&sealed.commit, placed)),
        version: sealed.version.0,
        highest_version: sealed.highest.map(|highest| highest.0),
        settings: Some(sealed.settings.clone()).filter(|terms| *terms != v1::VersionSettings::default()),
        durability: failures_messages(&sealed.durability),
        degraded: sealed.degraded,
        durability_target: failures_messages(sealed.durability_target.failures()),
        term: sealed.term.0,
        index: sealed.index.0,
        time_millis: sealed.time.0,
        origin: Some((&sealed.origin).into()),
        moved: sealed.moved.iter().map(moved_message).collect(),
        deleted: sealed.deleted.as_ref().map(v1::Deletion::from),
        details: sealed.details.as_ref().map(v1::Details::from),
    }
}

/// Parses a version, using the callback to resolve placement IDs to volumes.
pub fn stored<E: From<Invalid>>(message: v1::StoredVersion, resolve: Resolve<'_, E>) -> Result<CommittedVersion, E> {
    Ok(CommittedVersion {
        commit: seal(required("commit", message.commit)?, resolve)?,
        version: VersionNumber(message.version),
        highest: message.highest_version.map(VersionNumber),
        settings: message.settings.unwrap_or_default(),
        durability: parse_all("durability", message.durability)?,
        degraded: message.degraded,
        durability_target: contract("durability_target", message.durability_target)?,
        term: Term(message.term),
        index: LogIndex(message.index),
        time: WallMillis(message.time_millis),
        origin: parse("origin", message.origin)?,
        moved: message.moved.iter().map(moved).collect::<Result<_, _>>()?,
        deleted: message.deleted.map(Deletion::try_from).transpose().map_err(|error| error.within("deleted"))?,
        details: message.details.map(Details::try_from).transpose().map_err(|error| error.within("details"))?,
    })
}

impl From<&CommittedVersion> for v1::StoredVersion {
    fn from(sealed: &CommittedVersion) -> Self {
        stored_message(sealed, &Placed::ByVolumes)
    }
}

impl TryFrom<v1::StoredVersion> for CommittedVersion {
    type Error = Invalid;
    fn try_from(message: v1::StoredVersion) -> Parsed<Self> {
        stored(message, &mut no_placements)
    }
}

impl From<&CommitRecord> for v1::Commit {
    fn from(seal: &CommitRecord) -> Self {
        seal_message(seal, &Placed::ByVolumes)
    }
}

impl TryFrom<v1::Commit> for CommitRecord {
    type Error = Invalid;
    fn try_from(message: v1::Commit) -> Parsed<Self> {
        seal(message, &mut no_placements)
    }
}

impl From<&StripePlacement> for v1::StripePlacement {
    fn from(stripe: &StripePlacement) -> Self {
        let shard = |(shard, site, volume): &(u8, SiteName, VolumeId)| v1::ShardLocation {
            shard: (*shard).into(),
            site: site.to_string(),
            volume: raw(&volume.0),
        };
        Self { shard_root: raw(&stripe.shard_root.0), shards: stripe.shards.iter().map(shard).collect() }
    }
}

impl TryFrom<v1::StripePlacement> for StripePlacement {
    type Error = Invalid;
    fn try_from(message: v1::StripePlacement) -> Parsed<Self> {
        let shard = |one: &v1::ShardLocation| {
            let volume = VolumeId(fixed("shards.volume", &one.volume)?);
            Ok((small("shards.shard", one.shard)?, text("shards.site", &one.site)?, volume))
        };
        Ok(Self {
            shard_root: Digest(fixed("shard_root", &message.shard_root)?),
            shards: message.shards.iter().map(shard).collect::<Parsed<_>>()?,
        })
    }
}

impl From<&Receipt> for v1::Receipt {
    fn from(receipt: &Receipt) -> Self {
        Self {
            cluster: raw(&receipt.cluster.0),
            key: Some((&receipt.key).into()),
            version: receipt.version.0,
            write_id: raw(&receipt.write_id.0),
            size_bytes: receipt.size_bytes,
            digest: raw(&receipt.digest.0),
            profile: receipt.profile.to_string(),
            profile_version: receipt.profile_version,
            code: Some(receipt.code.into()),
            durability_target: failures_messages(receipt.durability_target.failures()),
            durability: failures_messages(&receipt.durability),
            degraded: receipt.degraded,
            stripes: receipt.stripes.iter().map(v1::StripePlacement::from).collect(),
            layout_version: receipt.layout.0,
            term: receipt.term.0,
            index: receipt.index.0,
            time_millis: receipt.time.0,
            signed_millis: receipt.signed.map(|time| time.0),
            coordinator: receipt.coordinator.clone(),
        }
    }
}

impl TryFrom<v1::Receipt> for Receipt {
    type Error = Invalid;
    fn try_from(message: v1::Receipt) -> Parsed<Self> {
        Ok(Self {
            cluster: ClusterId(fixed("cluster", &message.cluster)?),
            key: parse("key", message.key)?,
            version: VersionNumber(message.version),
            write_id: WriteId(fixed("write_id", &message.write_id)?),
            size_bytes: message.size_bytes,
            digest: Digest(fixed("digest", &message.digest)?),
            profile: text("profile", &message.profile)?,
            profile_version: message.profile_version,
            code: parse("code", message.code)?,
            durability_target: contract("durability_target", message.durability_target)?,
            durability: parse_all("durability", message.durability)?,
            degraded: message.degraded,
            stripes: parse_all("stripes", message.stripes)?,
            layout: LayoutVersion(message.layout_version),
            term: Term(message.term),
            index: LogIndex(message.index),
            time: WallMillis(message.time_millis),
            signed: message.signed_millis.map(WallMillis),
            coordinator: message.coordinator,
        })
    }
}

impl From<&CollectionRow> for v1::Collection {
    fn from(row: &CollectionRow) -> Self {
        let (study, bucket) = match &row.collection {
            Collection::Study(study) => (study.to_string(), String::new()),
            Collection::Bucket(bucket) => (String::new(), bucket.to_string()),
        };
        Self { study, bucket, objects: row.objects, size_bytes: row.size_bytes, changed_index: row.changed.0 }
    }
}

impl TryFrom<v1::Collection> for CollectionRow {
    type Error = Invalid;
    fn try_from(message: v1::Collection) -> Parsed<Self> {
        let collection = match (message.study.as_str(), message.bucket.as_str()) {
            (study, "") => Collection::Study(text("study", study)?),
            ("", bucket) => Collection::Bucket(text("bucket", bucket)?),
            _ => return Err(Invalid::new("bucket", "must not be set together with a study")),
        };
        Ok(Self {
            collection,
            objects: message.objects,
            size_bytes: message.size_bytes,
            changed: LogIndex(message.changed_index),
        })
    }
}

impl From<&Page> for v1::ListResponse {
    fn from(page: &Page) -> Self {
        Self {
            collections: page.collections.iter().map(v1::Collection::from).collect(),
            stored: page.instances.iter().map(v1::StoredVersion::from).collect(),
            next_page_token: raw(&page.next_page_token),
        }
    }
}

impl TryFrom<v1::ListResponse> for Page {
    type Error = Invalid;
    fn try_from(message: v1::ListResponse) -> Parsed<Self> {
        Ok(Self {
            collections: parse_all("collections", message.collections)?,
            instances: parse_all("stored", message.stored)?,
            next_page_token: message.next_page_token.to_vec(),
        })
    }
}
