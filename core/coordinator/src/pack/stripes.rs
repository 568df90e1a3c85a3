//! Encrypts, interleaves and stores the stripes of a new pack.
//!
//! The stripe that is being filled is not part of the coordinator's memory budget, because a
//! throttled writer would either block other writes or be evicted. A full stripe reserves write
//! memory, which is released when its shard requests end, whatever the writer does.

use std::{collections::VecDeque, mem::take, sync::Arc};

use futures::channel::oneshot;
use pacsvault_keys::WriteEncryptor;
use pacsvault_model::{
    catalog::{CommitRecord, StripeRecord},
    documents::PACK,
    encryption::{Salt, content_bytes},
    ids::{Digest, StripeIndex, WriteId},
    interleave::interleave,
    layout::Profile,
    limits::STRIPES_MAX,
    shard::{Label, ObjectLabel},
};
use pacsvault_ports::{
    env::blocking,
    peer::{Class, ErrorCode, RequestError},
    trace_context::TraceContext,
};

use crate::{
    cluster::{Cluster, shutdown_error},
    memory::{GrowRequest, WriteReservation},
    put::{PersistResult, await_stripe},
    stripe::{self, DurabilityRequirement},
    stripe_layout::to_usize,
    throttle::Throttle,
};

/// The parameters that all stripes of a pack share.
pub struct StripePlan {
    pub write_id: WriteId,
    pub profile: Profile,
    pub strict: bool,
    pub encryptor: WriteEncryptor,
}

/// Splits the plaintext of a pack into stripes and stores them.
pub struct StripeWriter<'a> {
    cluster: Arc<Cluster>,
    plan: Arc<StripePlan>,
    throttle: Throttle<'a>,
    /// The plaintext of the stripe that is being filled.
    buffer: Vec<u8>,
    /// Has consumed the plaintext of all earlier stripes.
    hasher: Box<blake3::Hasher>,
    next_stripe: u32,
    in_flight: VecDeque<oneshot::Receiver<PersistResult>>,
    durable: Vec<StripeRecord>,
}

impl<'a> StripeWriter<'a> {
    pub fn new(cluster: Arc<Cluster>, plan: StripePlan, throttle: Throttle<'a>) -> Self {
        Self {
            cluster,
            plan: Arc::new(plan),
            throttle,
            buffer: Vec::new(),
            hasher: Box::default(),
            next_stripe: 0,
            in_flight: VecDeque::new(),
            durable: Vec::new(),
        }
    }

    /// Appends plaintext. A full stripe is sent only when more follows, because the last content
    /// stripe is encrypted differently.
    pub async fn write(&mut self, mut plaintext: &[u8]) -> Result<(), RequestError> {
        let capacity = to_usize(content_bytes(self.cluster.options.stripe_bytes));
        while !plaintext.is_empty() {
            if self.buffer.len() == capacity {
                self.send_content(false).await?;
            }
            let free_bytes = capacity - self.buffer.len();
            let (piece, rest) = plaintext.split_at(free_bytes.min(plaintext.len()));
            // Untouched pages use no physical memory, so a small pack does not pay for this.
            self.buffer.reserve_exact(free_bytes);
            self.buffer.extend_from_slice(piece);
            plaintext = rest;
        }
        Ok(())
    }

    /// Stores the last content stripe and the manifest stripe, and waits until all are durable.
    pub async fn finish(
        mut self,
        manifest: Vec<u8>,
        coordinator: String,
    ) -> Result<CommitRecord, RequestError> {
        self.send_content(true).await?;
        let plan = self.plan.clone();
        let digest = Digest(*self.hasher.finalize().as_bytes());
        let (content_id, encryption) = plan.encryptor.commit_metadata(digest);
        let object = ObjectLabel {
            size_bytes: self.hasher.count(),
            content_id,
            profile: plan.profile.name.clone(),
            profile_version: plan.profile.version,
            media_type: PACK.to_owned(),
            coordinator,
            encryption,
        };
        let label = Label {
            key: plan.encryptor.catalog_key().clone(),
            salt: Salt::default(),
            object: Some(object.clone()),
        };
        let reservation = self.admit(manifest.len()).await?;
        self.send(manifest, label, reservation).await?;
        self.wait_until_in_flight_below(1).await?;
        let layout = self.cluster.layout().await?;
        Ok(CommitRecord {
            write_id: plan.write_id,
            key: plan.encryptor.catalog_key().clone(),
            size_bytes: object.size_bytes,
            content_id,
            profile: object.profile,
            profile_version: object.profile_version,
            code: plan.profile.code,
            layout: layout.version,
            stripes: self.durable,
            media_type: object.media_type,
            encryption: object.encryption,
            strict: plan.strict,
            coordinator: object.coordinator,
        })
    }

