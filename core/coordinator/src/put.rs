//! Compresses an upload, splits it into stripes, writes them to volumes, and commits the result.
//!
//! # Invariants
//!
//! - The stripe being filled reserves memory as its bytes arrive, not for its maximum size.
//! - The content digest covers exactly the bytes passed to [`Upload::write`].
//! - Each stripe is encrypted before it is erasure coded. Each write attempt has its own data key,
//!   because a client may send different bytes when it retries.

use std::{mem::take, sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_keys::WriteEncryptor;
use pacsvault_model::{
    encryption::{PackState, stored_bytes},
    ids::{ProfileName, WriteId},
    layout::Profile,
    limits::{MEDIA_TYPE_BYTES_MAX, OBJECT_BYTES_MAX, STANDALONE_BYTES_MIN},
    shard::ObjectLabel,
};
use pacsvault_ports::{
    env::{Env, MonoTime},
    peer::{Class, ErrorCode, RequestError},
};

use crate::{
    catalog_client::unknown_outcome,
    cluster::Cluster,
    commit::{Committer, CompletedWrite},
    compressor::{BATCH_BYTES, Compressed, Compressor},
    encrypt::{ExtentEncryptor, encrypt_excerpts, excerpt_stripe},
    memory::{
        ParkedHandle, PartialStripe, ReadReservation, WriteReservation, buffer_capacity, to_usize,
    },
    open_packs::{PackWriters, Slot},
    operations::Operation,
    pack_format::{BLOCK_BYTES, ExcerptWriter, extent_bytes_max},
    request::PutHeader,
    stripe_writer::{StoredStripe, StripePlan, StripeWriter, compute, too_large_error},
};

/// The excerpts of an upload can use this much memory outside the budget, and reserve more in steps
/// of this size.
const EXCERPT_STEP_BYTES: usize = 256 << 10;

/// A partial stripe becomes evictable if its writer sends nothing for this long.
const WRITER_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// A partial stripe also becomes evictable if a stripe's length of content takes this long to arrive,
/// which corresponds to about 2 Mbit/s.
const STRIPE_FILL_TIMEOUT: Duration = Duration::from_secs(60);

/// A write in progress.
pub struct Upload {
    committer: Committer,
    header: PutHeader,
    write_id: WriteId,
    packs: PackWriters,
    /// Set while the write can become a member of an open pack.
    slot: Option<Slot>,
    /// Created by the first write, which resolves the profile.
    output: Option<Box<Output>>,
    size_bytes: u64,
}

/// The compressed content of an upload, from the stripe that is being filled to the volumes.
struct Output {
    cluster: Arc<Cluster>,
    encryptor: WriteEncryptor,
    compressor: Box<Compressor>,
    excerpt_memory: Vec<ReadReservation>,
    extent: ExtentEncryptor,
    stripes: StripeWriter,
    partial: PartialStripe,
    /// The partial stripe between two calls of `write`.
    parked: Option<ParkedHandle<PartialStripe>>,
    /// The greatest plaintext size of a stripe of this upload.
    stripe_bytes_max: usize,
    /// Counts the content, to restart [`STRIPE_FILL_TIMEOUT`] after each stripe's length of it.
    timed_bytes: usize,
}

impl Upload {
    pub(crate) fn new(committer: Committer, packs: PackWriters, header: PutHeader) -> Self {
        let slot = header
            .unused_at
            .and_then(|unused_at| packs.begin(&committer, &header.key, unused_at));
        let new_write_id = || committer.cluster.new_write_id();
        Self {
            write_id: slot
                .as_ref()
                .map_or_else(new_write_id, |slot| slot.write_id),
            committer,
            header,
            packs,
            slot,
            output: None,
            size_bytes: 0,
        }
    }

    /// Returns the ID of this write attempt.
    pub fn write_id(&self) -> WriteId {
        self.write_id
    }

    /// Appends `bytes` to the content. Applies backpressure while it waits for memory or for
    /// earlier stripes.
    ///
    /// # Errors
    ///
    /// After any error, the write cannot succeed and the upload must be dropped. Nothing is visible
    /// to readers.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), RequestError> {
        if let Some(output) = &mut self.output {
            output.unpark()?;
        }
        let step = self.committer.cluster.operations.begin(Operation::Store);
        step.end(Box::pin(self.fill(bytes)).await)
    }

    async fn fill(&mut self, bytes: Bytes) -> Result<(), RequestError> {
        self.committer.cluster.catalog.isolation.check_connected()?;
        self.size_bytes += bytes.len() as u64;
        if let Some(declared) = self.header.declared_size_bytes
            && self.size_bytes > declared
        {
            let message = format!(
                "the content is longer than the declared size of {declared} bytes; nothing was \
                 stored"
            );
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::SizeMismatch,
                message,
            ));
        }
        if self.size_bytes > OBJECT_BYTES_MAX {
            return Err(too_large_error());
        }
        let output = self.take_output().await?;
        let output = self.output.insert(output);
        output.write(bytes).await?;
        output.park();
        Ok(())
    }

    /// Ends the content, waits for all stripes and commits the write. On success, the write is
    /// durable. Unless [`PutHeader::unused_at`] is set, it is also visible and has a signed receipt.
    ///
    /// # Errors
    ///
    /// If the class is `Unknown`, the write may have been stored, and it is safe to write the same
    /// content again. For all other classes, nothing is visible.
    pub async fn finish(self) -> Result<CompletedWrite, RequestError> {
        let operations = self.committer.cluster.operations.clone();
        let step = operations.begin(Operation::Store);
        let write = step.end(Box::pin(self.commit()).await)?;
        // The receipt of a duplicate describes the earlier write.
        operations.record_success(Operation::Store, write.created && write.receipt.degraded);
        Ok(write)
    }

    async fn commit(mut self) -> Result<CompletedWrite, RequestError> {
        let mut output = self.take_output().await?;
        let object = self.end_content(&mut output).await?;
        let result = self.acknowledge(output.stripes, object).await;
        result.map_err(|error| match error.class {
            Class::Unknown => error,
            // The recovery of the pack may find the shards.
            _ if self.slot.is_some() => unknown_outcome(&error),
            _ => error,
        })
    }

    /// Waits for the stripes, and commits the write unless an open pack will.
    async fn acknowledge(
        &mut self,
        mut stripes: StripeWriter,
        object: ObjectLabel,
    ) -> Result<CompletedWrite, RequestError> {
        let epochs = stripes.last_epochs().await?;
        let commit = stripes.finish(object).await?;
        let layout = self.committer.cluster.layout().await?;
        if let Some(slot) = &self.slot
            && let Some(version) = slot.acknowledge(&commit, &epochs, &layout)
        {
            return self
                .committer
                .acknowledge_without_signature(version, &layout);
        }
        self.committer.open_pack = self.packs.prepare_commit(&commit.key).await;
        let bucket = self.header.bucket.take();
        let write = self.committer.commit(commit, bucket, &layout).await?;
        if write.created && self.header.unused_at.is_some() {
            let now = self.committer.cluster.env.now().0;
            self.packs.offer_template(&write.committed, epochs, now);
        }
        Ok(write)
    }

    /// Checks the declared size and digest, sends the last stripe, and returns its label.
    async fn end_content(&mut self, output: &mut Output) -> Result<ObjectLabel, RequestError> {
        output.unpark()?;
        if let Some(declared) = self.header.declared_size_bytes
            && self.size_bytes != declared
        {
            let message = format!(
                "the content ended after {} bytes, but the declared size is {declared} bytes; \
                 nothing was stored",
                self.size_bytes
            );
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::SizeMismatch,
                message,
            ));
        }
        if let Some(late_attributes) = &self.header.late_attributes {
            output.encryptor = output
                .encryptor
                .with_attributes(late_attributes.get().map_or(&[], Vec::as_slice))?;
        }
        let member = output.compressor.finish(&mut output.partial.content);
        if member.size_bytes != self.size_bytes {
            let message = "an earlier part of the upload was interrupted; nothing was stored";
            return Err(RequestError::new(Class::Bug, ErrorCode::Internal, message));
        }
        let digest = member.digest;
        if let Some(declared) = self.header.declared_digest
            && declared != digest
        {
            let message = format!(
                "the BLAKE3 digest of the content is {digest}, but the declared digest is \
                 {declared}; nothing was stored"
            );
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::DigestMismatch,
                message,
            ));
        }
        let (content_id, mut encryption) =
            output
                .encryptor
                .commit_metadata(digest, member.size_bytes, member.extent_bytes);
        let profile = &output.stripes.plan.profile;
        // An object that must move to a pack profile is copied in any case.
        if member.extent_bytes >= STANDALONE_BYTES_MIN
            && profile.pack_profile.is_none()
            && !output.compressor.omits_excerpts()
        {
            encryption.pack_state = PackState::Standalone;
        }
        let object = ObjectLabel {
            size_bytes: member.size_bytes,
            content_id,
            profile: profile.name.clone(),
            profile_version: profile.version,
            media_type: self.header.media_type.clone(),
            coordinator: self.committer.signer_name(),
            encryption,
        };
        let (stripe, reservation) = output.last_stripe(&member).await?;
        // Recovery ignores a write with several stripes.
        self.slot = self.slot.take().filter(|_| output.stripes.is_empty());
        output.stripes.pinned = self
            .slot
            .as_ref()
            .and_then(|slot| slot.placement(object.size_bytes));
        output
            .stripes
            .send(stripe, Some(object.clone()), reservation)
            .await?;
        Ok(object)
    }

    /// Takes the output. The first call resolves the profile and generates the data key.
    async fn take_output(&mut self) -> Result<Box<Output>, RequestError> {
        if let Some(output) = self.output.take() {
            return Ok(output);
        }
        if self.header.media_type.len() > MEDIA_TYPE_BYTES_MAX {
            // Check this here. Otherwise every volume would reject its shard and be excluded from
            // placement.
            let message = format!(
                "the media type is longer than {MEDIA_TYPE_BYTES_MAX} bytes; nothing was stored"
            );
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::InvalidArgument,
                message,
            ));
        }
        let cluster = &self.committer.cluster;
        let profile = resolve_profile(cluster, self.header.profile.as_ref()).await?;
        if !profile.can_store(false) {
            let message = format!(
                "cannot write with profile {}: it uses object storage, which holds only packs; \
                 write with a profile on disks",
                profile.name
            );
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::InvalidArgument,
                message,
            ));
        }
        let encryptor = cluster.options.keys.for_write()?.begin_write(
            &self.header.key,
            self.write_id,
            &self.header.attributes,
            random_data_key(cluster.env.as_ref()),
        )?;
        let plan = StripePlan {
            write_id: self.write_id,
            key: encryptor.catalog_key().clone(),
            profile,
            strict: self.header.strict,
        };
        let stripes = StripeWriter::new(cluster.clone(), plan);
        let extent_bytes_max = self
            .header
            .declared_size_bytes
            .map_or(u64::MAX, extent_bytes_max);
        Ok(Box::new(Output {
            cluster: cluster.clone(),
            encryptor,
            compressor: Box::default(),
            excerpt_memory: Vec::new(),
            extent: ExtentEncryptor::default(),
            stripe_bytes_max: stripes.capacity().min(to_usize(extent_bytes_max)),
            stripes,
            partial: PartialStripe::default(),
            parked: None,
            timed_bytes: 0,
        }))
    }
}

