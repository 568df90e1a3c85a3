//! Re-encoding reads a stored version, writes it again with another profile, and replaces the old
//! encoding.
//!
//! It uses an ordinary [`Download`], which verifies every byte, and a [`StripeWriter`] with a
//! new write ID, which is durable before anything is proposed. Only the last step differs: it
//! proposes `Replace` instead of a commit.
//!
//! # Invariants
//!
//! - A re-encoding decrypts nothing and needs no key. It is proposed only if encoding each
//!   stripe with the old erasure code reproduces the Merkle root in the record, and if the new
//!   shards meet the profile's durability target. The catalog checks the target again, and rejects
//!   the replacement if the record has changed.
//! - The new encoding is read back first, and is compared only with the old record, so one node can
//!   check the work of another.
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

use bytes::Bytes;
use pacsvault_model::{
    catalog::{Command, CommitRecord, CommittedVersion, Outcome, Rejection, Replace},
    ids::{Digest, ProfileName, StripeIndex},
    interleave::interleave,
    layout::Profile,
    merkle,
    pack::is_member,
    shard::ObjectLabel,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError, rejection_to_error};

use crate::{
    commit::Committer,
    get::Download,
    memory::to_usize,
    read_back::{VerifyError, read_back_stripe},
    stripe_writer::{StoredStripe, StripePlan, StripeWriter, compute},
    throttle::Throttle,
};

/// Replaces the encoding of stored versions.
#[derive(Clone)]
pub struct Reencoder {
    committer: Committer,
}

impl Reencoder {
    pub(crate) fn new(committer: Committer) -> Self {
        Self { committer }
    }

