//! Re-encoding reads a stored version, writes it again with another profile, and replaces the old
//! encoding.
//!
//! It uses an ordinary [`Download`], which verifies every byte, and an ordinary [`Upload`] with a
//! new write ID, which is durable before anything is proposed. Only the last step differs: it
//! proposes `Replace` instead of a commit.
//!
//! # Invariants
//!
//! - A plain re-encoding decrypts nothing and needs no key. It is proposed only if encoding each
//!   stripe with the old erasure code reproduces the Merkle root in the record, and if the new
//!   shards meet the profile's durability target. The catalog checks the target again, and rejects
//!   the replacement if the record has changed.
//! - A move between tiers may also compress or decompress the content. It is proposed only after
//!   every durable shard of the new encoding has been verified, and the content read from those
//!   shards alone matches the original.
//! - The content keeps its key, so its metadata, key rotation and erasure are unaffected. The key
//!   of each stripe also depends on the data that it encrypts, so repacked data gets a different
//!   stripe key. If this process has no keyring, a move between tiers changes only the erasure
//!   code, and is verified by comparing the encrypted bytes.
//! - After a crash at any point, the version is either unchanged or replaced. Garbage collection
//!   frees the shards of an uncommitted encoding, and the tombstone that the replacement wrote
//!   removes the old shards.
//! - With `Options::background`, at most three stripes are being read and three are being written.
//!   Data that has been read waits for write memory. A caller that runs several re-encodings
//!   concurrently must provide read memory for all of them. Each stripe that is being read needs up
//!   to twice its size. Otherwise two of them could each wait for memory that the other has
//!   reserved.

use std::sync::Arc;

use bytes::Bytes;
use pacsvault_keys::ContentKey;
use pacsvault_model::{
    catalog::{Command, CommitRecord, CommittedVersion, Outcome, Rejection, Replace},
    ids::{Digest, ProfileName},
    layout::profile::Code,
};
use pacsvault_ports::{
    env::blocking,
    peer::{Class, ErrorCode, RequestError},
};

use crate::{
    commit::Committer,
    compress::compress,
    encrypt::{Packing, ReencodeSource},
    get::Download,
    put::Upload,
    throttle::Throttle,
    verify::{ShardFinding, verify_uncommitted},
};

/// The length of the content prefix that is used to decide whether to compress. It covers most
/// images entirely.
const SAMPLE_BYTES: usize = 4 << 20;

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
    /// There was nothing to do.
    Unchanged,
}

impl ReencodeOutcome {
    fn unknown_profile(profile: &ProfileName) -> Self {
        Self::Rejected(Rejection::Unknown(format!("profile {profile}")))
    }
}

