//! Protobuf conversions for commit records, committed versions, receipts and listings.
//!
//! # Invariants
//!
//! A stripe in a transmitted message lists its volumes, while a stripe in a catalog record refers
//! to an interned placement instead: a list of volumes that the catalog stores once, under an ID.
//! Parsing rejects a stripe that has both, and rejects a placement ID in a transmitted message.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    InvalidField, Parsed, copy_bytes, encode_volume_ids,
    layout::{failure_set_messages, parse_durability_target},
    parse, parse_all, parse_fixed, parse_optional_text, parse_text, parse_u8, parse_volume_ids,
    required, v1,
};
use crate::{
    catalog::{
        CommitRecord, CommittedVersion, StripeRecord,
        command::{Attribute, Deletion, Relocation},
        query::{CollectionRow, Page},
    },
    encryption::{Details, Encryption, PackState},
    ids::{
        ClusterId, Collection, Digest, LayoutVersion, LogIndex, PlacementId, ShardIndex, SiteName,
        StripeIndex, Term, VersionNumber, VolumeId, WallMillis, WriteId,
    },
    receipt::{Receipt, StripePlacement},
};

/// Selects how an encoded stripe refers to its volumes.
pub enum PlacementEncoding<'a> {
    /// Lists the volumes, as in a transmitted message.
    ByVolumes,
    /// Refers to interned placements, as in a catalog record. The slice has one ID per stripe.
    ById(&'a [PlacementId]),
}

/// A callback that returns the volumes of an interned placement. For a transmitted message, which
/// must not contain placement IDs, pass `reject_placement_ids`.
pub type Resolve<'a, E> = &'a mut dyn FnMut(PlacementId) -> Result<Vec<VolumeId>, E>;

pub(crate) fn reject_placement_ids(id: PlacementId) -> Parsed<Vec<VolumeId>> {
    Err(InvalidField::new(
        "stripes.placement",
        format!("expected a list of volumes, got placement ID {id}"),
    ))
}

/// Converts encryption metadata to its message. `commit_write_id` is the write ID of the enclosing
/// commit record, if there is one. The message omits its own write ID if the two are equal.
pub(super) fn encryption_message(
    encryption: &Encryption,
    commit_write_id: Option<WriteId>,
) -> v1::Encryption {
    let pack_state = match encryption.pack_state {
        PackState::Loose => v1::PackState::Loose,
        PackState::Standalone => v1::PackState::Standalone,
        PackState::Member => v1::PackState::Member,
    };
    let is_same_write = commit_write_id == Some(encryption.write_id);
    v1::Encryption {
        write_id: if is_same_write {
            Bytes::new()
        } else {
            copy_bytes(&encryption.write_id.0)
        },
        key: encryption.key.clone(),
        details: encryption.details.clone(),
        study: encryption.study.clone(),
        series: encryption.series.clone(),
        extent: Some(encryption.extent.into()),
        pack_state: pack_state.into(),
    }
}

pub(super) fn parse_encryption(
    message: v1::Encryption,
    commit_write_id: Option<WriteId>,
) -> Parsed<Encryption> {
    let write_id = match (message.write_id.is_empty(), commit_write_id) {
        (true, Some(write_id)) => write_id,
        _ => WriteId(parse_fixed("encryption.write_id", &message.write_id)?),
    };
    let pack_state = match message.pack_state() {
        v1::PackState::Loose => PackState::Loose,
        v1::PackState::Standalone => PackState::Standalone,
        v1::PackState::Member => PackState::Member,
    };
    let v1::Encryption {
        key,
        details,
        study,
        series,
        extent,
        ..
    } = message;
    Ok(Encryption {
        write_id,
        key,
        details,
        study,
        series,
        extent: extent.unwrap_or_default().into(),
        pack_state,
    })
}

impl From<&Details> for v1::Details {
    fn from(details: &Details) -> Self {
        Self {
            digest: copy_bytes(&details.digest.0),
            document: details
                .document
                .as_ref()
                .map(|name| name.as_str().to_owned())
                .unwrap_or_default(),
            attributes: details.attributes.iter().map(v1::Attribute::from).collect(),
        }
    }
}

impl TryFrom<v1::Details> for Details {
    type Error = InvalidField;
    fn try_from(message: v1::Details) -> Parsed<Self> {
        Ok(Self {
            digest: Digest(parse_fixed("digest", &message.digest)?),
            document: parse_optional_text("document", &message.document)?,
            attributes: message
                .attributes
                .into_iter()
                .map(Attribute::from)
                .collect(),
        })
    }
}

