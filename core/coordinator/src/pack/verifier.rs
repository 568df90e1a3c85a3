//! Verifies a pending pack before the versions that it copies are released.
//!
//! The packer may be faulty or compromised, and it has the keys, so successful decryption proves
//! nothing. Everything is compared with the records of the original versions, which the caller must
//! take from its own catalog replica.
//!
//! # Invariants
//!
//! A pack is accepted only if all of the following hold:
//!
//! - Its shards, parity and labels are correct (see the `read_back` module).
//! - Its manifest stripe contains the given manifest, so catalog recovery finds the same members.
//! - The record that readers will get for each member has the details and the key of the original.
//! - The sections of each member have the stored bytes of the original, and only padding is between them.
//! - Each excerpt equals that of the original.
//!
//! For a joined stripe, each volume hashes the shards of the originals. A faulty volume can thus damage
//! only its own shard. Any other stripe is read back and compared with the originals.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion, Section},
    ids::StripeIndex,
    limits::{SHARDS_MAX, STRIPE_BYTES_MAX},
    pack::{PackManifest, PackMember},
};
use pacsvault_ports::{
    env::blocking,
    peer::{Class, ErrorCode, RequestError},
};

use super::{
    join::JoinedStripe,
    sources::{SourceSection, StoredExcerpts, copy_sections, visit_excerpts},
};
use crate::{
    cluster::{Cluster, shutdown_error},
    coordinator::Coordinator,
    decrypt::{Decryptor, Encrypted},
    memory::to_usize,
    pack_format::{self, Piece, Trailer},
    read_back::{VerifyError, check_shards, read_back_stripe},
    throttle::Throttle,
};

/// Verifies every shard of `pack`, and checks that the pack can replace `originals`.
///
/// `originals` has one entry for each member of `manifest`. An entry may be `None` only if the
/// catalog is certain to skip that member. `throttle` is charged for the shard bytes that are read.
///
/// # Errors
///
/// Returns [`VerifyError::Invalid`] if the pack must be discarded, and
/// [`VerifyError::Unavailable`] if a volume or a key is unavailable or `throttle` fails.
pub async fn verify_pack(
    coordinator: &Coordinator,
    pack: &CommittedVersion,
    manifest: &PackManifest,
    originals: &[Option<CommittedVersion>],
    throttle: Throttle<'_>,
) -> Result<(), VerifyError> {
    let cluster = &coordinator.committer.cluster;
    let keyring = coordinator.keyring()?;
    let pack = Arc::new(pack.clone());
    let check_records = {
        let keyring = keyring.clone();
        let pack = pack.clone();
        let manifest = manifest.clone();
        let originals = originals.to_vec();
        move || {
            check_structure(&pack.commit, &manifest).map_err(VerifyError::Invalid)?;
            check_members(&keyring, &pack.commit, &manifest, &originals)?;
            expected_stripes(&pack.commit, &manifest, originals).map_err(VerifyError::Invalid)
        }
    };
    let stripes = blocking(cluster.env.as_ref(), check_records)
        .await
        .ok_or_else(shutdown_error)??;
    let mut stripe = StripeIndex(0);
    let mut excerpts = StoredExcerpts::new();
    for sections in &stripes {
        check_stripe(cluster, &pack, stripe, sections, &mut excerpts, throttle).await?;
        stripe.0 += 1;
    }

    let mut expected = BTreeMap::new();
    let mut offsets = Vec::new();
    let mut sources = Vec::new();
    for (member, original) in manifest.members.iter().zip(originals) {
        expected.insert(member.extent.offset, None);
        offsets.extend(original.as_ref().map(|_| member.extent.offset));
        sources.extend(original.clone());
    }
    visit_excerpts(
        coordinator,
        &sources,
        &excerpts,
        throttle,
        |position, pieces| {
            expected.insert(offsets[position], Some(excerpt_digest(&pieces)));
        },
    )
    .await?;
    let stored = read_back_stripe(cluster, &pack, stripe, throttle).await?;
    let check = {
        let pack = pack.clone();
        move || check_excerpts(&keyring, &pack.commit, stored, &expected)
    };
    blocking(cluster.env.as_ref(), check)
        .await
        .ok_or_else(shutdown_error)??;

    stripe.0 += 1;
    let stored_manifest = read_back_stripe(cluster, &pack, stripe, throttle).await?;
    if !PackManifest::decode(&stored_manifest).is_ok_and(|stored| stored == *manifest) {
        let reason = "the manifest stripe differs from the manifest in the catalog";
        return Err(VerifyError::Invalid(reason.to_owned()));
    }
    Ok(())
}

