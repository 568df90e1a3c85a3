//! Re-encoding reads a stored version, writes it again with another profile, and replaces the old
//! encoding.
//!
//! It uses an ordinary [`Download`], which verifies every byte, and an ordinary [`Upload`] with a
//! new write ID, which is durable before anything is proposed. Only the last step differs: it
//! proposes `Replace` instead of a commit.
//!
//! # Invariants
//!
//! - A re-encoding decrypts nothing and needs no key. It is proposed only if encoding each
//!   stripe with the old erasure code reproduces the Merkle root in the record, and if the new
//!   shards meet the profile's durability target. The catalog checks the target again, and rejects
//!   the replacement if the record has changed.
//! - For a pack, and for a move to another profile, every durable shard of the new encoding is read
//!   back first, and the bytes in those shards must equal the bytes that were copied. The content
//!   stripes of a pack are interleaved again for the new number of data shards.
//! - The content keeps its key, so its metadata, key rotation and erasure are unaffected.
//! - After a crash at any point, the version is either unchanged or replaced. Garbage collection
//!   frees the shards of an uncommitted encoding, and the tombstone that the replacement wrote
//!   removes the old shards.
//! - With `Options::background`, at most three stripes are being read and three are being written.
//!   Data that has been read waits for write memory. A caller that runs several re-encodings
//!   concurrently must provide read memory for all of them. Each stripe that is being read needs up
//!   to twice its size. Otherwise two of them could each wait for memory that the other has
//!   reserved.

use std::sync::Arc;

use pacsvault_model::{
    catalog::{Command, CommitRecord, CommittedVersion, Outcome, Rejection, Replace},
    ids::{Digest, ProfileName, StripeIndex},
    layout::profile::Code,
    pack::{is_member, is_pack},
};
use pacsvault_ports::{
    env::blocking,
    peer::{Class, ErrorCode, RequestError},
};

use crate::{
    cluster::shutdown_error,
    commit::Committer,
    get::Download,
    put::Upload,
    read_back::{VerifyError, read_back_stripe},
    throttle::Throttle,
};

/// The outcome of a re-encoding.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum ReencodeOutcome {
    /// The version now has this record.
    Replaced(Box<CommittedVersion>),
    /// The version was concurrently deleted or re-encoded. The caller should look it up again.
    Outdated,
    /// The replacement was rejected and the version is unchanged. A retry may succeed after the
    /// cluster changes.
    Rejected(Rejection),
}

impl ReencodeOutcome {
    fn unknown_profile(profile: &ProfileName) -> Self {
        Self::Rejected(Rejection::Unknown(format!("profile {profile}")))
    }
}

/// Replaces the encoding of stored versions.
#[derive(Clone)]
pub(crate) struct Reencoder {
    committer: Committer,
}

impl Reencoder {
    pub(crate) fn new(committer: Committer) -> Self {
        Self { committer }
    }

