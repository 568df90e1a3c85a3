//! One upload: bytes in, stripes out, a seal at the end.
//!
//! **Invariants.** At most a window of stripes ([`crate::distance`]) is under way besides the one being filled. The one being filled
//! holds memory for the bytes that came, not for those that may come; one on its way holds its share until the last call
//! about it ended, stragglers included. Stripes are sealed in content order. The content
//! digest covers exactly the bytes given to [`Upload::write`]. A stripe is encrypted before it is coded, and each attempt has a key of
//! its own: a writer may send something else at its next try.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::channel::oneshot;
use pacsvault_keys::Writing;
use pacsvault_model::{
    catalog::{CommitRecord, StripeRecord},
    codec::Coder,
    encryption::Encryption,
    ids::{Digest, ProfileName, StripeIndex, WriteId},
    layout::{Layout, Profile, profile::Code},
    limits::{MEDIA_TYPE_BYTES_MAX, STRIPES_MAX},
    shard::{Label, ObjectLabel},
};
use pacsvault_ports::{
    env::{MonoTime, blocking},
    peer::{Class, ErrorCode, RequestError},
    trail::Trail,
};

use crate::{
    cluster::Cluster,
    commit::{Committer, Stored},
    form::{Form, Source},
    memory::{Filling, Step, Ticket, room_for},
    request::PutHeader,
    stripe::{self, Demand, Prepared, Written},
};

/// A longer stripe needs more time for its bytes than for a round trip.
const STAGED_BYTES_MAX: u64 = 4 << 20;

/// Stripes up to this size are encoded inline: 256 KiB takes about 0.2 ms, less than a hand-over to another thread.
const INLINE_BYTES_MAX: usize = 1 << 20;

/// A writer that gives nothing for so long may lose the memory of its begun stripe to others.
const SILENT_FOR: Duration = Duration::from_secs(5);
/// So may one that needs longer for a stripe: slower than 2 Mbit/s.
const STRIPE_WITHIN: Duration = Duration::from_secs(60);

type Persisted = Result<Written, RequestError>;

/// All that was decided before the first byte.
#[derive(Clone)]
struct Plan {
    profile: Arc<Profile>,
    coder: Coder,
    form: Form,
}

/// A write in progress.
pub struct Upload {
    committer: Committer,
    header: PutHeader,
    instance: WriteId,
    /// Where it comes from another encoding.
    copied: Option<Source>,
    plan: Option<Plan>,
    /// How the catalog will recognise the content, and what it says of its encryption; known with the last stripe.
    described: Option<(Digest, Encryption)>,
    hasher: blake3::Hasher,
    size_bytes: u64,
    filling: Filling,
    /// The begun stripe while this waits for its writer.
    parked: Option<Ticket<Filling>>,
    next_stripe: u32,
    in_flight: VecDeque<oneshot::Receiver<Persisted>>,
    /// Where the newest stripe is going.
    placed: Option<oneshot::Receiver<StripeRecord>>,
    sealed_stripes: Vec<StripeRecord>,
}

impl Upload {
    pub(crate) fn new(committer: Committer, header: PutHeader, instance: WriteId) -> Self {
        Self {
            committer,
            header,
            instance,
            copied: None,
            plan: None,
            described: None,
            hasher: blake3::Hasher::new(),
            size_bytes: 0,
            filling: Filling::default(),
            parked: None,
            next_stripe: 0,
            in_flight: VecDeque::new(),
            placed: None,
            sealed_stripes: Vec::new(),
        }
    }

    /// Gives what is stored another encoding.
    pub(crate) fn again(committer: Committer, source: Source, profile: ProfileName, instance: WriteId) -> Self {
        let (old, size_bytes, digest) = match &source {
            Source::Stored(old) => (old, old.commit.stripes.iter().map(|stripe| stripe.stripe_bytes).sum(), None),
            Source::Opened { old, digest, .. } => (old, old.commit.size_bytes, Some(*digest)),
        };
        let mut header = PutHeader::new(old.commit.key.clone(), old.commit.media_type.clone());
        header.profile = Some(profile);
        header.strict = true;
        (header.declared_size_bytes, header.declared_digest) = (Some(size_bytes), digest);
        Self { copied: Some(source), ..Self::new(committer, header, instance) }
    }