impl Output {
    async fn write(&mut self, mut bytes: Bytes) -> Result<(), RequestError> {
        self.timed_bytes += bytes.len();
        while !bytes.is_empty() {
            let free_bytes = self
                .stripes
                .capacity()
                .saturating_sub(self.partial.content.len());
            let batch = bytes.split_to(free_bytes.clamp(BLOCK_BYTES, BATCH_BYTES).min(bytes.len()));
            self.reserve_memory(batch.len()).await?;
            let mut compressor = take(&mut self.compressor);
            let mut content = take(&mut self.partial.content);
            (self.compressor, self.partial.content) =
                compute(&self.cluster, batch.len(), move || {
                    compressor.push(&batch, &mut content);
                    (compressor, content)
                })
                .await?;
            self.reserve_excerpt_memory();
            self.send_full_stripes().await?;
        }
        Ok(())
    }

    /// The excerpts of a slide can take megabytes, and stay until the upload ends. They use the memory
    /// for prefetching, for which no transfer waits. If that is short, the object stays loose, and gets
    /// its excerpts when it is packed.
    fn reserve_excerpt_memory(&mut self) {
        while self.excerpt_memory.len() < self.compressor.excerpt_bytes() / EXCERPT_STEP_BYTES {
            let Some(step) = self
                .cluster
                .memory
                .try_reserve_read(EXCERPT_STEP_BYTES as u64)
            else {
                self.excerpt_memory.clear();
                return self.compressor.omit_excerpts();
            };
            self.excerpt_memory.push(step);
        }
    }