    /// Writes a new encoding with the newest version of `profile`. Returns the command that would
    /// activate it, or `None` if the version is gone.
    ///
    /// # Errors
    ///
    /// Fails if the content cannot be read or written, or if `throttle` fails.
    pub async fn write(
        &self,
        committed: &CommittedVersion,
        profile: &ProfileName,
        throttle: Throttle<'_>,
    ) -> Result<Option<Replace>, RequestError> {
        if is_member(&committed.commit) {
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::InvalidArgument,
                "cannot re-encode a single member of a pack; change the profile of its study",
            ));
        }
        // A stale profile would be noticed only after a long write.
        let layout = self.committer.cluster.refresh_layout().await?;
        let Some(target) = layout.profiles.get(profile) else {
            let unknown = Rejection::Unknown(format!("profile {profile}"));
            return Err(rejection_to_error(&unknown));
        };
        let copied = self
            .copy_ciphertext(&Arc::new(committed.clone()), target, throttle)
            .await;
        Ok(none_if_not_found(copied)?.map(|commit| Replace {
            commit,
            version: committed.version,
            replaces: committed.commit.write_id,
        }))
    }

    /// Copies the stored bytes to a new, durable encoding. The stripes keep their boundaries, because
    /// each has its own key.
    async fn copy_ciphertext(
        &self,
        old: &Arc<CommittedVersion>,
        profile: &Profile,
        throttle: Throttle<'_>,
    ) -> Result<CommitRecord, RequestError> {
        let cluster = &self.committer.cluster;
        let commit = &old.commit;
        let plan = StripePlan {
            write_id: cluster.new_write_id(),
            key: commit.key.clone(),
            profile: profile.clone(),
            strict: true,
        };
        let object = ObjectLabel {
            size_bytes: commit.size_bytes,
            content_id: commit.content_id,
            profile: profile.name.clone(),
            profile_version: profile.version,
            media_type: commit.media_type.clone(),
            coordinator: self.committer.signer_name(),
            encryption: commit.encryption.clone(),
        };
        let mut stripes = StripeWriter::new(cluster.clone(), plan);
        let mut download = Download::ciphertext(cluster.clone(), old.clone());
        let mut piece = Bytes::new();
        for (count, record) in (1..).zip(&commit.stripes) {
            let size = to_usize(record.stripe_bytes);
            let mut bytes = Vec::with_capacity(size);
            while bytes.len() < size {
                if piece.is_empty() {
                    piece = download.next().await.ok_or_else(|| {
                        let message = "internal error: a read ended before its last stripe";
                        RequestError::new(Class::Bug, ErrorCode::Internal, message)
                    })??;
                    throttle(piece.len() as u64).await?;
                }
                bytes.extend_from_slice(&piece.split_to(piece.len().min(size - bytes.len())));
            }
            let reservation = stripes.admit(size, throttle).await?;
            let label = (count == commit.stripes.len()).then(|| object.clone());
            let salt = record.salt;
            stripes
                .send(StoredStripe { bytes, salt }, label, reservation)
                .await?;
        }
        // A finished download would otherwise keep the memory of its last piece reserved.
        drop(download);
        stripes.finish(object).await
    }

    /// Proposes a verified replacement. The cluster accepts this only from the leader. Returns the
    /// new record, or `None` if the version has been deleted or replaced in the meantime.
    ///
    /// # Errors
    ///
    /// Fails if the proposal is rejected or its outcome is not known.
    pub async fn replace(
        &self,
        replace: Replace,
    ) -> Result<Option<CommittedVersion>, RequestError> {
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
                Ok(Some(*committed))
            }
            Some(
                Outcome::Committed { .. }
                | Outcome::Rejected(Rejection::Changed(_) | Rejection::NotFound(_)),
            ) => Ok(None),
            Some(Outcome::Rejected(rejection)) => {
                // The rejection may be due to a stale cached layout, so refresh it before the
                // caller retries.
                let _ = self.committer.cluster.refresh_layout().await;
                Err(rejection_to_error(&rejection))
            }
            _ => Err(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                "internal error: unexpected response to a re-encode commit",
            )),
        }
    }

    /// Verifies that the shards of `commit`, which is not in the catalog yet, store the same bytes
    /// as those of `old`.
    ///
    /// # Errors
    ///
    /// Returns `PV-REPAIR-FAILED` if they do not. Also fails if a volume is unavailable.
    pub async fn verify(
        &self,
        old: &CommittedVersion,
        commit: &CommitRecord,
        throttle: Throttle<'_>,
    ) -> Result<(), RequestError> {
        let verification_error = |reason: String| {
            let message = format!(
                "cannot verify the re-encoded copy (write ID {}), so the existing copy was kept: \
                 {reason}",
                commit.write_id
            );
            RequestError::new(Class::Retry, ErrorCode::RepairFailed, message)
        };
        let sizes = |commit: &CommitRecord| {
            Vec::from_iter(commit.stripes.iter().map(|stripe| stripe.stripe_bytes))
        };
        if sizes(&old.commit) != sizes(commit) {
            return Err(verification_error("its stripes differ in size".to_owned()));
        }
        let cluster = &self.committer.cluster;
        let new = Arc::new(CommittedVersion {
            commit: commit.clone(),
            relocations: Default::default(),
            ..old.clone()
        });
        for (index, record) in (0_u32..).zip(&old.commit.stripes) {
            let stored = match read_back_stripe(cluster, &new, StripeIndex(index), throttle).await {
                Ok(stored) => stored,
                Err(VerifyError::Invalid(reason)) => return Err(verification_error(reason)),
                Err(VerifyError::Unavailable(error)) => return Err(error),
            };
            let coder = cluster.coder(old.commit.code);
            let old_root = compute(cluster, stored.len(), move || {
                let shards = coder
                    .encode(interleave(coder.code(), &stored).into())
                    .ok()?;
                let digests: Vec<Digest> = shards.iter().map(|shard| Digest::of(shard)).collect();
                Some(merkle::root(&digests))
            });
            if old_root.await? != Some(record.shard_root) {
                let reason = format!("stripe {index} does not match the original");
                return Err(verification_error(reason));
            }
        }
        Ok(())
    }
}

/// Maps a `NotFound` error to `None`.
fn none_if_not_found<T>(result: Result<T, RequestError>) -> Result<Option<T>, RequestError> {
    match result {
        Err(error) if error.class == Class::NotFound => Ok(None),
        result => result.map(Some),
    }
}
