//! Encodes and stores the stripes of one write: an upload, a pack or a
//! re-encoding.
//!
//! # Invariants
//!
//! - At most one transfer window of stripes is in flight.
//! - A stripe in flight keeps its memory reserved until all of its shard requests have ended,
//!   including slow requests that the write no longer waits for.
//! - The commit record lists the stripes in the order in which they were sent.

use std::{collections::VecDeque, sync::Arc};

use futures::channel::oneshot;
use pacsvault_model::{
    catalog::{CommitRecord, StripeRecord},
    encryption::{PackState, Salt, content_bytes},
    ids::{LayoutVersion, ObjectKey, StripeIndex, WriteId},
    layout::{Profile, placement::study_seed},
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
    memory::{GrowRequest, WriteReservation, to_usize},
    stripe::{self, DurabilityRequirement, PinnedPlacement, WrittenStripe},
    throttle::Throttle,
};

/// Work on up to this many bytes takes too little time to justify a handoff to another thread.
const INLINE_BYTES_MAX: usize = 512 << 10;

type PersistResult = Result<WrittenStripe, RequestError>;

/// The parameters that all stripes of a write share.
pub struct StripePlan {
    pub write_id: WriteId,
    /// The catalog key of the object.
    pub key: ObjectKey,
    pub profile: Profile,
    pub strict: bool,
}

/// A stripe before erasure coding.
pub struct StoredStripe {
    pub bytes: Vec<u8>,
    pub salt: Salt,
}

/// The stripes of one write.
pub struct StripeWriter {
    cluster: Arc<Cluster>,
    pub plan: Arc<StripePlan>,
    next_stripe: u32,
    in_flight: VecDeque<oneshot::Receiver<PersistResult>>,
    durable: Vec<StripeRecord>,
    /// The epochs in which the last of those stripes became durable.
    epochs: Vec<u64>,
    /// The placement of the next stripe, if it is not free.
    pub pinned: Option<PinnedPlacement>,
}

impl StripePlan {
    /// Returns the record of the write whose last stripe has the label `object`.
    pub fn commit_record(
        &self,
        object: ObjectLabel,
        stripes: Vec<StripeRecord>,
        layout: LayoutVersion,
    ) -> CommitRecord {
        CommitRecord {
            write_id: self.write_id,
            key: self.key.clone(),
            size_bytes: object.size_bytes,
            content_id: object.content_id,
            profile: object.profile,
            profile_version: object.profile_version,
            code: self.profile.code,
            layout,
            stripes,
            media_type: object.media_type,
            encryption: object.encryption,
            strict: self.strict,
            coordinator: object.coordinator,
        }
    }
}

impl StripeWriter {
    pub fn new(cluster: Arc<Cluster>, plan: StripePlan) -> Self {
        Self {
            cluster,
            plan: Arc::new(plan),
            next_stripe: 0,
            in_flight: VecDeque::new(),
            durable: Vec::new(),
            epochs: Vec::new(),
            pinned: None,
        }
    }

    /// Returns the number of plaintext bytes in a full stripe.
    pub fn capacity(&self) -> usize {
        to_usize(content_bytes(self.cluster.options.stripe_bytes))
    }

    /// Reserves memory for `bytes` of a stripe that may grow to `bytes_max`. The reservation covers
    /// the peak usage: either two copies of the stripe, or the stripe and its parity.
    pub async fn reserve(
        &self,
        reservation: &mut WriteReservation,
        bytes: usize,
        bytes_max: usize,
    ) -> Result<(), RequestError> {
        let code = self.plan.profile.code;
        let peak_bytes =
            |bytes: usize| (2 * bytes).max(bytes * code.total() / code.data()) as u64 + 1;
        let request = GrowRequest {
            target_bytes: peak_bytes(bytes),
            full_bytes: peak_bytes(bytes_max),
            is_first: self.next_stripe == 0 && reservation.is_empty(),
        };
        self.cluster
            .memory
            .grow(self.cluster.env.as_ref(), reservation, &request)
            .await
    }

    /// Waits until the throttle, the transfer window and the memory budget allow another stripe.
    ///
    /// A throttled writer fills its stripe outside the budget, because it would otherwise block
    /// other writes or be evicted.
    pub async fn admit(
        &mut self,
        bytes: usize,
        throttle: Throttle<'_>,
    ) -> Result<WriteReservation, RequestError> {
        let code = self.plan.profile.code;
        throttle(code.shard_bytes(bytes as u64) * code.total() as u64).await?;
        self.wait_until_in_flight_below(self.cluster.transfer_window())
            .await?;
        let mut reservation = WriteReservation::default();
        self.reserve(&mut reservation, bytes, bytes).await?;
        Ok(reservation)
    }

