//! One download: stripes fetched ahead of the reader, bytes out in order.
//!
//! **Invariants.** At most a window of parts ([`crate::distance`]) is fetched beyond the one being read. Bytes hold memory from before
//! they are asked for until the reader took them; a download waits for memory only while it holds none. Every byte was opened with
//! the key of this content, at its place: what is changed, moved or cut off ends in an error.
//!
//! Opening proves the bytes, so shards are not hashed at first. When a frame is refused, the rest is fetched again and hashed: that
//! finds the shard to read around.
//!
//! What was fetched is parked until the reader comes for it. From a reader that leaves it for longer than [`KEPT_FOR`]
//! others may take the memory; it keeps the one piece in its hands. Its content is fetched again when it goes on, in
//! parts no larger than what it took in that time, so that a thin line costs little memory and nothing twice for long.
//!
//! Repair, drains and re-encoding move shards under a reader. When a stripe cannot be read and a volume denies to have
//! what the record says, or the layout changed, the record is looked up again and the download goes on at the same byte:
//! with the new places, or with another instance of the same version, digest and size, compressed or not.
//!
//! A compressed stripe is fetched from its beginning, and expanded one block at a time as its reader takes them.

use std::{collections::VecDeque, ops::Range, sync::Arc};

use bytes::Bytes;
use futures::channel::oneshot;
use pacsvault_keys::{ContentKey, Error};
use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion},
    ids::{LayoutVersion, StripeIndex},
};
use pacsvault_ports::{
    peer::{Class, ErrorCode, Freshness, RequestError},
    trail::Trail,
};

use crate::{
    cluster::{Cluster, RENEWALS_MAX},
    fetch::{Proof, Span, Unread, Wanted, fetch},
    memory::{Content, KEPT_FOR, PIECE_BYTES_MAX, ReadHold, Ticket},
    opener::{Opener, frames_of},
};

/// Smallest part fetched for a slow reader: one piece.
const PART_BYTES_MIN: u64 = PIECE_BYTES_MAX as u64;

type Fetched = Result<Ticket<Content>, Unread>;

/// A read in progress.
pub struct Download {
    cluster: Arc<Cluster>,
    sealed: Arc<CommittedVersion>,
    /// The layout when `sealed` was looked up.
    layout: Option<LayoutVersion>,
    renewals: u32,
    /// How `sealed` was looked up.
    pub(crate) freshness: Freshness,
    /// Opens what comes. Without it everything is handed out as it is stored, and `range` counts those bytes.
    opener: Option<Opener>,
    proof: Proof,
    range: Range<u64>,
    /// The first byte that was not handed out yet.
    position: u64,
    todo: VecDeque<(StripeIndex, Range<u64>)>,
    ahead: VecDeque<oneshot::Receiver<Fetched>>,
    /// What is being read, and where in the content it began.
    present: Option<(Ticket<Content>, u64)>,
    /// Longest part to fetch at once.
    part_bytes: u64,
}