/// Checks the sizes on which the other checks rely.
fn check_structure(pack: &CommitRecord, manifest: &PackManifest) -> Result<(), String> {
    manifest.validate(pack)?;
    let has_valid_stripes = pack.stripes.iter().all(|stripe| {
        stripe.stripe_bytes <= STRIPE_BYTES_MAX && stripe.placement.len() == pack.code.total()
    });
    if !has_valid_stripes || pack.plaintext_bytes() != pack.size_bytes {
        return Err("the stripes do not match the size of the pack".to_owned());
    }
    Ok(())
}

/// Checks that the members fill the stripes before the excerpts, and returns the sections of the originals
/// that each of those stripes must contain.
fn expected_stripes(
    pack: &CommitRecord,
    manifest: &PackManifest,
    originals: Vec<Option<CommittedVersion>>,
) -> Result<Vec<Vec<SourceSection>>, String> {
    let stripe_count = pack.content_stripes().len().saturating_sub(1);
    let mut stripes = Vec::from_iter((0..stripe_count).map(|_| Vec::new()));
    let mut ends = vec![0; stripe_count];
    let is_padding = |end: u64, next: u64| (end..end + SHARDS_MAX as u64).contains(&next);
    for (index, (member, original)) in manifest.members.iter().zip(originals).enumerate() {
        let commit = member.to_commit(pack);
        let sections = commit.extent_sections();
        for section in &sections {
            match ends.get_mut(section.stripe.0 as usize) {
                Some(end) if is_padding(*end, section.stored.start) => *end = section.stored.end,
                _ => return Err(format!("member {index} does not follow the previous one")),
            }
        }
        let Some(version) = original.map(Arc::new) else {
            continue;
        };
        let sources = version.commit.extent_sections();
        let shape = |section: &Section| {
            (
                section.plaintext.clone(),
                section.stored_bytes(),
                section.is_last,
                section.required_salt(),
            )
        };
        if !sections.iter().map(shape).eq(sources.iter().map(shape)) {
            return Err(format!(
                "the sections of member {index} differ from the original"
            ));
        }
        for (copy, section) in sections.iter().zip(sources) {
            stripes[copy.stripe.0 as usize].push(SourceSection {
                version: version.clone(),
                section,
                offset: copy.stored.start,
            });
        }
    }
    let mut filled = ends.iter().zip(&pack.stripes);
    if filled.any(|(end, stripe)| !is_padding(*end, stripe.stripe_bytes)) {
        return Err("the end of a stripe belongs to no member".to_owned());
    }
    Ok(stripes)
}

/// Checks that a stripe is intact and contains `sections`.
async fn check_stripe(
    cluster: &Arc<Cluster>,
    pack: &Arc<CommittedVersion>,
    stripe: StripeIndex,
    sections: &[SourceSection],
    excerpts: &mut StoredExcerpts,
    throttle: Throttle<'_>,
) -> Result<(), VerifyError> {
    let record = &pack.commit.stripes[stripe.0 as usize];
    let joined = JoinedStripe {
        sections,
        stripe_bytes: record.stripe_bytes,
    };
    throttle(record.stripe_bytes).await?;
    let layout = cluster.recent_layout().await?;
    if joined
        .has_root_of(cluster, &layout, &pack.commit, record, excerpts)
        .await
    {
        return check_shards(cluster, pack, stripe).await;
    }
    let stored = read_back_stripe(cluster, pack, stripe, throttle).await?;
    let mut expected = stored.to_vec();
    copy_sections(cluster, sections, &mut expected).await?;
    if expected != stored {
        return Err(VerifyError::Invalid(format!(
            "stripe {stripe} differs from the originals"
        )));
    }
    Ok(())
}

