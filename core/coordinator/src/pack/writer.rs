//! Writes a pack from existing versions or from new content.
//!
//! # Invariants
//!
//! - The extent of a copied version is unchanged, and decodes to the digest in its record.
//! - In addition to the coordinator's memory budget, a writer holds one stripe, one batch of
//!   content, the sources that are read ahead, the manifest and the compressed excerpts.

use std::{mem::take, sync::Arc};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use pacsvault_keys::{Keyring, WriteEncryptor, pack as pack_keys};
use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion, command::Attribute},
    documents::PACK,
    encryption::{PackState, Salt},
    ids::{Collection, Digest, ObjectKey, ProfileName, Tenant, VersionNumber, WallMillis},
    pack::{MANIFEST_BYTES_MAX, MEMBERS_MAX, PackManifest, PackMember},
    shard::ObjectLabel,
};
use pacsvault_ports::{
    env::blocking,
    peer::{Class, ErrorCode, RequestError},
};

use super::read_ahead::ReadAhead;
use crate::{
    cluster::shutdown_error,
    compressor::{BATCH_BYTES, CompressedMember, Compressor},
    coordinator::Coordinator,
    member_reader::corrupt_pack_error,
    pack_format::{self, MemberRead},
    put::{random_data_key, resolve_profile},
    stripe_writer::{StoredStripe, StripePlan, StripeWriter, compute},
    throttle::Throttle,
};

/// The study or bucket and the durability of a new pack.
#[derive(Debug, Clone)]
pub struct PackOptions {
    pub tenant: Tenant,
    pub collection: Collection,
    /// The storage profile, or `None` for the default profile. If it has a pack profile that can
    /// meet its durability target, that profile is used instead.
    pub profile: Option<ProfileName>,
    /// Whether to fail if the pack does not meet the profile's durability target.
    pub strict: bool,
}

/// An instance that is not stored yet.
#[derive(Clone)]
pub struct NewMember {
    pub key: ObjectKey,
    pub media_type: String,
    /// The DICOM attributes to index for search.
    pub attributes: Vec<Attribute>,
    /// The expected BLAKE3 digest of the content.
    pub declared_digest: Option<Digest>,
}

/// A pack whose shards are durable, but which the catalog does not know yet.
#[derive(Debug, Clone)]
pub struct WrittenPack {
    pub commit: CommitRecord,
    pub manifest: PackManifest,
}

/// The side on which adding a member failed.
enum MemberError {
    Source(RequestError),
    Pack(RequestError),
}

/// A pack that is being written. Members must be added in ascending order of key and version.
///
/// After an error or a canceled call, the writer rejects all further calls. Dropping it abandons
/// the pack, whose shards garbage collection then frees.
pub struct PackWriter<'a> {
    coordinator: Coordinator,
    keyring: Arc<Keyring>,
    encryptor: WriteEncryptor,
    /// Selects the key generation, so that equal shared attributes have equal ciphertexts.
    started_at: WallMillis,
    throttle: Throttle<'a>,
    compressor: Box<Compressor>,
    /// The plaintext of the stripe that is being filled.
    buffer: Vec<u8>,
    stripes: StripeWriter,
    manifest: PackManifest,
    /// The number of members whose content was started. It exceeds the number of members in the
    /// manifest if one of them was not completed.
    started_members: usize,
}