/// The data key and plaintext digest of a version.
struct ContentSecrets {
    key: ContentKey,
    digest: Digest,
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
        let Some(code) = self.current_code(profile).await? else {
            return Ok(ReencodeOutcome::unknown_profile(profile));
        };
        let copied = self
            .copy_ciphertext(&Arc::new(committed.clone()), profile, code, throttle)
            .await;
        let Some((commit, _)) = none_if_not_found(copied)? else {
            return Ok(ReencodeOutcome::Outdated);
        };
        self.replace(Replace {
            commit,
            version: committed.version,
            replaces: committed.commit.write_id,
        })
        .await
    }

    /// Moves a version to another profile and packing, and verifies the new encoding before it
    /// replaces the old one.
    pub(crate) async fn change_tier(
        &self,
        committed: &CommittedVersion,
        profile: &ProfileName,
        packing: Packing,
        throttle: Throttle<'_>,
    ) -> Result<ReencodeOutcome, RequestError> {
        let Some(code) = self.current_code(profile).await? else {
            return Ok(ReencodeOutcome::unknown_profile(profile));
        };
        let old = Arc::new(committed.clone());
        let secrets = match self.committer.keyring() {
            Ok(keyring) => {
                let key = keyring.unwrap_content_key(&old.commit.key, &old.commit.encryption)?;
                Some(ContentSecrets {
                    key,
                    digest: keyring.decrypt_details(&old.commit)?.digest,
                })
            }
            Err(_) => None,
        };
        let written = async {
            if let Some(secrets) = secrets
                .as_ref()
                .filter(|_| packing != Packing::from_commit(&old.commit))
                && let Some(commit) = self
                    .repack(&old, secrets, profile, code, packing, throttle)
                    .await?
            {
                return Ok(Some((commit, secrets.digest)));
            }
            if old.commit.profile == *profile {
                return Ok(None);
            }
            let (commit, ciphertext_digest) =
                self.copy_ciphertext(&old, profile, code, throttle).await?;
            Ok(Some((
                commit,
                secrets
                    .as_ref()
                    .map_or(ciphertext_digest, |secrets| secrets.digest),
            )))
        };
        let (commit, digest) = match none_if_not_found(written.await)? {
            Some(Some(written)) => written,
            Some(None) => return Ok(ReencodeOutcome::Unchanged),
            None => return Ok(ReencodeOutcome::Outdated),
        };
        let new = CommittedVersion {
            commit,
            relocations: Default::default(),
            ..committed.clone()
        };
        self.verify_new_encoding(&new, secrets.map(|secrets| secrets.key), digest, throttle)
            .await?;
        self.replace(Replace {
            commit: new.commit,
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
            ReencodeSource::Ciphertext(old.clone()),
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

    /// Rewrites the content with a different packing. Returns `None`, without writing anything, if
    /// compression would not save more than 10%.
    async fn repack(
        &self,
        old: &Arc<CommittedVersion>,
        secrets: &ContentSecrets,
        profile: &ProfileName,
        code: Code,
        packing: Packing,
        throttle: Throttle<'_>,
    ) -> Result<Option<CommitRecord>, RequestError> {
        let mut download = Download::new(
            self.committer.cluster.clone(),
            (**old).clone(),
            secrets.key.clone(),
            0,
            None,
        )?;
        let source = ReencodeSource::Plaintext {
            old: old.clone(),
            key: secrets.key.clone(),
            digest: secrets.digest,
            packing,
        };
        let mut upload = Upload::for_reencode(
            self.committer.clone(),
            source,
            profile.clone(),
            self.committer.cluster.new_write_id(),
        );
        if packing == Packing::Compressed {
            let mut sample = Vec::new();
            while sample.len() < SAMPLE_BYTES
                && let Some(piece) = download.next().await
            {
                let piece = piece?;
                throttle(piece.len() as u64).await?;
                sample.extend_from_slice(&piece);
            }
            let sample = Bytes::from(sample);
            let task_sample = sample.clone();
            let is_worthwhile = move || compress(&task_sample).len() * 10 < task_sample.len() * 9;
            let shutdown_error = || {
                RequestError::new(
                    Class::Retry,
                    ErrorCode::ShuttingDown,
                    "this process is shutting down",
                )
            };
            if !blocking(self.committer.cluster.env.as_ref(), is_worthwhile)
                .await
                .ok_or_else(shutdown_error)?
            {
                return Ok(None);
            }
            throttle((sample.len() * code.total() / code.data()) as u64).await?;
            upload.write(sample).await?;
        }
        Ok(Some(pipe(download, upload, code, throttle).await?.0))
    }

    /// Verifies an encoding that is not in the catalog yet. `digest` covers the plaintext or, if
    /// `key` is `None`, the stored bytes.
    async fn verify_new_encoding(
        &self,
        new: &CommittedVersion,
        key: Option<ContentKey>,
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
        let shared = Arc::new(new.clone());
        for check in verify_uncommitted(&self.committer.cluster, &shared, throttle).await? {
            // Ignore shards that were never acknowledged as durable. The catalog checks the
            // durability target without them.
            if let ShardFinding::Unreachable(reason) | ShardFinding::Corrupt(reason) = check.finding
            {
                return Err(verification_error(format!(
                    "shard {}/{} on volume {}: {reason}",
                    check.stripe, check.shard, check.volume
                )));
            }
        }
        let download = match key {
            Some(key) => Download::new(self.committer.cluster.clone(), new.clone(), key, 0, None)?,
            None => Download::ciphertext(self.committer.cluster.clone(), shared),
        };
        let mut download = download.without_record_refresh();
        let mut hasher = blake3::Hasher::new();
        while let Some(piece) = download.next().await {
            // Omit the error message, because it contains the object key.
            let piece = piece.map_err(|error| {
                verification_error(format!("reading the copy failed with {}", error.code))
            })?;
            throttle(piece.len() as u64).await?;
            hasher.update(&piece);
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