pub(crate) fn commit_message(
    commit: &CommitRecord,
    encoding: &PlacementEncoding<'_>,
) -> v1::Commit {
    let stripe = |(index, stripe): (usize, &StripeRecord)| v1::Stripe {
        stripe_bytes: stripe.stripe_bytes,
        shard_root: copy_bytes(&stripe.shard_root.0),
        persisted: stripe.persisted,
        placement: match encoding {
            PlacementEncoding::ByVolumes => 0,
            PlacementEncoding::ById(ids) => ids[index].0,
        },
        volumes: match encoding {
            PlacementEncoding::ByVolumes => encode_volume_ids(&stripe.placement),
            PlacementEncoding::ById(_) => Bytes::new(),
        },
        salt: copy_bytes(&stripe.salt),
    };
    v1::Commit {
        write_id: copy_bytes(&commit.write_id.0),
        key: Some((&commit.key).into()),
        size_bytes: commit.size_bytes,
        content_id: copy_bytes(&commit.content_id.0),
        profile: commit.profile.to_string(),
        profile_version: commit.profile_version,
        code: Some(commit.code.into()),
        layout_version: commit.layout.0,
        stripes: commit.stripes.iter().enumerate().map(stripe).collect(),
        media_type: commit.media_type.clone(),
        encryption: Some(encryption_message(
            &commit.encryption,
            Some(commit.write_id),
        )),
        strict: commit.strict,
        coordinator: commit.coordinator.clone(),
    }
}

fn parse_commit<E: From<InvalidField>>(
    message: v1::Commit,
    resolve: Resolve<'_, E>,
) -> Result<CommitRecord, E> {
    let mut stripes = Vec::with_capacity(message.stripes.len());
    for stripe in &message.stripes {
        let placement = match (stripe.placement, stripe.volumes.is_empty()) {
            (0, _) => parse_volume_ids("stripes.volumes", &stripe.volumes)?,
            (id, true) => resolve(PlacementId(id))?,
            (_, false) => {
                return Err(InvalidField::new(
                    "stripes",
                    "must not have both a placement and volumes",
                )
                .into());
            }
        };
        stripes.push(StripeRecord {
            stripe_bytes: stripe.stripe_bytes,
            shard_root: Digest(parse_fixed("stripes.shard_root", &stripe.shard_root)?),
            placement,
            persisted: stripe.persisted,
            salt: parse_fixed("stripes.salt", &stripe.salt)?,
        });
    }
    let write_id = WriteId(parse_fixed("write_id", &message.write_id)?);
    Ok(CommitRecord {
        write_id,
        key: parse("key", message.key)?,
        size_bytes: message.size_bytes,
        content_id: Digest(parse_fixed("content_id", &message.content_id)?),
        profile: parse_text("profile", &message.profile)?,
        profile_version: message.profile_version,
        code: parse("code", message.code)?,
        layout: LayoutVersion(message.layout_version),
        stripes,
        media_type: message.media_type,
        encryption: parse_encryption(required("encryption", message.encryption)?, Some(write_id))?,
        strict: message.strict,
        coordinator: message.coordinator,
    })
}

impl From<&Deletion> for v1::Deletion {
    fn from(deletion: &Deletion) -> Self {
        Self {
            index: deletion.index.0,
            origin: Some((&deletion.origin).into()),
        }
    }
}

impl TryFrom<v1::Deletion> for Deletion {
    type Error = InvalidField;
    fn try_from(message: v1::Deletion) -> Parsed<Self> {
        Ok(Self {
            index: LogIndex(message.index),
            origin: parse("origin", message.origin)?,
        })
    }
}

/// Converts the relocation state of a stripe to its message.
pub fn relocation_message(stripe: StripeIndex, relocation: &Relocation) -> v1::MovedStripe {
    v1::MovedStripe {
        stripe: stripe.0,
        index: relocation.index.0,
        shards: relocation.former.keys().map(|shard| shard.0).collect(),
        volumes: encode_volume_ids(relocation.former.values()),
    }
}

