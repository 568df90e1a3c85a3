//! Writes a pack from existing versions or from new content.
//!
//! # Invariants
//!
//! - The encrypted sections of a copied version are unchanged.
//! - The first section of an extent starts at a row, so that a later pack can join it. Each further
//!   section starts a stripe, which has its salt.
//! - In addition to the coordinator's memory budget, a writer holds one stripe, one section of new
//!   content, the stripes that it copies from, the manifest and the compressed excerpts.

use std::{mem::take, sync::Arc};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use pacsvault_keys::{Keyring, WriteEncryptor, pack as pack_keys};
use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion, command::Attribute},
    documents::PACK,
    encryption::{PackExtent, PackState, Salt, content_bytes},
    ids::{Collection, Digest, ObjectKey, ProfileName, Tenant, VersionNumber, WallMillis},
    limits::STRIPE_BYTES_MAX,
    pack::{MANIFEST_BYTES_MAX, MEMBERS_MAX, PackManifest, PackMember, is_member},
    shard::ObjectLabel,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use super::{
    join::{JoinedStripe, padded_bytes},
    sources::{SourceSection, StoredExcerpts, copy_sections, source_error, visit_excerpts},
};
use crate::{
    compressor::{BATCH_BYTES, Compressor},
    coordinator::Coordinator,
    encrypt::{ExtentEncryptor, excerpt_stripe},
    memory::to_usize,
    pack_format::ExcerptWriter,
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

/// The stripe that is being filled.
#[derive(Default)]
struct OpenStripe {
    stripe_bytes: u64,
    salt: Salt,
    /// The sections of new members, at their positions.
    bytes: Vec<u8>,
    sources: Vec<SourceSection>,
}

/// A new member whose extent is being written.
#[derive(Default)]
struct OpenExtent {
    /// The plaintext that has not been encrypted yet.
    plaintext: Vec<u8>,
    encryptor: ExtentEncryptor,
    /// The position of the first section in the pack.
    offset: Option<u64>,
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
    open: OpenStripe,
    /// The total size of the stripes before `open`.
    closed_bytes: u64,
    /// See [`CommitRecord::plaintext_bytes`].
    size_bytes: u64,
    stripes: StripeWriter,
    excerpts: ExcerptWriter,
    /// The excerpts of the versions that have been joined, until they are added to `excerpts`.
    joined_excerpts: StoredExcerpts,
    manifest: PackManifest,
    /// Set during a call, so that it stays set if the call fails or is canceled.
    is_interrupted: bool,
}

impl<'a> PackWriter<'a> {
    /// Starts a pack. `throttle` is charged for the input of each member, and for the shard
    /// bytes of each stripe that this process encodes.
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
            open: OpenStripe::default(),
            closed_bytes: 0,
            size_bytes: 0,
            started_at,
            throttle,
            excerpts: ExcerptWriter::default(),
            joined_excerpts: StoredExcerpts::new(),
            stripes: StripeWriter::new(cluster.clone(), plan),
            manifest: PackManifest::default(),
            is_interrupted: false,
        })
    }

    /// Copies stored versions, which may be loose or members of other packs.
    ///
    /// # Errors
    ///
    /// Fails if a version is unreadable, or if the pack cannot be stored. The message contains no
    /// object keys.
    pub async fn add_versions(&mut self, sources: &[CommittedVersion]) -> Result<(), RequestError> {
        self.begin_members(sources.len())?;
        let first = self.manifest.members.len();
        for source in sources {
            self.add_version(source).await?;
        }
        Box::pin(self.close_stripe()).await?;
        let members = &self.manifest.members[first..];
        let excerpts = &mut self.excerpts;
        visit_excerpts(
            &self.coordinator,
            sources,
            &take(&mut self.joined_excerpts),
            self.throttle,
            |position, pieces| {
                // An excerpt that exceeds a limit is omitted, and readers use the content instead.
                excerpts.add(members[position].extent.offset, &pieces);
            },
        )
        .await?;
        self.is_interrupted = false;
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
        self.begin_members(1)?;
        let cluster = self.coordinator.committer.cluster.clone();
        let mut compressor = Box::<Compressor>::default();
        let mut open = OpenExtent::default();
        let mut content = content.boxed();
        while let Some(piece) = content.next().await {
            let mut piece = piece?;
            while !piece.is_empty() {
                let batch = piece.split_to(piece.len().min(BATCH_BYTES));
                (self.throttle)(batch.len() as u64).await?;
                let mut plaintext = take(&mut open.plaintext);
                (compressor, open.plaintext) = compute(&cluster, batch.len(), move || {
                    compressor.push(&batch, &mut plaintext);
                    (compressor, plaintext)
                })
                .await?;
                self.add_sections(&mut open, false).await?;
            }
        }
        let compressed = compressor.finish(&mut open.plaintext);
        if member
            .declared_digest
            .is_some_and(|declared| declared != compressed.digest)
        {
            let message =
                "the content of an instance does not match its digest; nothing was stored";
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::DigestMismatch,
                message,
            ));
        }
        self.add_sections(&mut open, true).await?;
        let (offset, extent_key) = open
            .offset
            .zip(open.encryptor.key)
            .expect("an extent has a section");
        let extent = PackExtent {
            offset,
            length: compressed.extent_bytes,
        };
        self.excerpts.add(offset, &compressed.excerpt);
        let description = pack_keys::NewMember {
            key: &member.key,
            size_bytes: compressed.size_bytes,
            digest: compressed.digest,
            attributes: &member.attributes,
            extent,
            extent_key: &extent_key,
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
            extent,
            details: metadata.details,
            study: metadata.study,
            series: metadata.series,
        });
        self.is_interrupted = false;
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
        self.begin_members(0)?;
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
        Box::pin(self.close_stripe()).await?;
        let excerpts = take(&mut self.excerpts).finish();
        let stripe = excerpt_stripe(&self.encryptor.content_key, &excerpts);
        let size_bytes = self.size_bytes + excerpts.len() as u64;
        self.send(stripe, None).await?;
        let digest = Digest::of(&encoded_manifest);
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
        let stripe = StoredStripe {
            bytes: encoded_manifest,
            salt: Salt::default(),
        };
        self.send(stripe, Some(object.clone())).await?;
        let commit = Box::pin(self.stripes.finish(object)).await?;
        manifest
            .validate(&commit)
            .map_err(|reason| invalid_pack(&reason))?;
        Ok(WrittenPack { commit, manifest })
    }

    fn begin_members(&mut self, count: usize) -> Result<(), RequestError> {
        if std::mem::replace(&mut self.is_interrupted, true) {
            return Err(invalid_pack("an earlier member was not completed"));
        }
        if self.manifest.members.len() + count > MEMBERS_MAX {
            return Err(invalid_pack(&format!(
                "it has more than {MEMBERS_MAX} members"
            )));
        }
        Ok(())
    }

    async fn add_version(&mut self, source: &CommittedVersion) -> Result<(), RequestError> {
        let commit = &source.commit;
        let version = Arc::new(source.clone());
        let mut extent = commit.encryption.extent;
        (self.throttle)(extent.length).await?;
        for section in commit.extent_sections() {
            // Stripes of an earlier pack are kept apart, so that each is joined on its own volumes.
            let placement = &commit.stripes[section.stripe.0 as usize].placement;
            let previous = self.open.sources.last();
            if previous.is_some_and(|previous| previous.stripe().placement != *placement)
                && is_member(commit)
                && to_usize(self.open.stripe_bytes) > self.stripes.capacity() / 2
            {
                Box::pin(self.close_stripe()).await?;
            }
            let salt = section.required_salt();
            let offset = self
                .allocate(section.stored_bytes(), salt, section.is_last)
                .await?;
            if salt.is_none() {
                extent.offset = self.closed_bytes + offset;
            }
            self.open.sources.push(SourceSection {
                version: version.clone(),
                section,
                offset,
            });
        }
        let details =
            pack_keys::member_details(&self.keyring, &self.encryptor.content_key, commit, extent)
                .map_err(|error| source_error(source, error.into()))?;
        self.manifest.members.push(PackMember {
            key: commit.key.clone(),
            version: source.version,
            time: source.time,
            source: Some(commit.write_id),
            size_bytes: commit.size_bytes,
            content_id: commit.content_id,
            media_type: commit.media_type.clone(),
            extent,
            details,
            study: commit.encryption.study.clone(),
            series: commit.encryption.series.clone(),
        });
        Ok(())
    }

    /// Encrypts and adds each full section of `extent` that more plaintext follows, and the rest if it
    /// `is_complete`.
    async fn add_sections(
        &mut self,
        extent: &mut OpenExtent,
        is_complete: bool,
    ) -> Result<(), RequestError> {
        let cluster = self.coordinator.committer.cluster.clone();
        let capacity = self.stripes.capacity();
        while extent.plaintext.len() > capacity || (is_complete && !extent.plaintext.is_empty()) {
            let rest = extent
                .plaintext
                .split_off(extent.plaintext.len().min(capacity));
            let is_last = rest.is_empty();
            let plaintext = std::mem::replace(&mut extent.plaintext, rest);
            let key = &self.encryptor.content_key;
            let section = extent
                .encryptor
                .encrypt(&cluster, key, plaintext, is_last)
                .await?;
            let salt = extent.offset.map(|_| section.salt);
            let offset = self
                .allocate(section.bytes.len() as u64, salt, is_last)
                .await?;
            extent.offset.get_or_insert(self.closed_bytes + offset);
            let bytes = &mut self.open.bytes;
            // Growing the buffer copies it, so a large one is allocated once.
            if to_usize(self.open.stripe_bytes) > capacity / 4 {
                let stripe_bytes = to_usize(cluster.options.stripe_bytes);
                bytes.reserve_exact(stripe_bytes.saturating_sub(bytes.len()));
            }
            bytes.resize(to_usize(offset), 0);
            bytes.extend_from_slice(&section.bytes);
        }
        Ok(())
    }

    /// Makes room for a section, and returns its offset in the open stripe. `salt` is set unless it is the
    /// first section of its extent.
    async fn allocate(
        &mut self,
        stored_bytes: u64,
        salt: Option<Salt>,
        is_last: bool,
    ) -> Result<u64, RequestError> {
        let needed_bytes = padded_bytes(self.stripes.plan.profile.code, stored_bytes, is_last);
        let stripe_bytes_max = self.coordinator.committer.cluster.options.stripe_bytes;
        if salt.is_some() || self.open.stripe_bytes + needed_bytes > stripe_bytes_max {
            Box::pin(self.close_stripe()).await?;
            self.open.salt = salt.unwrap_or_default();
        }
        let offset = self.open.stripe_bytes;
        self.open.stripe_bytes = (offset + needed_bytes).min(STRIPE_BYTES_MAX);
        Ok(offset)
    }

    /// Stores the open stripe, unless it is empty.
    async fn close_stripe(&mut self) -> Result<(), RequestError> {
        let OpenStripe {
            stripe_bytes,
            salt,
            mut bytes,
            sources,
        } = take(&mut self.open);
        if stripe_bytes == 0 {
            return Ok(());
        }
        self.closed_bytes += stripe_bytes;
        self.size_bytes += content_bytes(stripe_bytes);
        let cluster = self.coordinator.committer.cluster.clone();
        let joined = JoinedStripe {
            sections: &sources,
            stripe_bytes,
        };
        let index = self.stripes.next_index();
        if let Some(record) = joined
            .write(
                &cluster,
                &self.stripes.plan,
                index,
                salt,
                &mut self.joined_excerpts,
            )
            .await?
        {
            return self.stripes.add_durable(record).await;
        }
        bytes.resize(to_usize(stripe_bytes), 0);
        copy_sections(&cluster, &sources, &mut bytes).await?;
        self.send(StoredStripe { bytes, salt }, None).await
    }

    async fn send(
        &mut self,
        stripe: StoredStripe,
        object: Option<ObjectLabel>,
    ) -> Result<(), RequestError> {
        let reservation = self
            .stripes
            .admit(stripe.bytes.len(), self.throttle)
            .await?;
        self.stripes.send(stripe, object, reservation).await
    }
}

fn invalid_pack(reason: &str) -> RequestError {
    let message = format!("cannot write the pack: {reason}; nothing was stored");
    RequestError::new(Class::Reject, ErrorCode::InvalidArgument, message)
}