    /// The attempt's id.
    pub fn instance(&self) -> WriteId {
        self.instance
    }

    /// Takes the next bytes of the content. Waits while memory or volumes are behind (back-pressure).
    ///
    /// # Errors
    /// The write cannot succeed any more; drop the upload. Nothing is visible.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), RequestError> {
        self.resume()?;
        self.fill(bytes).await?;
        self.park();
        Ok(())
    }

    /// Leaves the begun stripe where others can take its memory when its writer is too slow.
    fn park(&mut self) {
        if self.filling.hold.is_empty() {
            return;
        }
        let cluster = &self.committer.cluster;
        let now = cluster.env.now();
        let since = *self.filling.since.get_or_insert(now);
        let until = MonoTime((now.0 + SILENT_FOR).min(since.0 + STRIPE_WITHIN));
        let filling = std::mem::take(&mut self.filling);
        let kib = filling.hold.kib();
        self.parked = Some(cluster.memory.filling.park(filling, kib, until));
    }

    fn resume(&mut self) -> Result<(), RequestError> {
        let Some(parked) = self.parked.take() else { return Ok(()) };
        self.filling = parked.redeem().ok_or_else(|| {
            let text = "the upload was too slow and its buffer memory was reassigned to waiting transfers; nothing \
                        was stored; retry the write";
            RequestError::new(Class::Retry, ErrorCode::UploadStalled, text)
        })?;
        Ok(())
    }

    async fn fill(&mut self, mut bytes: Bytes) -> Result<(), RequestError> {
        self.size_bytes += bytes.len() as u64;
        if let Some(declared) = self.header.declared_size_bytes
            && self.size_bytes > declared
        {
            let text = format!("the content is longer than the declared size of {declared} bytes; nothing was stored");
            return Err(RequestError::new(Class::Reject, ErrorCode::SizeMismatch, text));
        }
        let Plan { profile, form, .. } = self.plan().await?;
        let (code, stored_max) = (profile.code, self.committer.cluster.options.stripe_bytes);
        while !bytes.is_empty() {
            if self.filling.content.len() == form.cut(self.next_stripe, stored_max) {
                let full = std::mem::take(&mut self.filling.content).freeze();
                self.send_stripe(full, false).await?;
            }
            let stripe_bytes = form.cut(self.next_stripe, stored_max);
            let room = stripe_bytes - self.filling.content.len();
            let taken = bytes.split_to(room.min(bytes.len()));
            // With late attributes the last stripe waits for the end, since its label has them.
            let known_size = self.header.declared_size_bytes.filter(|_| self.header.late_attributes.is_none());
            let all_came = known_size.map(|declared| declared == self.size_bytes && bytes.is_empty());
            if self.filling.content.is_empty()
                && let Some(is_last) = all_came
                && (taken.len() == stripe_bytes || is_last)
            {
                // A stripe in one piece, as small instances come: no copy.
                self.hold_for(code, taken.len(), taken.len()).await?;
                self.send_stripe(taken, is_last).await?;
                continue;
            }
            let filled = self.filling.content.len() + taken.len();
            if filled > self.filling.room {
                let most = self.header.declared_size_bytes.map_or(stripe_bytes as u64, |declared| {
                    // All that was given is counted already: what is to come of this stripe is left of it.
                    (declared - self.size_bytes).saturating_add((filled + bytes.len()) as u64)
                });
                let most = most.min(stripe_bytes as u64);
                let capacity = usize::try_from(room_for(filled as u64, most)).unwrap_or(stripe_bytes);
                let most = usize::try_from(most).unwrap_or(stripe_bytes);
                self.hold_for(code, capacity, most).await?;
                self.filling.room = capacity;
                // Growing copies all that is there, so it is done once. Pages that are not written yet take no memory.
                let reserved = if capacity <= INLINE_BYTES_MAX { most.min(INLINE_BYTES_MAX) } else { most };
                self.filling.content.reserve(reserved - self.filling.content.len());
            }
            // A full stripe waits for the next byte, or for the end: the last one says so.
            self.filling.content.extend_from_slice(&taken);
        }
        Ok(())
    }

    /// Holds memory for `content` bytes of a stripe that may come to have `most`: for them, and for what is encrypted, or then for that
    /// and its parity.
    async fn hold_for(&mut self, code: Code, content: usize, most: usize) -> Result<(), RequestError> {
        let (data, parity) = (code.data() as u64, (code.total() - code.data()) as u64);
        let coded = |content: usize| content as u64 * (data + data.max(parity)) / data + 1;
        let is_first = self.next_stripe == 0 && self.filling.hold.is_empty();
        let step = Step { to_bytes: coded(content), full_bytes: coded(most), is_first };
        let cluster = &self.committer.cluster;
        let began = cluster.env.now();
        cluster.memory.grow(cluster.env.as_ref(), &mut self.filling.hold, &step).await?;
        if let Some(since) = &mut self.filling.since {
            // Its writer did not cause this wait.
            since.0 += cluster.env.now().0.saturating_sub(began.0);
        }
        Ok(())
    }

    /// Ends the content, waits for every stripe and seals. On `Ok` the write is durable, visible and proven.
    ///
    /// # Errors
    /// `Unknown`: it may have been stored; writing the same content again is safe. All others: nothing is visible.
    pub async fn finish(mut self) -> Result<Stored, RequestError> {
        self.end().await?;
        if self.next_stripe == 1
            && self.header.bucket.is_none()
            && let Some(placed) = self.placed.take()
            && let Ok(stripe) = placed.await
            && let layout = self.committer.cluster.layout().await?
            && let Some(expected) = worth_staging(&self.committer.cluster, &layout, stripe)
            && let Some(only) = self.in_flight.pop_front()
        {
            let seal = self.seal_of(vec![expected.stripe.clone()], &layout).await?;
            return self.committer.stage(seal, &layout, expected, written(only)).await;
        }
        let (seal, layout) = self.durable().await?;
        self.committer.seal(seal, self.header.bucket, &layout).await
    }

    /// Ends the content and waits for every stripe: all is durable as [`Upload::finish`] demands it, and nothing of it
    /// visible until a command with this seal is applied.
    ///
    /// # Errors
    /// Nothing is visible.
    pub(crate) async fn complete(mut self) -> Result<(CommitRecord, Arc<Layout>), RequestError> {
        self.end().await?;
        self.durable().await
    }

    /// Sends the last stripe, and checks what the writer has declared.
    async fn end(&mut self) -> Result<(), RequestError> {
        self.resume()?;
        if let Some(declared) = self.header.declared_size_bytes
            && self.size_bytes != declared
        {
            let text = format!(
                "the content ended after {} bytes, but the declared size is {declared} bytes; nothing was stored",
                self.size_bytes
            );
            return Err(RequestError::new(Class::Reject, ErrorCode::SizeMismatch, text));
        }
        if let Some(late) = self.header.late_attributes.clone()
            && let plan = self.plan().await?
            && let Form::Content(writing) = &plan.form
        {
            let writing = writing.with_attributes(late.get().map_or(&[], Vec::as_slice))?;
            self.plan = Some(Plan { form: Form::Content(Arc::new(writing)), ..plan });
        }
        if !self.filling.content.is_empty() || self.next_stripe == 0 {
            let rest = std::mem::take(&mut self.filling.content).freeze();
            if self.filling.hold.is_empty() {
                let code = self.plan().await?.profile.code;
                self.hold_for(code, rest.len(), rest.len()).await?;
            }
            self.send_stripe(rest, true).await?;
        }
        let digest = Digest(*self.hasher.finalize().as_bytes());
        if let Some(declared) = self.header.declared_digest
            && declared != digest
        {
            let text = format!(
                "the BLAKE3 digest of the content is {digest}, but the declared digest is {declared}; nothing was \
                 stored"
            );
            return Err(RequestError::new(Class::Reject, ErrorCode::DigestMismatch, text));
        }
        Ok(())
    }

    /// Waits for every stripe.
    async fn durable(&mut self) -> Result<(CommitRecord, Arc<Layout>), RequestError> {
        while !self.in_flight.is_empty() {
            self.await_oldest().await?;
        }
        let (stripes, layout) = (std::mem::take(&mut self.sealed_stripes), self.committer.cluster.layout().await?);
        Ok((self.seal_of(stripes, &layout).await?, layout))
    }

    async fn seal_of(&mut self, stripes: Vec<StripeRecord>, layout: &Layout) -> Result<CommitRecord, RequestError> {
        let Plan { profile, form, .. } = self.plan().await?;
        let (key, size_bytes) = (form.key().clone(), form.size_bytes(self.size_bytes));
        let (content_id, encryption) = self.described.take().expect("the last stripe was sent");
        Ok(CommitRecord {
            write_id: self.instance,
            key,
            size_bytes,
            content_id,
            profile: profile.name.clone(),
            profile_version: profile.version,
            code: profile.code,
            layout: layout.version,
            stripes,
            media_type: self.header.media_type.clone(),
            encryption,
            strict: self.header.strict,
            coordinator: self.committer.signer_name(),
        })
    }

    async fn plan(&mut self) -> Result<Plan, RequestError> {
        if let Some(plan) = &self.plan {
            return Ok(plan.clone());
        }
        if self.header.media_type.len() > MEDIA_TYPE_BYTES_MAX {
            // Each volume would refuse its shard for that, and be left alone for it.
            let text = format!("the media type is longer than {MEDIA_TYPE_BYTES_MAX} bytes; nothing was stored");
            return Err(RequestError::new(Class::Reject, ErrorCode::InvalidArgument, text));
        }
        let mut layout = self.committer.cluster.layout().await?;
        if self.header.profile.as_ref().is_some_and(|name| !layout.profiles.contains_key(name)) {
            // It may have been set a moment ago.
            layout = self.committer.cluster.true_layout().await?;
        }
        let name = self.header.profile.as_ref().unwrap_or(&layout.default_profile);
        let profile = layout.profiles.get(name).cloned().ok_or_else(|| {
            let known: Vec<_> = layout.profiles.keys().map(ToString::to_string).collect();
            RequestError::new(
                Class::Reject,
                ErrorCode::ProfileNotFound,
                format!("profile {name} does not exist; available profiles: {}", known.join(", ")),
            )
        })?;
        let cluster = &self.committer.cluster;
        let form = match &self.copied {
            None => Form::Content(Arc::new(self.encrypting()?)),
            Some(source) => source.form(cluster),
        };
        let plan = Plan { coder: cluster.coder(profile.code), profile: Arc::new(profile), form };
        self.plan = Some(plan.clone());
        Ok(plan)
    }

    /// A new key for this attempt.
    fn encrypting(&self) -> Result<Writing, RequestError> {
        let (env, keys) = (&self.committer.cluster.env, &self.committer.cluster.options.keys);
        let mut random = [0; 32];
        random.chunks_mut(8).for_each(|part| part.copy_from_slice(&env.random().to_be_bytes()));
        let of = (&self.header.key, self.instance);
        Ok(keys.to_write()?.begin(env.wall(), of, &self.header.attributes, random)?)
    }

    async fn send_stripe(&mut self, content: Bytes, is_last: bool) -> Result<(), RequestError> {
        if self.next_stripe == STRIPES_MAX {
            let text = format!(
                "the object exceeds the limit of {STRIPES_MAX} stripes of 16 MiB; split it into smaller objects"
            );
            return Err(RequestError::new(Class::Reject, ErrorCode::ObjectTooLarge, text));
        }
        let Plan { profile, coder, form, .. } = self.plan().await?;
        let window = self.committer.cluster.window();
        while self.in_flight.len() >= window {
            self.await_oldest().await?;
        }
        let stripe = StripeIndex(self.next_stripe);
        self.next_stripe += 1;
        let hold = Arc::new(std::mem::take(&mut self.filling).hold);
        let whole = is_last.then(|| Whole {
            size_bytes: form.size_bytes(self.size_bytes),
            profile: profile.clone(),
            media_type: self.header.media_type.clone(),
            coordinator: self.committer.signer_name(),
        });
        let prepared = self.prepare(coder, stripe, (form, whole), content).await?;
        let (done, persisted) = oneshot::channel();
        let (tell, placed) = oneshot::channel();
        self.placed = Some(placed);
        let cluster = self.committer.cluster.clone();
        let strict = self.header.strict;
        self.committer.cluster.env.spawn(Box::pin(Trail::current().follow(async move {
            let result = stripe::persist(&cluster, prepared, &Demand { profile: &profile, strict }, &hold, tell).await;
            drop(hold);
            // An abandoned upload leaves orphans, which the sweeper collects.
            let _ = done.send(result);
        })));
        self.in_flight.push_back(persisted);
        Ok(())
    }

    async fn prepare(
        &mut self,
        coder: Coder,
        stripe: StripeIndex,
        (form, whole): (Form, Option<Whole>),
        content: Bytes,
    ) -> Result<Prepared, RequestError> {
        let (instance, inline) = (self.instance, content.len() <= INLINE_BYTES_MAX);
        let mut hasher = std::mem::take(&mut self.hasher);
        let work = move || {
            let prepared = form.stored(stripe, &mut hasher, content, whole.is_some()).and_then(|stored| {
                let object = whole.map(|whole| whole.label(stored.described));
                let label = Label { key: form.key().clone(), salt: stored.salt, object };
                let prepared = stripe::prepare(&coder, instance, stripe, &label, stored.bytes)?;
                Ok((prepared, label.object.map(|object| (object.content_id, object.encryption))))
            });
            (hasher, prepared)
        };
        let (hasher, prepared) = if inline {
            work()
        } else {
            let stopping = || {
                RequestError::new(
                    Class::Retry,
                    ErrorCode::ShuttingDown,
                    "this process is shutting down; retry through another node or gateway",
                )
            };
            blocking(self.committer.cluster.env.as_ref(), work).await.ok_or_else(stopping)?
        };
        self.hasher = hasher;
        let (prepared, described) = prepared?;
        self.described = described;
        Ok(prepared)
    }

    async fn await_oldest(&mut self) -> Result<(), RequestError> {
        let Some(oldest) = self.in_flight.pop_front() else { return Ok(()) };
        self.sealed_stripes.push(written(oldest).await?.stripe);
        Ok(())
    }
}