impl Download {
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        sealed: CommittedVersion,
        key: ContentKey,
        offset_bytes: u64,
        len_bytes: Option<u64>,
    ) -> Result<Self, RequestError> {
        let size = sealed.commit.size_bytes;
        if offset_bytes > size {
            let text = format!(
                "invalid range: it starts at byte {offset_bytes}, but {} is {size} bytes long",
                sealed.commit.key
            );
            return Err(RequestError::new(Class::Reject, ErrorCode::InvalidRange, text));
        }
        // Its keys prove all stripes; that they are so long, nobody has.
        if !sealed.commit.adds_up() {
            return Err(Error::Refused.into());
        }
        let end = len_bytes.map_or(size, |len| size.min(offset_bytes.saturating_add(len)));
        Ok(Self::begun(cluster, Arc::new(sealed), Some(Opener::new(key)), offset_bytes..end))
    }

    /// All of it as it is stored: encrypted. Needs no key.
    pub(crate) fn stored(cluster: Arc<Cluster>, sealed: Arc<CommittedVersion>) -> Self {
        let end = sealed.commit.stripes.iter().map(|stripe| stripe.stripe_bytes).sum();
        Self::begun(cluster, sealed, None, 0..end)
    }

    fn begun(cluster: Arc<Cluster>, sealed: Arc<CommittedVersion>, opener: Option<Opener>, range: Range<u64>) -> Self {
        let mut download = Self {
            layout: cluster.layout_version(),
            todo: VecDeque::new(),
            cluster,
            sealed,
            renewals: 0,
            freshness: Freshness::Linearizable,
            proof: if opener.is_some() { Proof::Caller } else { Proof::Digest },
            opener,
            position: range.start,
            range,
            ahead: VecDeque::new(),
            present: None,
            part_bytes: u64::MAX,
        };
        download.restart();
        download
    }

    /// Reads these very shards or fails, whatever the catalog has in their place.
    pub(crate) fn without_renewal(self) -> Self {
        Self { renewals: RENEWALS_MAX, ..self }
    }

    /// What is being read.
    pub fn sealed(&self) -> &CommittedVersion {
        &self.sealed
    }

    /// Which bytes of the content will come.
    pub fn range(&self) -> Range<u64> {
        self.range.clone()
    }

    /// The next bytes in order; `None` at the end. After an error the download is over.
    pub async fn next(&mut self) -> Option<Result<Bytes, RequestError>> {
        loop {
            match self.take_content() {
                Ok(Some(piece)) => {
                    self.position += piece.len() as u64;
                    return Some(Ok(piece));
                }
                Ok(None) => {}
                Err(_) if self.proof == Proof::Caller => {
                    (self.proof, self.present) = (Proof::Digest, None);
                    self.restart();
                }
                Err(error) => {
                    let fault = RequestError::from(error);
                    let message = format!("cannot read {}: {fault}", self.sealed.commit.key);
                    return Some(Err(self.end(RequestError { message, ..fault })));
                }
            }
            if self.ahead.is_empty()
                && let Some(part) = self.next_part()
            {
                match self.cluster.read_memory(self.cost(&part)).await {
                    Ok(hold) => self.begin(part, hold),
                    Err(fault) => return Some(Err(self.end(fault))),
                }
            }
            self.fetch_ahead();
            let fetched = self.ahead.front_mut()?;
            let fetched = fetched.await;
            self.ahead.pop_front();
            match fetched {
                Ok(Ok(content)) => self.present = Some((content, self.position)),
                Ok(Err(unread)) => {
                    if let Err(fault) = self.renew(unread).await {
                        return Some(Err(self.end(fault)));
                    }
                }
                Err(_) => {
                    let fault = RequestError::new(
                        Class::Retry,
                        ErrorCode::ShuttingDown,
                        "this process is shutting down; retry through another node or gateway",
                    );
                    return Some(Err(self.end(fault)));
                }
            }
        }
    }

    /// All bytes at once: for content that fits in memory.
    pub async fn bytes(mut self) -> Result<Bytes, RequestError> {
        let mut pieces = Vec::new();
        while let Some(piece) = self.next().await {
            pieces.push(piece?);
        }
        if pieces.len() == 1 { Ok(pieces.swap_remove(0)) } else { Ok(pieces.concat().into()) }
    }

    /// The next piece of what is being read, if there is one and nobody took it away.
    fn take_piece(&mut self) -> Option<Bytes> {
        let (content, began) = self.present.take()?;
        let taken = self.position - began;
        let Some(mut content) = content.redeem() else {
            self.part_bytes = taken.max(PART_BYTES_MIN);
            self.restart();
            return None;
        };
        let kept_for = self.cluster.env.now().0.saturating_sub(content.since.0);
        let Some(piece) = content.take_piece() else {
            if kept_for < KEPT_FOR / 2 {
                self.part_bytes = self.part_bytes.saturating_mul(2);
            }
            return None;
        };
        self.present = Some((content.park(&self.cluster.memory), began));
        Some(piece)
    }

    /// What was asked for of the next bytes that were fetched; `None` when more must be fetched, or all was given.
    fn take_content(&mut self) -> Result<Option<Bytes>, Error> {
        while self.position < self.range.end {
            let mut content = match self.opener.as_mut().map_or(Ok(None), Opener::expanded)? {
                Some(content) => content,
                None => {
                    let Some(piece) = self.take_piece() else {
                        // Blocks that have less than their stripe should.
                        let is_short = self.todo.is_empty() && self.ahead.is_empty();
                        return if is_short { Err(Error::Refused) } else { Ok(None) };
                    };
                    self.fetch_ahead();
                    let Some(opener) = &mut self.opener else { return Ok(Some(piece)) };
                    opener.open(&self.sealed.commit, piece)?
                }
            };
            content.truncate(usize::try_from(self.range.end - self.position).unwrap_or(usize::MAX));
            // Else it was a part of a frame or of a block, whose rest comes next.
            if !content.is_empty() {
                return Ok(Some(content.into()));
            }
        }
        // A compressed stripe may go on behind the range.
        self.stop();
        Ok(None)
    }

    /// Looks the instance up again and continues where the last piece ended, if that may help.
    async fn renew(&mut self, unread: Unread) -> Result<(), RequestError> {
        // Whoever drops this future here finds the download where it was.
        self.restart();
        let moved = unread.outdated || (self.layout.is_some() && self.layout != self.cluster.layout_version());
        if !moved || self.renewals == RENEWALS_MAX {
            return Err(unread.fault);
        }
        self.renewals += 1;
        match self.cluster.renewed(&self.sealed, self.freshness).await {
            Ok(Some(sealed)) if self.opener.is_none() && !is_stored_alike(&sealed.commit, &self.sealed.commit) => {
                Err(RequestError::new(
                    Class::NotFound,
                    ErrorCode::NotFound,
                    "the object was compressed or decompressed during the read",
                ))
            }
            Ok(Some(sealed)) => {
                pacsvault_model::sometimes!("recovery: reader found moved shards where they are now");
                tracing::info!(instance = %sealed.commit.write_id, "shards were moved during the read; continuing from their new locations");
                self.sealed = Arc::new(sealed);
                self.layout = self.cluster.layout_version();
                self.restart();
                Ok(())
            }
            // Deleted meanwhile, or not the same content: that is the reason.
            Err(fault) if matches!(fault.class, Class::NotFound | Class::Bug) => Err(fault),
            Ok(None) | Err(_) => Err(unread.fault),
        }
    }

    fn restart(&mut self) {
        self.ahead.clear();
        self.todo.clear();
        let (seal, mut stored, rest) = (&self.sealed.commit, 0..0, self.position..self.range.end);
        for ((stripe, content), index) in seal.stripes.iter().zip(seal.content_ranges()).zip((0_u32..).map(StripeIndex))
        {
            stored = stored.end..stored.end + stripe.stripe_bytes;
            let has = if self.opener.is_some() { &content } else { &stored };
            let (from, to) = (rest.start.max(has.start), rest.end.min(has.end));
            if from >= to {
                continue;
            }
            let mut wanted = from - has.start..to - has.start;
            if let Some(opener) = &mut self.opener {
                if self.todo.is_empty() {
                    opener.restart(seal, index, wanted.start);
                }
                // Where its blocks lie, only they tell.
                let is_compressed = seal.encryption.compressed.is_some();
                wanted = if is_compressed { 0..stripe.stripe_bytes } else { frames_of(wanted, stripe.stripe_bytes) };
            }
            self.todo.push_back((index, wanted));
        }
    }

    fn end(&mut self, fault: RequestError) -> RequestError {
        self.stop();
        fault
    }

    /// Nothing more comes.
    fn stop(&mut self) {
        self.position = self.range.end;
        self.todo.clear();
        self.ahead.clear();
        self.present = None;
    }

    /// The next part to fetch: a whole stripe, or for a slow reader as much of one shard as it is given at once.
    fn next_part(&mut self) -> Option<Part> {
        let (stripe, range) = self.todo.front_mut()?;
        let stripe = *stripe;
        let mut part = range.clone();
        let seal = &self.sealed.commit;
        let shard_bytes = seal.code.shard_bytes(seal.stripes[stripe.0 as usize].stripe_bytes);
        if part.end - part.start > self.part_bytes {
            let end_of_shard = (part.start / shard_bytes + 1) * shard_bytes;
            part.end = (part.start + self.part_bytes).min(end_of_shard).min(range.end);
        }
        let span = Span::of(&part, shard_bytes, self.proof);
        Some(Part { stripe, range: part, span })
    }

    /// What is fetched, and as much as can be rebuilt of it.
    fn cost(&self, part: &Part) -> u64 {
        let code = self.sealed.commit.code;
        let (data, parity) = (code.data() as u64, (code.total() - code.data()) as u64);
        let content = part.bytes();
        content + content * parity.min(data) / data + 1024
    }

    fn fetch_ahead(&mut self) {
        let window = self.cluster.window();
        while self.ahead.len() < window {
            let Some(part) = self.next_part() else { return };
            let Some(hold) = self.cluster.memory.try_read(self.cost(&part)) else { return };
            self.begin(part, hold);
        }
    }

    /// Begins to fetch `part`, which [`Download::next_part`] gave.
    fn begin(&mut self, part: Part, hold: ReadHold) {
        if let Some((_, todo)) = self.todo.front_mut() {
            todo.start = part.range.end;
            if todo.is_empty() {
                self.todo.pop_front();
            }
        }
        let (done, fetched) = oneshot::channel();
        let (cluster, sealed, proof) = (self.cluster.clone(), self.sealed.clone(), self.proof);
        self.cluster.env.spawn(Box::pin(Trail::current().follow(async move {
            let (hold, work) = hold.split_at(part.bytes());
            let shard_bytes = part.shard_bytes();
            let wanted =
                Wanted { sealed: &sealed, stripe: part.stripe, range: part.range, proof, work: Arc::new(work) };
            let result = fetch(&cluster, &wanted).await.map(|shards| {
                let since = cluster.env.now();
                Content { shards: shards.into(), shard_bytes, is_begun: false, hold, since }.park(&cluster.memory)
            });
            // The reader may be gone.
            let _ = done.send(result);
        })));
        self.ahead.push_back(fetched);
    }
}

