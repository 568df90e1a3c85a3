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
//! - The record that readers will get for each member decrypts to the details of the original.
//! - Each extent decodes to the digest of the original, and its block table is correct.
//! - Each excerpt equals the content of its member.

use std::sync::Arc;

use bytes::Bytes;
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion},
    encryption::{content_bytes, stored_bytes},
    ids::StripeIndex,
    limits::STRIPE_BYTES_MAX,
    pack::{PackManifest, PackMember},
};
use pacsvault_ports::{
    env::blocking,
    peer::{Class, ErrorCode, RequestError},
};

use super::content_check::{ContentCheck, ExpectedMember};
use crate::{
    cluster::shutdown_error,
    coordinator::Coordinator,
    decrypt::Decryptor,
    read_back::{VerifyError, read_back_stripe},
    stripe_reader::StripeSource,
    throttle::Throttle,
};

/// The largest accepted size of the excerpts and the trailer. A writer stops at about 32 MiB.
const TAIL_BYTES_MAX: u64 = 40 << 20;
/// The number of stored bytes that are checked between two calls of the throttle.
const STEP_BYTES: usize = 1 << 20;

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
    let commit = &pack.commit;
    let members_end = check_structure(commit, manifest).map_err(VerifyError::Invalid)?;
    let key = keyring
        .unwrap_content_key(&commit.key, &commit.encryption)
        .map_err(|error| key_error(error, "the data key"))?;
    let source = StripeSource::new(cluster.clone(), Arc::new(pack.clone()), Some(key.clone()));
    let check_records = {
        let pack = source.committed.clone();
        let manifest = manifest.clone();
        let originals = originals.to_vec();
        move || check_members(&keyring, &pack.commit, &manifest, &originals)
    };
    let members = blocking(cluster.env.as_ref(), check_records)
        .await
        .ok_or_else(shutdown_error)??;
    let tail = read_tail(&source, members_end).await?;
    let mut pass = Box::new(ContentPass {
        pack: source.committed.clone(),
        decryptor: Decryptor::new(key),
        check: ContentCheck::new(members, members_end, tail).map_err(VerifyError::Invalid)?,
    });
    let mut stripe = StripeIndex(0);
    for _ in commit.content_stripes() {
        let mut stored = read_back_stripe(cluster, &source.committed, stripe, throttle).await?;
        while !stored.is_empty() {
            // The bytes have been charged, but a throttle may also limit the use of the CPU.
            throttle(0).await?;
            let step = stored.split_to(STEP_BYTES.min(stored.len()));
            let check = move || pass.push(step).map(|()| pass);
            pass = blocking(cluster.env.as_ref(), check)
                .await
                .ok_or_else(shutdown_error)??;
        }
        stripe.0 += 1;
    }
    pass.check.finish().map_err(VerifyError::Invalid)?;
    let stored_manifest = read_back_stripe(cluster, &source.committed, stripe, throttle).await?;
    if !PackManifest::decode(&stored_manifest).is_ok_and(|stored| stored == *manifest) {
        let reason = "the manifest stripe differs from the manifest in the catalog";
        return Err(VerifyError::Invalid(reason.to_owned()));
    }
    Ok(())
}

/// Decrypts and checks the content stripes in order.
struct ContentPass {
    pack: Arc<CommittedVersion>,
    decryptor: Decryptor,
    check: ContentCheck,
}

impl ContentPass {
    fn push(&mut self, stored: Bytes) -> Result<(), VerifyError> {
        let plaintext = self
            .decryptor
            .decrypt(&self.pack.commit, stored)
            .map_err(|error| key_error(error, "the content"))?;
        self.check.push(&plaintext).map_err(VerifyError::Invalid)
    }
}

/// Checks the sizes and offsets on which the other checks rely, and returns the end of the last
/// extent.
fn check_structure(pack: &CommitRecord, manifest: &PackManifest) -> Result<u64, String> {
    manifest.validate(pack)?;
    let has_valid_stripes = pack.stripes.iter().all(|stripe| {
        stripe.stripe_bytes <= STRIPE_BYTES_MAX && stripe.placement.len() == pack.code.total()
    });
    // Range reads skip a frame without content, and would then lose their position.
    let has_no_empty_frames = pack.content_stripes().iter().all(|stripe| {
        let length = content_bytes(stripe.stripe_bytes.min(STRIPE_BYTES_MAX));
        length > 0 && stored_bytes(length) == stripe.stripe_bytes
    });
    if !has_valid_stripes || !has_no_empty_frames || pack.plaintext_bytes() != pack.size_bytes {
        return Err("the stripes do not match the size of the pack".to_owned());
    }
    let mut members_end = 0;
    for member in &manifest.members {
        if member.extent.offset != members_end {
            return Err(format!(
                "the bytes at offset {members_end} belong to no member"
            ));
        }
        members_end = member.extent.range().end;
    }
    if pack.size_bytes - members_end > TAIL_BYTES_MAX {
        return Err(format!("the excerpts exceed {TAIL_BYTES_MAX} bytes"));
    }
    Ok(members_end)
}

/// Compares the metadata of each member with its original, and returns the expected content.
fn check_members(
    keyring: &Keyring,
    pack: &CommitRecord,
    manifest: &PackManifest,
    originals: &[Option<CommittedVersion>],
) -> Result<Vec<ExpectedMember>, VerifyError> {
    if originals.len() != manifest.members.len() {
        let message = "internal error: the originals do not correspond to the members of the pack";
        return Err(RequestError::new(Class::Bug, ErrorCode::Internal, message).into());
    }
    keyring
        .decrypt_details(pack)
        .map_err(|error| key_error(error, "the details of the pack"))?;
    let mut expected = Vec::new();
    for (index, (member, original)) in manifest.members.iter().zip(originals).enumerate() {
        let details = keyring
            .decrypt_details(&member.to_commit(pack))
            .map_err(|error| key_error(error, &format!("the details of member {index}")))?;
        if let Some(original) = original {
            // Plaintexts are compared, because a key rotation may have rewrapped the original.
            let original_details = keyring
                .decrypt_details(&original.commit)
                .map_err(|error| key_error(error, &format!("the original of member {index}")))?;
            if !is_same_version(member, original) || details != original_details {
                let reason = format!("the metadata of member {index} differs from the original");
                return Err(VerifyError::Invalid(reason));
            }
        }
        expected.push(ExpectedMember {
            extent: member.extent,
            size_bytes: member.size_bytes,
            digest: details.digest,
        });
    }
    Ok(expected)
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

/// Reads the plaintext that follows the last member.
async fn read_tail(source: &StripeSource, members_end: u64) -> Result<Bytes, VerifyError> {
    let tail = source.read(members_end..source.committed.commit.size_bytes);
    tail.bytes().await.map_err(|failure| {
        let error = failure.for_current_record();
        // The original message contains the study UID.
        let message = format!("cannot read the end of the pack: {}", error.code);
        if matches!(
            error.code,
            ErrorCode::DecryptionFailed | ErrorCode::ShardsMissing
        ) {
            VerifyError::Invalid(message)
        } else {
            VerifyError::Unavailable(RequestError { message, ..error })
        }
    })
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