/// Parses the relocation state of a stripe.
pub fn parse_relocation(message: &v1::MovedStripe) -> Parsed<(StripeIndex, Relocation)> {
    let volumes = parse_volume_ids("moved.volumes", &message.volumes)?;
    if volumes.len() != message.shards.len() {
        return Err(InvalidField::new(
            "moved",
            "must contain the same number of shards and volumes",
        ));
    }
    let former = message
        .shards
        .iter()
        .map(|shard| ShardIndex(*shard))
        .zip(volumes)
        .collect();
    Ok((
        StripeIndex(message.stripe),
        Relocation {
            index: LogIndex(message.index),
            former,
        },
    ))
}

/// Converts a version to its message. `encoding` selects how its stripes refer to their volumes.
pub fn stored_version_message(
    committed: &CommittedVersion,
    encoding: &PlacementEncoding<'_>,
) -> v1::StoredVersion {
    v1::StoredVersion {
        commit: Some(commit_message(&committed.commit, encoding)),
        version: committed.version.0,
        highest_version: committed.highest_version.map(|highest| highest.0),
        settings: Some(committed.settings.clone())
            .filter(|settings| *settings != v1::VersionSettings::default()),
        durability: failure_set_messages(&committed.durability),
        degraded: committed.degraded,
        durability_target: failure_set_messages(committed.durability_target.failures()),
        term: committed.term.0,
        index: committed.index.0,
        time_millis: committed.time.0,
        origin: Some((&committed.origin).into()),
        moved: committed
            .relocations
            .iter()
            .map(|(stripe, relocation)| relocation_message(*stripe, relocation))
            .collect(),
        deleted: committed.deleted.as_ref().map(v1::Deletion::from),
        details: committed.details.as_deref().map(v1::Details::from),
    }
}

/// Parses a version, using the callback to resolve placement IDs to volumes.
pub fn parse_stored_version<E: From<InvalidField>>(
    message: v1::StoredVersion,
    resolve: Resolve<'_, E>,
) -> Result<CommittedVersion, E> {
    Ok(CommittedVersion {
        commit: parse_commit(required("commit", message.commit)?, resolve)?,
        version: VersionNumber(message.version),
        highest_version: message.highest_version.map(VersionNumber),
        settings: message.settings.unwrap_or_default(),
        durability: parse_all("durability", message.durability)?,
        degraded: message.degraded,
        durability_target: parse_durability_target("durability_target", message.durability_target)?,
        term: Term(message.term),
        index: LogIndex(message.index),
        time: WallMillis(message.time_millis),
        origin: parse("origin", message.origin)?,
        relocations: message
            .moved
            .iter()
            .map(parse_relocation)
            .collect::<Result<_, _>>()?,
        deleted: message
            .deleted
            .map(Deletion::try_from)
            .transpose()
            .map_err(|error| error.within("deleted"))?,
        details: message
            .details
            .map(Details::try_from)
            .transpose()
            .map_err(|error| error.within("details"))?
            .map(Arc::new),
    })
}

impl From<&CommittedVersion> for v1::StoredVersion {
    fn from(committed: &CommittedVersion) -> Self {
        stored_version_message(committed, &PlacementEncoding::ByVolumes)
    }
}

impl TryFrom<v1::StoredVersion> for CommittedVersion {
    type Error = InvalidField;
    fn try_from(message: v1::StoredVersion) -> Parsed<Self> {
        parse_stored_version(message, &mut reject_placement_ids)
    }
}

impl From<&CommitRecord> for v1::Commit {
    fn from(commit: &CommitRecord) -> Self {
        commit_message(commit, &PlacementEncoding::ByVolumes)
    }
}

impl TryFrom<v1::Commit> for CommitRecord {
    type Error = InvalidField;
    fn try_from(message: v1::Commit) -> Parsed<Self> {
        parse_commit(message, &mut reject_placement_ids)
    }
}

impl From<&StripePlacement> for v1::StripePlacement {
    fn from(stripe: &StripePlacement) -> Self {
        let shard = |(shard, site, volume): &(u8, SiteName, VolumeId)| v1::ShardLocation {
            shard: (*shard).into(),
            site: site.to_string(),
            volume: copy_bytes(&volume.0),
        };
        Self {
            shard_root: copy_bytes(&stripe.shard_root.0),
            shards: stripe.shards.iter().map(shard).collect(),
        }
    }
}