/// Whether two encodings of one content have the same stored bytes: salts follow from what they encrypt.
fn is_stored_alike(one: &CommitRecord, other: &CommitRecord) -> bool {
    one.stripes.iter().map(|stripe| stripe.salt).eq(other.stripes.iter().map(|stripe| stripe.salt))
}

/// Part of a stripe, fetched at once.
struct Part {
    stripe: StripeIndex,
    /// Content bytes within the stripe.
    range: Range<u64>,
    span: Span,
}

impl Part {
    /// Bytes fetched of each shard.
    fn shard_bytes(&self) -> u64 {
        self.span.columns.end - self.span.columns.start
    }

    /// Bytes fetched in all.
    fn bytes(&self) -> u64 {
        (self.span.shards.end - self.span.shards.start) * self.shard_bytes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;
    use pacsvault_ports::env::MonoTime;

    use super::*;
    use crate::{memory::Memory, repeat::tests::Patience};

    const MIB: usize = 1 << 20;

    #[test]
    fn a_shard_holds_its_memory_until_its_last_piece_was_used() {
        let memory = Memory::new(32 << 20, Duration::ZERO);
        let hold = memory.read(&Patience::default(), 2 << 20).now_or_never().expect("at once").expect("there is room");
        let shards = VecDeque::from([Bytes::from(vec![1; MIB]), Bytes::from(vec![2; MIB / 2])]);
        let since = MonoTime::default();
        let mut content = Content { shards, shard_bytes: 1 << 20, is_begun: false, hold, since };
        let mut taken = Vec::new();
        while let Some(piece) = content.take_piece() {
            taken.push((piece[0], content.hold.kib()));
        }
        assert_eq!(taken, [(1, 2_048), (1, 2_048), (1, 2_048), (1, 2_048), (2, 1_024), (2, 1_024)]);
    }

    #[test]
    fn a_range_over_several_shards_costs_all_of_them() {
        let bytes = |range: Range<u64>| {
            let span = Span::of(&range, 4 << 20, Proof::Caller);
            Part { stripe: StripeIndex(0), range, span }.bytes()
        };
        assert_eq!(bytes(0..16 << 20), 16 << 20);
        assert_eq!(bytes(10..20), 64 << 10);
        assert_eq!(bytes((4 << 20) - 1..(4 << 20) + 1), 8 << 20);
    }
}