    async fn send_content(&mut self, is_last: bool) -> Result<(), RequestError> {
        let plaintext = take(&mut self.buffer);
        let reservation = self.admit(plaintext.len()).await?;
        let stripe = StripeIndex(self.next_stripe);
        let plan = self.plan.clone();
        let mut hasher = take(&mut self.hasher);
        let encrypt = move || {
            let key = &plan.encryptor.content_key;
            let offset = hasher.count();
            let prefix_digest = Digest(*hasher.update(&plaintext).finalize().as_bytes());
            let salt = key.salt(&prefix_digest, plaintext.len());
            let stored = key
                .pack_stripe_key(stripe, &salt, offset)
                .encrypt(&plaintext, is_last);
            drop(plaintext);
            (hasher, salt, interleave(plan.profile.code, &stored))
        };
        let (hasher, salt, interleaved) = blocking(self.cluster.env.as_ref(), encrypt)
            .await
            .ok_or_else(shutdown_error)?;
        self.hasher = hasher;
        let label = Label {
            key: self.plan.encryptor.catalog_key().clone(),
            salt,
            object: None,
        };
        self.send(interleaved, label, reservation).await
    }

    /// Waits until the throttle, the transfer window and the memory budget allow another stripe.
    async fn admit(&mut self, stripe_bytes: usize) -> Result<WriteReservation, RequestError> {
        if self.next_stripe == STRIPES_MAX {
            let message =
                format!("the pack exceeds the limit of {STRIPES_MAX} stripes; nothing was stored");
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::ObjectTooLarge,
                message,
            ));
        }
        let code = self.plan.profile.code;
        let encoded_bytes = code.shard_bytes(stripe_bytes as u64) * code.total() as u64;
        (self.throttle)(encoded_bytes).await?;
        let window = self.cluster.transfer_window();
        self.wait_until_in_flight_below(window).await?;
        let peak_bytes = encoded_bytes.max(2 * stripe_bytes as u64);
        let request = GrowRequest {
            target_bytes: peak_bytes,
            full_bytes: peak_bytes,
            is_first: self.next_stripe == 0,
        };
        let mut reservation = WriteReservation::default();
        self.cluster
            .memory
            .grow(self.cluster.env.as_ref(), &mut reservation, &request)
            .await?;
        Ok(reservation)
    }

    /// Erasure codes a stripe and starts to write its shards.
    async fn send(
        &mut self,
        bytes: Vec<u8>,
        label: Label,
        reservation: WriteReservation,
    ) -> Result<(), RequestError> {
        let index = StripeIndex(self.next_stripe);
        self.next_stripe += 1;
        let cluster = self.cluster.clone();
        let plan = self.plan.clone();
        let coder = cluster.coder(plan.profile.code);
        let write_id = plan.write_id;
        let encode = move || stripe::encode(&coder, write_id, index, &label, bytes.into());
        let encoded = blocking(cluster.env.as_ref(), encode)
            .await
            .ok_or_else(shutdown_error)??;
        let (sender, receiver) = oneshot::channel();
        let persist = async move {
            let requirement = DurabilityRequirement {
                profile: &plan.profile,
                strict: plan.strict,
            };
            // Only staged writes need to know the placement in advance.
            let (placement_sender, _) = oneshot::channel();
            let result = stripe::persist(
                &cluster,
                encoded,
                &requirement,
                &Arc::new(reservation),
                placement_sender,
            )
            .await;
            // The receiver is gone if the pack was abandoned. Garbage collection frees its shards.
            let _ = sender.send(result);
        };
        self.cluster
            .env
            .spawn(Box::pin(TraceContext::current().attach(persist)));
        self.in_flight.push_back(receiver);
        Ok(())
    }

    async fn wait_until_in_flight_below(&mut self, limit: usize) -> Result<(), RequestError> {
        while self.in_flight.len() >= limit
            && let Some(oldest) = self.in_flight.pop_front()
        {
            self.durable.push(await_stripe(oldest).await?.stripe);
        }
        Ok(())
    }
}