/// Checks the `stored` excerpt stripe. `expected` has the extent offset of each member and, if the
/// original is known, the digest of its excerpt.
fn check_excerpts(
    keyring: &Keyring,
    pack: &CommitRecord,
    stored: Bytes,
    expected: &BTreeMap<u64, Option<blake3::Hash>>,
) -> Result<(), VerifyError> {
    let plaintext = Encrypted::excerpts(keyring, pack)
        .and_then(|section| section.ok_or(pacsvault_keys::Error::DecryptionFailed))
        .and_then(|section| Decryptor::new(section).decrypt(stored))
        .map_err(|error| key_error(error, "the excerpts"))?;
    let invalid = |error: pack_format::Error| VerifyError::Invalid(error.to_string());
    let trailer = Trailer::parse(&plaintext, plaintext.len() as u64).map_err(invalid)?;
    for group in trailer.groups() {
        let compressed = &plaintext[to_usize(group.stored.start)..to_usize(group.stored.end)];
        for excerpt in group.decode(compressed).map_err(invalid)? {
            let problem = match expected.get(&excerpt.extent_offset) {
                None => "belongs to no member",
                Some(Some(digest)) if *digest != excerpt_digest(&excerpt.pieces) => {
                    "differs from the original"
                }
                Some(_) => continue,
            };
            return Err(VerifyError::Invalid(format!("an excerpt {problem}")));
        }
    }
    Ok(())
}

fn excerpt_digest(pieces: &[Piece]) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new();
    for piece in pieces {
        hasher.update(&piece.offset.to_be_bytes());
        hasher.update(&(piece.bytes.len() as u64).to_be_bytes());
        hasher.update(&piece.bytes);
    }
    hasher.finalize()
}

/// Compares the metadata of each member with its original.
fn check_members(
    keyring: &Keyring,
    pack: &CommitRecord,
    manifest: &PackManifest,
    originals: &[Option<CommittedVersion>],
) -> Result<(), VerifyError> {
    if originals.len() != manifest.members.len() {
        let message = "internal error: the originals do not correspond to the members of the pack";
        return Err(RequestError::new(Class::Bug, ErrorCode::Internal, message).into());
    }
    keyring
        .decrypt_details(pack)
        .map_err(|error| key_error(error, "the details of the pack"))?;
    // Plaintexts are compared, because a key rotation may have rewrapped the original.
    let decrypt = |commit: &CommitRecord| {
        Ok((
            keyring.decrypt_details(commit)?,
            keyring.extent_key(commit)?,
        ))
    };
    for (index, (member, original)) in manifest.members.iter().zip(originals).enumerate() {
        let decrypted = decrypt(&member.to_commit(pack))
            .map_err(|error| key_error(error, &format!("the details of member {index}")))?;
        if let Some(original) = original {
            let expected = decrypt(&original.commit)
                .map_err(|error| key_error(error, &format!("the original of member {index}")))?;
            if !is_same_version(member, original) || decrypted != expected {
                let reason = format!("the metadata of member {index} differs from the original");
                return Err(VerifyError::Invalid(reason));
            }
        }
    }
    Ok(())
}

fn is_same_version(member: &PackMember, original: &CommittedVersion) -> bool {
    let commit = &original.commit;
    member.key == commit.key
        && member.version == original.version
        && member.time == original.time
        && member.size_bytes == commit.size_bytes
        && member.content_id == commit.content_id
        && member.media_type == commit.media_type
}

/// Classifies a failure to decrypt `subject`. A key that this process lacks says nothing about the
/// pack.
fn key_error(error: pacsvault_keys::Error, subject: &str) -> VerifyError {
    if matches!(error, pacsvault_keys::Error::DecryptionFailed) {
        VerifyError::Invalid(format!("cannot decrypt {subject}"))
    } else {
        VerifyError::Unavailable(error.into())
    }
}