impl<'a> PackWriter<'a> {
    /// Starts a pack. `throttle` is charged for the input of each member, at least once per MiB,
    /// and for the shard bytes of each stripe.
    ///
    /// # Errors
    ///
    /// Fails if the profile does not exist or the keys of the tenant are unavailable.
    pub async fn begin(
        coordinator: &Coordinator,
        options: PackOptions,
        throttle: Throttle<'a>,
    ) -> Result<Self, RequestError> {
        let cluster = &coordinator.committer.cluster;
        // A stale profile would be noticed only after the entire pack has been written.
        let layout = cluster.recent_layout().await?;
        let requested = resolve_profile(cluster, options.profile.as_ref()).await?;
        // While object storage is unavailable, an import keeps its full redundancy on disks.
        let profile = requested
            .pack_profile
            .as_ref()
            .and_then(|name| layout.profiles.get(name))
            .filter(|preferred| {
                coordinator
                    .check_target_achievable(&layout, preferred)
                    .is_ok()
            })
            .cloned()
            .unwrap_or(requested);
        let keyring = cluster.options.keys.for_write()?;
        let write_id = cluster.new_write_id();
        let started_at = cluster.env.wall();
        let encryptor = pack_keys::begin_pack(
            &keyring,
            &options.tenant,
            &options.collection,
            write_id,
            random_data_key(cluster.env.as_ref()),
        )?;

        let plan = StripePlan {
            write_id,
            profile,
            strict: options.strict,
            key: encryptor.catalog_key().clone(),
        };
        Ok(Self {
            coordinator: coordinator.clone(),
            keyring,
            encryptor,
            buffer: Vec::new(),
            started_at,
            throttle,
            compressor: Box::default(),
            stripes: StripeWriter::new(cluster.clone(), plan),
            manifest: PackManifest::default(),
            started_members: 0,
        })
    }

    /// Copies stored versions, which may be loose or members of other packs.
    ///
    /// # Errors
    ///
    /// Fails if a version is unreadable or does not match its digest, or if the pack cannot be
    /// stored. The message contains no object keys.
    pub async fn add_versions(&mut self, sources: &[CommittedVersion]) -> Result<(), RequestError> {
        let mut read_ahead = ReadAhead::default();
        for (index, source) in sources.iter().enumerate() {
            match self.copy_first(&mut read_ahead, &sources[index..]).await {
                Ok(()) => {}
                Err(MemberError::Pack(error)) => return Err(error),
                Err(MemberError::Source(error)) => {
                    let message = format!(
                        "cannot read an instance from write {} for packing: {}",
                        source.commit.write_id, error.code
                    );
                    return Err(RequestError { message, ..error });
                }
            }
        }
        Ok(())
    }

    /// Adds a new instance as version 1, and returns the digest of its content.
    ///
    /// # Errors
    ///
    /// Returns the errors of `content`. Also fails if the content does not match its declared
    /// digest, the attributes are too long, or the pack cannot be stored.
    pub async fn add_new(
        &mut self,
        member: NewMember,
        content: impl Stream<Item = Result<Bytes, RequestError>> + Send,
    ) -> Result<Digest, RequestError> {
        self.begin_member()?;
        let mut content = content.boxed();
        while let Some(piece) = content.next().await {
            let mut piece = piece?;
            while !piece.is_empty() {
                self.compress(piece.split_to(piece.len().min(BATCH_BYTES)))
                    .await?;
            }
        }
        let mut rest = Vec::new();
        let compressed = self.compressor.end_member(&mut rest);
        self.write(&rest).await?;
        if member
            .declared_digest
            .is_some_and(|declared| declared != compressed.digest)
        {
            return Err(digest_mismatch(Class::Reject));
        }
        let description = pack_keys::NewMember {
            key: &member.key,
            size_bytes: compressed.size_bytes,
            digest: compressed.digest,
            attributes: &member.attributes,
            extent: compressed.extent,
        };
        let metadata =
            pack_keys::new_member(&self.keyring, &self.encryptor.content_key, &description)?;
        self.manifest.members.push(PackMember {
            key: member.key,
            version: VersionNumber(1),
            time: self.started_at,
            source: None,
            size_bytes: compressed.size_bytes,
            content_id: metadata.content_id,
            media_type: member.media_type,
            extent: compressed.extent,
            details: metadata.details,
            study: metadata.study,
            series: metadata.series,
        });
        Ok(compressed.digest)
    }

    /// Replaces the times of the members that have been added, in order.
    pub fn backdate(&mut self, times: &[WallMillis]) {
        for (member, time) in self.manifest.members.iter_mut().zip(times) {
            member.time = *time;
        }
    }