    /// Sends every stripe that more plaintext follows. The last stripe has a different encryption
    /// and label.
    async fn send_full_stripes(&mut self) -> Result<(), RequestError> {
        while self.partial.content.len() > self.stripes.capacity() {
            let rest = self.partial.content.split_off(self.stripes.capacity());
            let (stripe, reservation) = self.encrypt_partial(false).await?;
            self.stripes.send(stripe, None, reservation).await?;
            self.partial.content = rest;
        }
        Ok(())
    }

    /// Sends all stripes but the last one, and returns that. The excerpt follows the extent.
    async fn last_stripe(
        &mut self,
        content: &Compressed,
    ) -> Result<(StoredStripe, WriteReservation), RequestError> {
        self.send_full_stripes().await?;
        let (mut stripe, reservation) = self.encrypt_partial(true).await?;
        let mut writer = ExcerptWriter::default();
        if !writer.add(0, &content.excerpt) {
            return Ok((stripe, reservation));
        }
        let excerpts = writer.finish();
        let excerpt_bytes = excerpts.len() as u64;
        // The catalog limits the stored size, because quotas count the size of the content.
        if content.extent_bytes + excerpt_bytes > 2 * content.size_bytes {
            return Ok((stripe, reservation));
        }
        let key = &self.encryptor.content_key;
        let total_bytes = stripe.bytes.len() as u64 + stored_bytes(excerpt_bytes);
        if total_bytes > self.cluster.options.stripe_bytes {
            self.stripes.send(stripe, None, reservation).await?;
            return Ok((excerpt_stripe(key, &excerpts), WriteReservation::default()));
        }
        let encrypted = encrypt_excerpts(key, &stripe.salt, &excerpts);
        stripe.bytes.reserve_exact(encrypted.len());
        stripe.bytes.extend_from_slice(&encrypted);
        Ok((stripe, reservation))
    }