    pub fn next_index(&self) -> StripeIndex {
        StripeIndex(self.next_stripe)
    }

    /// Adds the next stripe, which the caller has already made durable.
    pub async fn add_durable(&mut self, stripe: StripeRecord) -> Result<(), RequestError> {
        self.wait_until_in_flight_below(1).await?;
        self.next_stripe += 1;
        self.durable.push(stripe);
        Ok(())
    }

    /// Erasure codes the next stripe and starts to write its shards. `object` is set only for the
    /// last stripe.
    pub async fn send(
        &mut self,
        stripe: StoredStripe,
        object: Option<ObjectLabel>,
        reservation: WriteReservation,
    ) -> Result<(), RequestError> {
        if self.next_stripe == STRIPES_MAX {
            return Err(too_large_error());
        }
        let index = StripeIndex(self.next_stripe);
        self.next_stripe += 1;
        let cluster = self.cluster.clone();
        let plan = self.plan.clone();
        let coder = cluster.coder(plan.profile.code);
        let write_id = plan.write_id;
        // Packing joins the loose instances of a study on the volumes that they share.
        let is_joinable = object.as_ref().is_some_and(|object| {
            object.encryption.pack_state == PackState::Loose && plan.key.is_instance()
        });
        let seed = if is_joinable && index.0 == 0 {
            study_seed(&plan.key)
        } else {
            write_id
        };
        let label = Label {
            key: plan.key.clone(),
            salt: stripe.salt,
            object,
        };
        let encoded = compute(&cluster, stripe.bytes.len(), move || {
            stripe::encode(&coder, write_id, index, &label, stripe.bytes)
        })
        .await??;
        self.wait_until_in_flight_below(cluster.transfer_window())
            .await?;
        let (sender, receiver) = oneshot::channel();
        let pinned = self.pinned.take();
        let persist = async move {
            let requirement = DurabilityRequirement {
                profile: &plan.profile,
                strict: plan.strict,
            };
            let result = stripe::persist(
                &cluster,
                encoded,
                &requirement,
                &Arc::new(reservation),
                seed,
                pinned,
            )
            .await;
            // The receiver is gone if the write was abandoned. Garbage collection frees its shards.
            let _ = sender.send(result);
        };
        self.cluster
            .env
            .spawn(Box::pin(TraceContext::current().attach(persist)));
        self.in_flight.push_back(receiver);
        Ok(())
    }

    /// Returns whether no stripe has been sent.
    pub fn is_empty(&self) -> bool {
        self.next_stripe == 0
    }

    /// Waits until all stripes are durable, and returns the volume epochs of the last one.
    pub async fn last_epochs(&mut self) -> Result<Vec<u64>, RequestError> {
        self.wait_until_in_flight_below(1).await?;
        Ok(self.epochs.clone())
    }

    /// Waits until all stripes are durable. Nothing is visible until the record is committed.
    pub async fn finish(mut self, object: ObjectLabel) -> Result<CommitRecord, RequestError> {
        self.wait_until_in_flight_below(1).await?;
        let layout = self.cluster.layout().await?;
        Ok(self
            .plan
            .commit_record(object, self.durable, layout.version))
    }

    async fn wait_until_in_flight_below(&mut self, limit: usize) -> Result<(), RequestError> {
        while self.in_flight.len() >= limit {
            let oldest = self.in_flight.pop_front().expect("a stripe is in flight");
            let written = oldest.await.map_err(|_| shutdown_error())??;
            self.epochs = written.epochs;
            self.durable.push(written.stripe);
        }
        Ok(())
    }
}

/// Runs CPU-bound `work` on `bytes` of input, on another thread if it is large.
pub async fn compute<T: Send + 'static>(
    cluster: &Cluster,
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, RequestError> {
    if bytes <= INLINE_BYTES_MAX {
        return Ok(work());
    }
    blocking(cluster.env.as_ref(), work)
        .await
        .ok_or_else(shutdown_error)
}

pub fn too_large_error() -> RequestError {
    let message = "the object exceeds the limit of 1 TiB; split it into smaller objects";
    RequestError::new(Class::Reject, ErrorCode::ObjectTooLarge, message)
}
