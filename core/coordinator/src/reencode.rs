//! Re-encoding reads a stored version, writes it again with another profile, and replaces the old encoding.
//!
//! It uses an ordinary [`Download`], which verifies every byte, and an ordinary [`Upload`] with a new write ID, which is
//! durable before anything is proposed. Only the last step differs: it proposes `Replace` instead of a commit.
//!
//! **Invariants.**
//! - A plain re-encoding decrypts nothing and needs no key. It is proposed only if each stripe, encoded as before, has the
//!   Merkle root in the record, and the new shards meet the profile's durability target. The catalog checks the target
//!   again, and rejects the replacement if the record has changed.
//! - A move between tiers may also compress or expand the content. It is proposed only after every durable shard of the
//!   new encoding has been verified, and the content read from those shards alone matches the original.
//! - The content keeps its key, so its metadata, key rotation and erasure are unaffected. The key of each stripe is derived
//!   from the data that it encrypts. Without keys only the erasure code changes, and the stored bytes are compared.
//! - After a crash at any point, the version is either unchanged or replaced. The sweep collects the shards of an
//!   uncommitted encoding, and the tombstone that the replacement wrote removes the old shards.
//! - At most three stripes are being read and three are being written. Data that has been read waits for write memory. A
//!   caller that runs several re-encodings concurrently must provide read memory for all of them, at most twice the content
//!   of each stripe. Otherwise two of them could each wait for memory that the other holds.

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
    form::{Packing, Source},
    get::Download,
    pace::Pace,
    put::Upload,
    verify::{ShardFinding, verify_unsealed},
};

/// So much of the beginning of a content decides whether it is compressed: all of most images.
const SAMPLE_BYTES: usize = 4 << 20;

/// What became of a re-encoding.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Recoded {
    /// The version is kept as this record says from now on.
    Replaced(Box<CommittedVersion>),
    /// Deleted or re-encoded by another meanwhile: look again.
    Outdated,
    /// The catalog refused it; the version is as it was. Another try may do if the cluster changes.
    Refused(Rejection),
    /// There was nothing to do.
    Unchanged,
}

impl Recoded {
    fn unknown(profile: &ProfileName) -> Self {
        Self::Refused(Rejection::Unknown(format!("profile {profile}")))
    }
}

/// A version that can be opened.
struct Opened {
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
    pub(crate) async fn recode_paced(
        &self,
        sealed: &CommittedVersion,
        profile: &ProfileName,
        pace: Pace<'_>,
    ) -> Result<Recoded, RequestError> {
        let Some(code) = self.code_of(profile).await? else { return Ok(Recoded::unknown(profile)) };
        let copied = self.copy(&Arc::new(sealed.clone()), (profile, code), pace).await;
        let Some((seal, _)) = unless_gone(copied)? else { return Ok(Recoded::Outdated) };
        self.replace(Replace { seal, version: sealed.version, replaces: sealed.commit.write_id }).await
    }

    /// Moves a version to another profile and packing, and verifies the new encoding before it replaces the old one.
    pub(crate) async fn retier(
        &self,
        sealed: &CommittedVersion,
        (profile, packing): (&ProfileName, Packing),
        pace: Pace<'_>,
    ) -> Result<Recoded, RequestError> {
        let Some(code) = self.code_of(profile).await? else { return Ok(Recoded::unknown(profile)) };
        let old = Arc::new(sealed.clone());
        let opened = match self.committer.keyring() {
            Ok(keyring) => {
                let key = keyring.open(&old.commit.key, &old.commit.encryption)?;
                Some(Opened { key, digest: keyring.details(&old.commit)?.digest })
            }
            Err(_) => None,
        };
        let written = async {
            if let Some(opened) = opened.as_ref().filter(|_| packing != Packing::of(&old.commit))
                && let Some(seal) = self.repack(&old, opened, (profile, code, packing), pace).await?
            {
                return Ok(Some((seal, opened.digest)));
            }
            if old.commit.profile == *profile {
                return Ok(None);
            }
            let (seal, of_stored) = self.copy(&old, (profile, code), pace).await?;
            Ok(Some((seal, opened.as_ref().map_or(of_stored, |opened| opened.digest))))
        };
        let (seal, digest) = match unless_gone(written.await)? {
            Some(Some(written)) => written,
            Some(None) => return Ok(Recoded::Unchanged),
            None => return Ok(Recoded::Outdated),
        };
        let new = CommittedVersion { commit: seal, moved: Default::default(), ..sealed.clone() };
        self.read_back(&new, opened.map(|opened| opened.key), digest, pace).await?;
        self.replace(Replace { seal: new.commit, version: sealed.version, replaces: sealed.commit.write_id }).await
    }

    /// That of the profile's newest version, not that of a layout from a moment ago: this write is long.
    async fn code_of(&self, profile: &ProfileName) -> Result<Option<Code>, RequestError> {
        Ok(self.committer.cluster.refresh_layout().await?.profiles.get(profile).map(|profile| profile.code))
    }

    /// Writes the stored bytes again; answers as [`pour`].
    async fn copy(
        &self,
        old: &Arc<CommittedVersion>,
        (profile, code): (&ProfileName, Code),
        pace: Pace<'_>,
    ) -> Result<(CommitRecord, Digest), RequestError> {
        let upload = Upload::again(
            self.committer.clone(),
            Source::Stored(old.clone()),
            profile.clone(),
            self.committer.cluster.new_write_id(),
        );
        pour(Download::stored(self.committer.cluster.clone(), old.clone()), upload, code, pace).await
    }