    /// Takes the partial stripe, and returns its ciphertext and its memory.
    async fn encrypt_partial(
        &mut self,
        is_last: bool,
    ) -> Result<(StoredStripe, WriteReservation), RequestError> {
        self.reserve_memory(0).await?;
        let partial = take(&mut self.partial);
        let key = &self.encryptor.content_key;
        let stripe = self
            .extent
            .encrypt(&self.cluster, key, partial.content, is_last);
        Ok((stripe.await?, partial.reservation))
    }

    /// Reserves memory for the partial stripe and `more_bytes`.
    async fn reserve_memory(&mut self, more_bytes: usize) -> Result<(), RequestError> {
        let partial = &mut self.partial;
        let filled = (partial.content.len() + more_bytes).min(self.stripe_bytes_max);
        if filled <= partial.capacity {
            return Ok(());
        }
        partial.capacity = to_usize(buffer_capacity(filled as u64, self.stripe_bytes_max as u64));
        let wait_started_at = self.cluster.env.now();
        self.stripes
            .reserve(
                &mut partial.reservation,
                partial.capacity,
                self.stripe_bytes_max,
            )
            .await?;
        if let Some(started_at) = &mut partial.started_at {
            // Time spent waiting for memory does not count against the writer.
            started_at.0 += self.cluster.env.now().0.saturating_sub(wait_started_at.0);
        }
        if partial.capacity > BATCH_BYTES {
            // Growing the buffer copies it, so a large one is allocated once, with room for the blocks
            // that overflow the stripe. Untouched pages use no physical memory.
            let buffer_bytes = self.stripe_bytes_max + 3 * BLOCK_BYTES;
            partial
                .content
                .reserve_exact(buffer_bytes.saturating_sub(partial.content.len()));
        }
        Ok(())
    }

    /// Parks the partial stripe, so that other transfers can reclaim its memory if the writer
    /// stalls.
    fn park(&mut self) {
        let mut partial = take(&mut self.partial);
        let now = self.cluster.env.now();
        let started_at = partial
            .started_at
            .filter(|_| self.timed_bytes < self.stripes.capacity())
            .unwrap_or(now);
        partial.started_at = Some(started_at);
        self.timed_bytes %= self.stripes.capacity();
        let evictable_at =
            MonoTime((now.0 + WRITER_IDLE_TIMEOUT).min(started_at.0 + STRIPE_FILL_TIMEOUT));
        let kib = partial.reservation.kib();
        self.parked = Some(
            self.cluster
                .memory
                .parked_writes
                .park(partial, kib, evictable_at),
        );
    }

    fn unpark(&mut self) -> Result<(), RequestError> {
        let Some(parked) = self.parked.take() else {
            return Ok(());
        };
        self.partial = parked.unpark().ok_or_else(|| {
            let message = "the upload was too slow and its buffer memory was reassigned to \
                           waiting transfers; nothing was stored; retry the write";
            RequestError::new(Class::Retry, ErrorCode::UploadStalled, message)
        })?;
        Ok(())
    }
}

/// Returns the profile called `name`, or the default profile.
pub(crate) async fn resolve_profile(
    cluster: &Arc<Cluster>,
    name: Option<&ProfileName>,
) -> Result<Profile, RequestError> {
    let mut layout = cluster.layout().await?;
    if name.is_some_and(|name| !layout.profiles.contains_key(name)) {
        // The profile may have been created after the layout was cached.
        layout = cluster.linearizable_layout().await?;
    }
    let name = name.unwrap_or(&layout.default_profile);
    layout.profiles.get(name).cloned().ok_or_else(|| {
        let available: Vec<_> = layout.profiles.keys().map(ToString::to_string).collect();
        RequestError::new(
            Class::Reject,
            ErrorCode::Rejected,
            format!(
                "profile {name} does not exist; available profiles: {}",
                available.join(", ")
            ),
        )
    })
}

pub(crate) fn random_data_key(env: &dyn Env) -> [u8; 32] {
    let mut key = [0; 32];
    for part in key.chunks_mut(8) {
        part.copy_from_slice(&env.random().to_be_bytes());
    }
    key
}