    /// Re-encodes a version with the newest version of `profile`, without decrypting it.
    pub(crate) async fn reencode_throttled(
        &self,
        committed: &CommittedVersion,
        profile: &ProfileName,
        throttle: Throttle<'_>,
    ) -> Result<ReencodeOutcome, RequestError> {
        if is_member(&committed.commit) {
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::InvalidArgument,
                "cannot re-encode a single member of a pack; change the profile of its study",
            ));
        }
        let Some(code) = self.current_code(profile).await? else {
            return Ok(ReencodeOutcome::unknown_profile(profile));
        };
        let copied = self
            .copy_ciphertext(&Arc::new(committed.clone()), profile, code, throttle)
            .await;
        let Some((commit, digest)) = none_if_not_found(copied)? else {
            return Ok(ReencodeOutcome::Outdated);
        };
        if is_pack(&commit) || commit.profile != committed.commit.profile {
            let new = Arc::new(CommittedVersion {
                commit: commit.clone(),
                relocations: Default::default(),
                ..committed.clone()
            });
            self.verify_new_encoding(&new, digest, throttle).await?;
        }
        self.replace(Replace {
            commit,
            version: committed.version,
            replaces: committed.commit.write_id,
        })
        .await
    }

    /// Returns the erasure code of the newest version of `profile`. The layout is refreshed first,
    /// to avoid starting a long write with a stale profile.
    async fn current_code(&self, profile: &ProfileName) -> Result<Option<Code>, RequestError> {
        Ok(self
            .committer
            .cluster
            .refresh_layout()
            .await?
            .profiles
            .get(profile)
            .map(|profile| profile.code))
    }

    /// Copies the stored bytes to a new encoding. Returns the same values as [`pipe`].
    async fn copy_ciphertext(
        &self,
        old: &Arc<CommittedVersion>,
        profile: &ProfileName,
        code: Code,
        throttle: Throttle<'_>,
    ) -> Result<(CommitRecord, Digest), RequestError> {
        let upload = Upload::for_reencode(
            self.committer.clone(),
            old.clone(),
            profile.clone(),
            self.committer.cluster.new_write_id(),
        );
        pipe(
            Download::ciphertext(self.committer.cluster.clone(), old.clone()),
            upload,
            code,
            throttle,
        )
        .await
    }

    async fn replace(&self, replace: Replace) -> Result<ReencodeOutcome, RequestError> {
        let outcomes = self
            .committer
            .propose(vec![Command::Replace(Box::new(replace))])
            .await?;
        match outcomes.into_iter().next() {
            Some(Outcome::Committed {
                version: committed, ..
            }) if committed.deleted.is_none() => {
                self.committer
                    .cluster
                    .record_write(&committed.commit.key, committed.index);
                Ok(ReencodeOutcome::Replaced(committed))
            }
            Some(
                Outcome::Committed { .. }
                | Outcome::Rejected(Rejection::Changed(_) | Rejection::NotFound(_)),
            ) => Ok(ReencodeOutcome::Outdated),
            Some(Outcome::Rejected(rejection)) => {
                // The rejection may be due to a stale cached layout, so refresh it before the
                // caller retries.
                let _ = self.committer.cluster.refresh_layout().await;
                Ok(ReencodeOutcome::Rejected(rejection))
            }
            _ => Err(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                "internal error: unexpected response to a re-encode commit",
            )),
        }
    }

    /// Verifies an encoding that is not in the catalog yet. `digest` covers the stored bytes.
    async fn verify_new_encoding(
        &self,
        new: &Arc<CommittedVersion>,
        digest: Digest,
        throttle: Throttle<'_>,
    ) -> Result<(), RequestError> {
        let verification_error = |reason: String| {
            let message = format!(
                "cannot verify the re-encoded copy (write ID {}), so the existing copy was kept: \
                 {reason}",
                new.commit.write_id
            );
            RequestError::new(Class::Retry, ErrorCode::ReencodeFailed, message)
        };
        let cluster = &self.committer.cluster;
        let mut hasher = Box::new(blake3::Hasher::new());
        for (index, _) in (0_u32..).zip(&new.commit.stripes) {
            let stored = match read_back_stripe(cluster, new, StripeIndex(index), throttle).await {
                Ok(stored) => stored,
                Err(VerifyError::Invalid(reason)) => return Err(verification_error(reason)),
                Err(VerifyError::Unavailable(error)) => return Err(error),
            };
            let hash = move || {
                hasher.update(&stored);
                hasher
            };
            hasher = blocking(cluster.env.as_ref(), hash)
                .await
                .ok_or_else(shutdown_error)?;
        }
        if *hasher.finalize().as_bytes() == digest.0 {
            Ok(())
        } else {
            Err(verification_error(
                "the digest of the copy does not match the original".to_owned(),
            ))
        }
    }
}

/// Copies the remainder of `download` into `upload` and waits until it is durable. Returns the
/// commit record and the BLAKE3 digest of the copied bytes.
async fn pipe(
    mut download: Download,
    mut upload: Upload,
    code: Code,
    throttle: Throttle<'_>,
) -> Result<(CommitRecord, Digest), RequestError> {
    let mut hasher = blake3::Hasher::new();
    while let Some(piece) = download.next().await {
        let piece = piece?;
        let written = (piece.len() * code.total()).div_ceil(code.data());
        throttle((piece.len() + written) as u64).await?;
        hasher.update(&piece);
        upload.write(piece).await?;
    }
    // A finished download would otherwise keep the memory of its last piece reserved.
    drop(download);
    Ok((
        upload.finish_uncommitted().await?.0,
        Digest(*hasher.finalize().as_bytes()),
    ))
}

/// Maps a `NotFound` error to `None`.
fn none_if_not_found<T>(result: Result<T, RequestError>) -> Result<Option<T>, RequestError> {
    match result {
        Err(error) if error.class == Class::NotFound => Ok(None),
        result => result.map(Some),
    }
}