    async fn replace(&self, replace: Replace) -> Result<Recoded, RequestError> {
        let outcomes = self.committer.propose(vec![Command::Replace(Box::new(replace))]).await?;
        match outcomes.into_iter().next() {
            Some(Outcome::Sealed { sealed, .. }) if sealed.deleted.is_none() => {
                self.committer.cluster.wrote(&sealed.commit.key, sealed.index);
                Ok(Recoded::Replaced(sealed))
            }
            Some(Outcome::Sealed { .. } | Outcome::Rejected(Rejection::Changed(_) | Rejection::NotFound(_))) => {
                Ok(Recoded::Outdated)
            }
            Some(Outcome::Rejected(rejection)) => {
                // The catalog knows better than the cached layout: see it before the next try.
                let _ = self.committer.cluster.refresh_layout().await;
                Ok(Recoded::Refused(rejection))
            }
            _ => Err(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                "internal error: unexpected response to a re-encode commit",
            )),
        }
    }

    /// Writes the content again, packed otherwise. `None` when compressing does not pay: then nothing was written.
    async fn repack(
        &self,
        old: &Arc<CommittedVersion>,
        opened: &Opened,
        (profile, code, packing): (&ProfileName, Code, Packing),
        pace: Pace<'_>,
    ) -> Result<Option<CommitRecord>, RequestError> {
        let mut download = Download::new(self.committer.cluster.clone(), (**old).clone(), opened.key.clone(), 0, None)?;
        let source = Source::Opened { old: old.clone(), key: opened.key.clone(), digest: opened.digest, packing };
        let mut upload =
            Upload::again(self.committer.clone(), source, profile.clone(), self.committer.cluster.new_write_id());
        if packing == Packing::Compressed {
            let mut sample = Vec::new();
            while sample.len() < SAMPLE_BYTES
                && let Some(piece) = download.next().await
            {
                let piece = piece?;
                pace(piece.len() as u64).await?;
                sample.extend_from_slice(&piece);
            }
            let sample = Bytes::from(sample);
            let judged = sample.clone();
            let pays = move || compress(&judged).len() * 10 < judged.len() * 9;
            let stopping = || RequestError::new(Class::Retry, ErrorCode::ShuttingDown, "this process is shutting down");
            if !blocking(self.committer.cluster.env.as_ref(), pays).await.ok_or_else(stopping)? {
                return Ok(None);
            }
            pace((sample.len() * code.total() / code.data()) as u64).await?;
            upload.write(sample).await?;
        }
        Ok(Some(pour(download, upload, code, pace).await?.0))
    }

    /// Proves an encoding that the catalog does not name yet. `digest` is of its content, or without `key` of its stored bytes.
    async fn read_back(
        &self,
        new: &CommittedVersion,
        key: Option<ContentKey>,
        digest: Digest,
        pace: Pace<'_>,
    ) -> Result<(), RequestError> {
        let unproven = |why: String| {
            let text = format!(
                "cannot verify the re-encoded copy (write ID {}), so the existing copy was kept: {why}",
                new.commit.write_id
            );
            RequestError::new(Class::Retry, ErrorCode::ReencodeFailed, text)
        };
        let shared = Arc::new(new.clone());
        for check in verify_unsealed(&self.committer.cluster, &shared, pace).await? {
            // One that was never called durable is not counted on: `apply` judges the contract without it.
            if let ShardFinding::Away(why) | ShardFinding::Damaged(why) = check.finding {
                return Err(unproven(format!(
                    "shard {}/{} on volume {}: {why}",
                    check.stripe, check.shard, check.volume
                )));
            }
        }
        let download = match key {
            Some(key) => Download::new(self.committer.cluster.clone(), new.clone(), key, 0, None)?,
            None => Download::stored(self.committer.cluster.clone(), shared),
        };
        let (mut download, mut hasher) = (download.without_renewal(), blake3::Hasher::new());
        while let Some(piece) = download.next().await {
            // Without its message, which has the key of the object.
            let piece = piece.map_err(|fault| unproven(format!("reading the copy failed with {}", fault.code)))?;
            pace(piece.len() as u64).await?;
            hasher.update(&piece);
        }
        if *hasher.finalize().as_bytes() == digest.0 {
            Ok(())
        } else {
            Err(unproven("the digest of the copy does not match the original".to_owned()))
        }
    }
}

/// Writes all that is left of `download`, and waits until it is durable. Answers its seal, and the BLAKE3 of what it has passed on.
async fn pour(
    mut download: Download,
    mut upload: Upload,
    code: Code,
    pace: Pace<'_>,
) -> Result<(CommitRecord, Digest), RequestError> {
    let mut hasher = blake3::Hasher::new();
    while let Some(piece) = download.next().await {
        let piece = piece?;
        let written = (piece.len() * code.total()).div_ceil(code.data());
        pace((piece.len() + written) as u64).await?;
        hasher.update(&piece);
        upload.write(piece).await?;
    }
    // Without this, a download at its end holds the memory of its last piece.
    drop(download);
    Ok((upload.complete().await?.0, Digest(*hasher.finalize().as_bytes())))
}

/// `None` when what was to be read is gone.
fn unless_gone<T>(result: Result<T, RequestError>) -> Result<Option<T>, RequestError> {
    match result {
        Err(fault) if fault.class == Class::NotFound => Ok(None),
        result => result.map(Some),
    }
}