impl TryFrom<v1::StripePlacement> for StripePlacement {
    type Error = InvalidField;
    fn try_from(message: v1::StripePlacement) -> Parsed<Self> {
        let shard = |location: &v1::ShardLocation| {
            let volume = VolumeId(parse_fixed("shards.volume", &location.volume)?);
            Ok((
                parse_u8("shards.shard", location.shard)?,
                parse_text("shards.site", &location.site)?,
                volume,
            ))
        };
        Ok(Self {
            shard_root: Digest(parse_fixed("shard_root", &message.shard_root)?),
            shards: message.shards.iter().map(shard).collect::<Parsed<_>>()?,
        })
    }
}

impl From<&Receipt> for v1::Receipt {
    fn from(receipt: &Receipt) -> Self {
        Self {
            cluster: copy_bytes(&receipt.cluster.0),
            key: Some((&receipt.key).into()),
            version: receipt.version.0,
            write_id: copy_bytes(&receipt.write_id.0),
            size_bytes: receipt.size_bytes,
            digest: copy_bytes(&receipt.digest.0),
            profile: receipt.profile.to_string(),
            profile_version: receipt.profile_version,
            code: Some(receipt.code.into()),
            durability_target: failure_set_messages(receipt.durability_target.failures()),
            durability: failure_set_messages(&receipt.durability),
            degraded: receipt.degraded,
            stripes: receipt
                .stripes
                .iter()
                .map(v1::StripePlacement::from)
                .collect(),
            layout_version: receipt.layout.0,
            term: receipt.term.0,
            index: receipt.index.0,
            time_millis: receipt.time.0,
            signed_millis: receipt.signing_time.map(|time| time.0),
            single_provider: receipt
                .single_provider
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
            coordinator: receipt.coordinator.clone(),
        }
    }
}

impl TryFrom<v1::Receipt> for Receipt {
    type Error = InvalidField;
    fn try_from(message: v1::Receipt) -> Parsed<Self> {
        Ok(Self {
            cluster: ClusterId(parse_fixed("cluster", &message.cluster)?),
            key: parse("key", message.key)?,
            version: VersionNumber(message.version),
            write_id: WriteId(parse_fixed("write_id", &message.write_id)?),
            size_bytes: message.size_bytes,
            digest: Digest(parse_fixed("digest", &message.digest)?),
            profile: parse_text("profile", &message.profile)?,
            profile_version: message.profile_version,
            code: parse("code", message.code)?,
            durability_target: parse_durability_target(
                "durability_target",
                message.durability_target,
            )?,
            durability: parse_all("durability", message.durability)?,
            degraded: message.degraded,
            stripes: parse_all("stripes", message.stripes)?,
            layout: LayoutVersion(message.layout_version),
            term: Term(message.term),
            index: LogIndex(message.index),
            time: WallMillis(message.time_millis),
            signing_time: message.signed_millis.map(WallMillis),
            single_provider: (!message.single_provider.is_empty())
                .then(|| parse_text("single_provider", &message.single_provider))
                .transpose()?,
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
        Self {
            study,
            bucket,
            objects: row.objects,
            size_bytes: row.size_bytes,
            changed_index: row.changed_index.0,
        }
    }
}

impl TryFrom<v1::Collection> for CollectionRow {
    type Error = InvalidField;
    fn try_from(message: v1::Collection) -> Parsed<Self> {
        let collection = match (message.study.as_str(), message.bucket.as_str()) {
            (study, "") => Collection::Study(parse_text("study", study)?),
            ("", bucket) => Collection::Bucket(parse_text("bucket", bucket)?),
            _ => {
                return Err(InvalidField::new(
                    "bucket",
                    "must not be set together with a study",
                ));
            }
        };
        Ok(Self {
            collection,
            objects: message.objects,
            size_bytes: message.size_bytes,
            changed_index: LogIndex(message.changed_index),
        })
    }
}

impl From<&Page> for v1::ListResponse {
    fn from(page: &Page) -> Self {
        Self {
            collections: page.collections.iter().map(v1::Collection::from).collect(),
            stored: page.versions.iter().map(v1::StoredVersion::from).collect(),
            next_page_token: copy_bytes(&page.next_page_token),
        }
    }
}

impl TryFrom<v1::ListResponse> for Page {
    type Error = InvalidField;
    fn try_from(message: v1::ListResponse) -> Parsed<Self> {
        Ok(Self {
            collections: parse_all("collections", message.collections)?,
            versions: parse_all("stored", message.stored)?,
            next_page_token: message.next_page_token.to_vec(),
        })
    }
}