async fn written(stripe: oneshot::Receiver<Persisted>) -> Persisted {
    stripe.await.map_err(|_| {
        RequestError::new(
            Class::Retry,
            ErrorCode::ShuttingDown,
            "this process is shutting down; retry through another node or gateway",
        )
    })?
}

/// What the last stripe says of the whole.
struct Whole {
    size_bytes: u64,
    profile: Arc<Profile>,
    media_type: String,
    coordinator: String,
}

impl Whole {
    fn label(self, (content_id, encryption): (Digest, Encryption)) -> ObjectLabel {
        ObjectLabel {
            size_bytes: self.size_bytes,
            content_id,
            profile: self.profile.name.clone(),
            profile_version: self.profile.version,
            media_type: self.media_type,
            coordinator: self.coordinator,
            encryption,
        }
    }
}

/// What must become of the only stripe of a write to be acknowledged by its stage; `None` where that would not pay.
fn worth_staging(cluster: &Cluster, layout: &Layout, stripe: StripeRecord) -> Option<Written> {
    let known = cluster.known();
    let nodes = stripe.placement.iter().filter_map(|volume| Some(layout.node_of(*volume)?.id));
    let pays = stripe.stripe_bytes <= STAGED_BYTES_MAX && known.distances.spread(nodes) >= cluster.options.stage_beyond;
    if !pays {
        return None;
    }
    let epochs = stripe.placement.iter().map(|volume| known.epochs.get(volume).copied()).collect::<Option<_>>()?;
    Some(Written { stripe, epochs })
}