    /// Stores the rest of the pack and waits until it is durable. Nothing is proposed.
    ///
    /// # Errors
    ///
    /// Returns `PV-OBJECT-TOO-LARGE` if the manifest exceeds its limit. Also fails if the members
    /// are not instances of the study in ascending order, or if the pack cannot be stored.
    pub async fn finish(mut self) -> Result<WrittenPack, RequestError> {
        self.check_complete()?;
        let manifest = take(&mut self.manifest);
        let encoded_manifest = manifest.encode();
        if encoded_manifest.len() > MANIFEST_BYTES_MAX {
            let message = format!(
                "the manifest exceeds the limit of {MANIFEST_BYTES_MAX} bytes; store fewer instances \
                 in one pack"
            );
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::ObjectTooLarge,
                message,
            ));
        }
        let compressor = take(&mut self.compressor);
        let env = self.coordinator.committer.cluster.env.as_ref();
        let tail = blocking(env, move || compressor.finish())
            .await
            .ok_or_else(shutdown_error)?;
        self.write(&tail).await?;
        self.send_content(true).await?;
        let (size_bytes, digest) = self.stripes.plaintext();
        let (content_id, mut encryption) = self
            .encryptor
            .commit_metadata(digest, size_bytes, size_bytes);
        encryption.pack_state = PackState::Standalone;
        let profile = &self.stripes.plan.profile;
        let object = ObjectLabel {
            size_bytes,
            content_id,
            profile: profile.name.clone(),
            profile_version: profile.version,
            media_type: PACK.to_owned(),
            coordinator: self.coordinator.committer.signer_name(),
            encryption,
        };
        let reservation = self
            .stripes
            .admit(encoded_manifest.len(), self.throttle)
            .await?;
        let stripe = StoredStripe {
            bytes: encoded_manifest,
            salt: Salt::default(),
        };
        self.stripes
            .send(stripe, Some(object.clone()), reservation)
            .await?;
        let commit = Box::pin(self.stripes.finish(object)).await?;
        manifest
            .validate(&commit)
            .map_err(|reason| invalid_pack(&reason))?;
        Ok(WrittenPack { commit, manifest })
    }

    fn check_complete(&self) -> Result<(), RequestError> {
        if self.started_members == self.manifest.members.len() {
            Ok(())
        } else {
            Err(invalid_pack("an earlier member was not completed"))
        }
    }

    fn begin_member(&mut self) -> Result<(), RequestError> {
        self.check_complete()?;
        self.started_members += 1;
        if self.started_members > MEMBERS_MAX {
            return Err(invalid_pack(&format!(
                "it has more than {MEMBERS_MAX} members"
            )));
        }
        Ok(())
    }

    /// Copies the first of the `remaining` sources.
    async fn copy_first(
        &mut self,
        read_ahead: &mut ReadAhead,
        remaining: &[CommittedVersion],
    ) -> Result<(), MemberError> {
        self.begin_member().map_err(MemberError::Pack)?;
        let source = &remaining[0];
        let commit = &source.commit;
        let extent = read_ahead
            .open_first(&self.coordinator, remaining)
            .map_err(MemberError::Source)?;
        let compressed = self.copy_extent(commit, extent).await?;
        let expected = self
            .coordinator
            .committer
            .details(source)
            .map_err(MemberError::Source)?;
        if compressed.digest != expected.digest {
            return Err(MemberError::Source(digest_mismatch(Class::Corrupt)));
        }
        let details = pack_keys::member_details(
            &self.keyring,
            &self.encryptor.content_key,
            commit,
            compressed.extent,
        )
        .map_err(|error| MemberError::Source(error.into()))?;
        self.manifest.members.push(PackMember {
            key: commit.key.clone(),
            version: source.version,
            time: source.time,
            source: Some(commit.write_id),
            size_bytes: commit.size_bytes,
            content_id: commit.content_id,
            media_type: commit.media_type.clone(),
            extent: compressed.extent,
            details,
            study: commit.encryption.study.clone(),
            series: commit.encryption.series.clone(),
        });
        Ok(())
    }

    /// Appends the extent of `source` unchanged. It is decoded only for its digest and its excerpt.
    async fn copy_extent(
        &mut self,
        source: &CommitRecord,
        mut extent: impl Stream<Item = Result<Bytes, RequestError>> + Unpin,
    ) -> Result<CompressedMember, MemberError> {
        let corrupt = |error: pack_format::Error| {
            MemberError::Source(corrupt_pack_error(source.write_id, error))
        };
        let length = source.encryption.extent.length;
        let read = MemberRead::new(source.size_bytes, length, 0..source.size_bytes);
        let (_, mut decoder) = read.and_then(|read| read.start(&[])).map_err(corrupt)?;
        while let Some(piece) = extent.next().await {
            for blocks in piece.map_err(MemberError::Source)?.chunks(BATCH_BYTES) {
                (self.throttle)(blocks.len() as u64)
                    .await
                    .map_err(MemberError::Pack)?;
                decoder.push(blocks);
                let mut compressor = take(&mut self.compressor);
                let decode = move || {
                    while let Some(content) = decoder.pop()? {
                        compressor.push_copied(&content);
                    }
                    Ok((compressor, decoder))
                };
                let decoded =
                    blocking(self.coordinator.committer.cluster.env.as_ref(), decode).await;
                (self.compressor, decoder) = decoded
                    .ok_or_else(|| MemberError::Pack(shutdown_error()))?
                    .map_err(corrupt)?;
                self.write(blocks).await.map_err(MemberError::Pack)?;
            }
        }
        decoder.finish().map_err(corrupt)?;
        Ok(self.compressor.end_copied_member(length))
    }

    /// Appends one batch of a new member.
    async fn compress(&mut self, batch: Bytes) -> Result<(), RequestError> {
        (self.throttle)(batch.len() as u64).await?;
        let mut compressor = take(&mut self.compressor);
        let cluster = &self.coordinator.committer.cluster;
        let (compressor, blocks) = compute(cluster, batch.len(), move || {
            let mut blocks = Vec::with_capacity(batch.len());
            compressor.push(&batch, &mut blocks);
            (compressor, blocks)
        })
        .await?;
        self.compressor = compressor;
        self.write(&blocks).await
    }

    /// Appends plaintext. A full stripe is sent only when more follows, because the last content
    /// stripe is encrypted differently.
    async fn write(&mut self, mut plaintext: &[u8]) -> Result<(), RequestError> {
        let capacity = self.stripes.capacity();
        while !plaintext.is_empty() {
            if self.buffer.len() == capacity {
                Box::pin(self.send_content(false)).await?;
            }
            let free_bytes = capacity - self.buffer.len();
            let (piece, rest) = plaintext.split_at(free_bytes.min(plaintext.len()));
            // Growing the buffer copies it, so a large one is allocated once.
            if self.stripes.plaintext().0 > 0 || self.buffer.len() + piece.len() > capacity / 4 {
                self.buffer.reserve_exact(free_bytes);
            }
            self.buffer.extend_from_slice(piece);
            plaintext = rest;
        }
        Ok(())
    }

    async fn send_content(&mut self, is_last: bool) -> Result<(), RequestError> {
        let plaintext = take(&mut self.buffer);
        let reservation = self.stripes.admit(plaintext.len(), self.throttle).await?;
        let stripe = self
            .stripes
            .encrypt(&self.encryptor.content_key, plaintext, is_last)
            .await?;
        self.stripes.send(stripe, None, reservation).await
    }
}

fn digest_mismatch(class: Class) -> RequestError {
    let message = "the content of an instance does not match its digest; nothing was stored";
    RequestError::new(class, ErrorCode::DigestMismatch, message)
}

fn invalid_pack(reason: &str) -> RequestError {
    let message = format!("cannot write the pack: {reason}; nothing was stored");
    RequestError::new(Class::Reject, ErrorCode::InvalidArgument, message)
}
