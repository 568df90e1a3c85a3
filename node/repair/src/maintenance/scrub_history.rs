//! Records the position of a volume's scrub and the time at which each shard was verified. The
//! record is stored in a state file on the volume. This module performs no I/O.
//!
//! Shards are verified in ID order. A pass stores marks, each of which has a shard ID and a time.
//! A mark states that the shards after that ID, up to the next mark, were verified at that time or
//! later. The current pass and the earlier history are both kept. The last verification of every
//! shard is therefore known to within the interval between two marks, and the record takes less
//! than 32 KiB for any number of shards.
//!
//! # Invariants
//!
//! - The recorded time of a shard is never later than the time at which it was last verified or
//!   written.
//! - A shard that is rebuilt or moved here with an ID that the current pass has already covered
//!   gets the verification time of the neighboring IDs. This overestimates its age.
//! - An unreadable state file is treated as absent: the scrub restarts, and the existing shards
//!   count as never verified.
//!
//! # Encoding
//!
//! Integers are little-endian, except for the stripe index. An optional value is preceded by a byte
//! that is 1 if the value is present and 0 otherwise.
//!
//! ```text
//! history  = format:u8 since:u64 current:pass? previous:pass?
//! pass     = started_at:u64 on_demand:u8 complete:u8 shards:u64 bytes:u64
//!            cursor:shard_id? mark_count:u64 mark*
//! mark     = after:shard_id? at:u64
//! shard_id = write_id:[u8; 16] stripe:u32 (big-endian) shard:u8
//! ```

use std::time::Duration;

use pacsvault_model::{
    health::report::ScrubStatus,
    ids::{ShardIndex, StripeIndex, WallMillis, WriteId},
    shard::ShardId,
};

/// The maximum number of marks in a pass. Two passes of 512 marks, at 30 bytes per mark, fit in one
/// state file.
const MARKS_MAX: usize = 512;
const FORMAT_VERSION: u8 = 1;
const DAY_MILLIS: u64 = 24 * 3_600_000;
/// The exclusive upper bound in days of each age bucket except the last.
const BUCKET_BOUNDS_DAYS: [u64; 6] = [1, 2, 4, 7, 14, 28];

/// States that the shards with IDs greater than `after` were verified at time `at` or later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Mark {
    after: Option<ShardId>,
    at: WallMillis,
}

/// One pass over all shards of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ScrubPass {
    pub started_at: WallMillis,
    /// Whether an operator requested the pass.
    pub on_demand: bool,
    /// Whether the pass has reached the last shard.
    pub complete: bool,
    /// The number of shards that the pass has verified.
    pub shards: u64,
    /// The total size of those shards.
    pub bytes: u64,
    /// The last shard that was verified.
    cursor: Option<ShardId>,
    /// The marks, ordered by `after`. The first mark is at the start of the volume.
    marks: Vec<Mark>,
}

impl ScrubPass {
    /// Returns the time until the next pass is due, given that passes start every `interval`, or
    /// `None` if it is due now.
    ///
    /// If this pass started in the future, the clock has moved backward. The age of the pass is
    /// then unknown, so the next pass is due immediately.
    pub fn time_until_next(&self, now: WallMillis, interval: Duration) -> Option<Duration> {
        let elapsed = Duration::from_millis(now.0.checked_sub(self.started_at.0)?);
        interval
            .checked_sub(elapsed)
            .filter(|remaining| !remaining.is_zero())
    }

    fn verified_at(&self, id: ShardId) -> Option<WallMillis> {
        if self.cursor < Some(id) {
            return None;
        }
        let next = self.marks.partition_point(|mark| mark.after < Some(id));
        self.marks.get(next.checked_sub(1)?).map(|mark| mark.at)
    }

    /// Halves the number of marks by merging adjacent pairs. A merged mark keeps the earlier time.
    fn halve_marks(&mut self) {
        let pairs = self.marks.chunks(2);
        let merged = pairs.map(|pair| Mark {
            after: pair[0].after,
            at: pair.iter().map(|mark| mark.at).min().unwrap_or_default(),
        });
        self.marks = merged.collect();
    }

    /// Extends this pass with the marks of `previous` for the shards that this pass did not reach.
    fn merge_with(self, previous: Option<Self>) -> Self {
        let Some(previous) = previous.filter(|previous| previous.cursor > self.cursor) else {
            return self;
        };
        let mut merged = Self {
            cursor: previous.cursor,
            ..self.clone()
        };
        let at = previous
            .marks
            .iter()
            .rev()
            .find(|mark| mark.after <= self.cursor)
            .map(|mark| mark.at);
        merged.marks.extend(at.map(|at| Mark {
            after: self.cursor,
            at,
        }));
        merged.marks.extend(
            previous
                .marks
                .iter()
                .filter(|mark| mark.after > self.cursor),
        );
        while merged.marks.len() > MARKS_MAX {
            merged.halve_marks();
        }
        merged
    }
}

/// The verification history of one volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScrubHistory {
    /// The time at which this history started. An older shard that no pass has reached counts as
    /// never verified.
    pub since: WallMillis,
    current: Option<ScrubPass>,
    /// All earlier passes, merged into one.
    previous: Option<ScrubPass>,
}

impl ScrubHistory {
    /// Creates an empty history that starts at `since`.
    pub fn new(since: WallMillis) -> Self {
        Self {
            since,
            current: None,
            previous: None,
        }
    }

    /// Returns the running or most recent pass.
    pub fn current_pass(&self) -> Option<&ScrubPass> {
        self.current.as_ref()
    }

    /// Returns the last shard that the current pass has verified.
    pub fn cursor(&self) -> Option<ShardId> {
        self.current.as_ref().and_then(|pass| pass.cursor)
    }

    /// Starts a new pass at the first shard.
    pub fn start_pass(&mut self, now: WallMillis, on_demand: bool) {
        if let Some(current) = self.current.take() {
            self.previous = Some(current.merge_with(self.previous.take()));
        }
        let marks = vec![Mark {
            after: None,
            at: now,
        }];
        self.current = Some(ScrubPass {
            started_at: now,
            on_demand,
            marks,
            ..ScrubPass::default()
        });
    }

    /// Records that the shards after the cursor will be verified at `now` or later.
    ///
    /// Call this periodically, before verifying further shards. No mark is added within
    /// `min_interval_ms` of the previous one. Choose the interval so that a pass has a few hundred
    /// marks.
    pub fn mark(&mut self, now: WallMillis, min_interval_ms: u64) {
        let Some(pass) = &mut self.current else {
            return;
        };
        let is_too_close = |last: &Mark| {
            last.after == pass.cursor || now.0.saturating_sub(last.at.0) < min_interval_ms
        };
        if pass.cursor.is_none() || pass.marks.last().is_some_and(is_too_close) {
            return;
        }
        if pass.marks.len() >= MARKS_MAX {
            pass.halve_marks();
        }
        pass.marks.push(Mark {
            after: pass.cursor,
            at: now,
        });
    }

    /// Moves the cursor to shard `id`, which was verified or found to be damaged or missing.
    pub fn advance(&mut self, id: ShardId, bytes: u64) {
        if let Some(pass) = &mut self.current {
            pass.cursor = pass.cursor.max(Some(id));
            pass.shards += 1;
            pass.bytes += bytes;
        }
    }

    /// Marks the current pass as complete.
    pub fn finish(&mut self) {
        if let Some(pass) = &mut self.current {
            pass.complete = true;
        }
    }

    /// Returns the time at which shard `id` was last verified, or `None` if it never was. A shard
    /// that was written after the history started counts as verified at its write time.
    pub fn verified_at(&self, id: ShardId) -> Option<WallMillis> {
        let written_at = Some(id.write_id.time()).filter(|written_at| *written_at >= self.since);
        let passes = [&self.current, &self.previous];
        passes
            .into_iter()
            .flatten()
            .filter_map(|pass| pass.verified_at(id))
            .chain(written_at)
            .max()
    }

    /// Returns an empty history if this one contains a time more than a day after `now`, which
    /// indicates that the clock was wrong.
    #[must_use]
    pub fn discard_if_in_future(self, now: WallMillis) -> Self {
        let latest = now.0.saturating_add(DAY_MILLIS);
        let has_future_mark = |pass: &ScrubPass| pass.marks.iter().any(|mark| mark.at.0 > latest);
        let passes = [&self.current, &self.previous];
        let is_in_future =
            self.since.0 > latest || passes.into_iter().flatten().any(has_future_mark);
        if is_in_future { Self::new(now) } else { self }
    }

    /// Encodes the history for storage in a state file.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![FORMAT_VERSION];
        bytes.extend(self.since.0.to_le_bytes());
        for pass in [&self.current, &self.previous] {
            bytes.push(u8::from(pass.is_some()));
            if let Some(pass) = pass {
                encode_pass(&mut bytes, pass);
            }
        }
        bytes
    }

    /// Decodes a state file. Returns `None` if it is truncated, malformed or in an unknown format.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        if reader.byte()? != FORMAT_VERSION {
            return None;
        }
        let since = reader.time()?;
        let current = reader.pass()?;
        let previous = reader.pass()?;
        reader.0.is_empty().then_some(Self {
            since,
            current,
            previous,
        })
    }
}

fn encode_position(bytes: &mut Vec<u8>, position: Option<ShardId>) {
    bytes.push(u8::from(position.is_some()));
    if let Some(id) = position {
        bytes.extend(id.write_id.0);
        bytes.extend(id.stripe.0.to_be_bytes());
        bytes.push(id.shard.0);
    }
}

fn encode_pass(bytes: &mut Vec<u8>, pass: &ScrubPass) {
    bytes.extend(pass.started_at.0.to_le_bytes());
    bytes.extend([u8::from(pass.on_demand), u8::from(pass.complete)]);
    bytes.extend(pass.shards.to_le_bytes());
    bytes.extend(pass.bytes.to_le_bytes());
    encode_position(bytes, pass.cursor);
    bytes.extend((pass.marks.len() as u64).to_le_bytes());
    for mark in &pass.marks {
        encode_position(bytes, mark.after);
        bytes.extend(mark.at.0.to_le_bytes());
    }
}

/// Decodes the fields of a history in order. Each method returns `None` if the input is invalid.
struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*head)
    }

    fn byte(&mut self) -> Option<u8> {
        self.take::<1>().map(|[byte]| byte)
    }

    fn flag(&mut self) -> Option<bool> {
        match self.byte()? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }

    fn number(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }

    fn time(&mut self) -> Option<WallMillis> {
        self.number().map(WallMillis)
    }

    fn position(&mut self) -> Option<Option<ShardId>> {
        if !self.flag()? {
            return Some(None);
        }
        let write_id = WriteId(self.take()?);
        let stripe = StripeIndex(u32::from_be_bytes(self.take()?));
        Some(Some(ShardId {
            write_id,
            stripe,
            shard: ShardIndex(self.byte()?),
        }))
    }

    fn pass(&mut self) -> Option<Option<ScrubPass>> {
        if !self.flag()? {
            return Some(None);
        }
        let started_at = self.time()?;
        let on_demand = self.flag()?;
        let complete = self.flag()?;
        let shards = self.number()?;
        let bytes = self.number()?;
        let cursor = self.position()?;
        let count = usize::try_from(self.number()?)
            .ok()
            .filter(|count| *count <= MARKS_MAX)?;
        let mut marks = Vec::with_capacity(count);
        for _ in 0..count {
            marks.push(Mark {
                after: self.position()?,
                at: self.time()?,
            });
        }
        let ordered = marks.is_sorted_by(|mark, next| mark.after < next.after);
        ordered.then_some(Some(ScrubPass {
            started_at,
            on_demand,
            complete,
            shards,
            bytes,
            cursor,
            marks,
        }))
    }
}

/// Counts shards by the time since their last verification.
#[derive(Debug, Clone, Default)]
pub struct AgeHistogram {
    buckets: [u64; 7],
    oldest: Option<WallMillis>,
}

impl AgeHistogram {
    /// Adds shard `id`. A shard that was never verified goes into the last bucket.
    pub fn add_shard(&mut self, history: &ScrubHistory, id: ShardId, now: WallMillis) {
        let verified = history.verified_at(id);
        let age_days = verified.map(|at| now.0.saturating_sub(at.0) / DAY_MILLIS);
        let bucket =
            age_days.and_then(|age| BUCKET_BOUNDS_DAYS.iter().position(|bound| age < *bound));
        self.buckets[bucket.unwrap_or(BUCKET_BOUNDS_DAYS.len())] += 1;
        let at = verified.unwrap_or(id.write_id.time()).min(now);
        self.oldest = Some(self.oldest.map_or(at, |oldest| oldest.min(at)));
    }

    /// Copies the result into the statistics that the node reports.
    pub fn write_to(&self, status: &mut ScrubStatus) {
        status.histogram = self.buckets;
        status.oldest = self.oldest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MILLIS: u64 = 1_700_000_000_000;

    fn day(number: u64) -> WallMillis {
        WallMillis(START_MILLIS + number * DAY_MILLIS)
    }

    /// Returns the ID of a shard that was written on day `write_day`.
    fn shard(write_day: u64, number: u128) -> ShardId {
        let write_id = WriteId::new(day(write_day), number);
        ShardId {
            write_id,
            stripe: StripeIndex(0),
            shard: ShardIndex(1),
        }
    }

    #[test]
    fn next_pass_is_due_immediately_if_clock_moved_backward() {
        let mut history = ScrubHistory::new(day(1));
        history.start_pass(day(10), false);
        let time_until_next = |now: u64| {
            history.current_pass().and_then(|pass| {
                pass.time_until_next(day(now), Duration::from_secs(5 * 24 * 3_600))
            })
        };
        assert_eq!(
            time_until_next(12),
            Some(Duration::from_secs(3 * 24 * 3_600))
        );
        assert_eq!(time_until_next(15), None);
        assert_eq!(time_until_next(9), None, "the clock moved backward");
    }

    #[test]
    fn verification_time_is_latest_of_passes_and_write_time() {
        let mut history = ScrubHistory::new(day(10));
        let shards: Vec<ShardId> = (0..4).map(|number| shard(1, number)).collect();
        assert_eq!(
            history.verified_at(shards[0]),
            None,
            "the shard predates the history and was never scrubbed"
        );
        history.start_pass(day(11), false);
        for (id, at) in shards.iter().zip(11..) {
            history.mark(day(at), 0);
            history.advance(*id, 10);
        }
        history.finish();
        let times: Vec<_> = shards.iter().map(|id| history.verified_at(*id)).collect();
        assert_eq!(times, [11, 12, 13, 14].map(|at| Some(day(at))));
        assert_eq!(
            history.verified_at(shard(20, 1)),
            Some(day(20)),
            "the shard was written after the history started"
        );
        history.start_pass(day(30), false);
        history.advance(shards[0], 10);
        let times: Vec<_> = shards.iter().map(|id| history.verified_at(*id)).collect();
        assert_eq!(times, [30, 12, 13, 14].map(|at| Some(day(at))));
        // Restarting in the middle of a pass keeps all verification times.
        history.start_pass(day(40), true);
        let times: Vec<_> = shards.iter().map(|id| history.verified_at(*id)).collect();
        assert_eq!(times, [30, 12, 13, 14].map(|at| Some(day(at))));
        assert_eq!(ScrubHistory::decode(&history.encode()), Some(history));
    }

    #[test]
    fn merging_marks_never_makes_verification_time_later() {
        let at = |number: u64| WallMillis(START_MILLIS + number);
        let verified_at = |history: &ScrubHistory, number: u64| {
            history
                .verified_at(shard(0, number.into()))
                .unwrap_or_default()
        };
        let mut history = ScrubHistory::new(day(1));
        for min_interval_ms in [0, 12] {
            history = ScrubHistory::new(day(1));
            history.start_pass(day(0), false);
            for number in 0..5_000_u64 {
                history.mark(at(number), min_interval_ms);
                history.advance(shard(0, number.into()), 1);
            }
            assert!((0..5_000).all(|number| verified_at(&history, number) <= at(number)));
            assert!(history.encode().len() < 32 << 10);
        }
        (0..5_000).for_each(|number| {
            assert!(
                verified_at(&history, number) >= at(number.saturating_sub(12)),
                "{number}"
            )
        });
        let original = history.clone();
        history.start_pass(day(1), false);
        (0..100).for_each(|number| history.advance(shard(0, number), 1));
        history.start_pass(day(2), false);
        (100..5_000).for_each(|number| {
            assert_eq!(
                verified_at(&history, number),
                verified_at(&original, number),
                "{number}"
            )
        });
        assert_eq!(ScrubHistory::decode(&history.encode()), Some(history));
    }

    #[test]
    fn encoding_with_wrong_length_is_rejected() {
        let mut history = ScrubHistory::new(day(0));
        history.start_pass(day(1), false);
        history.advance(shard(0, 1), 1);
        let bytes = history.encode();
        assert!((0..bytes.len()).all(|len| ScrubHistory::decode(&bytes[..len]).is_none()));
        assert!(ScrubHistory::decode(&[&bytes[..], &[0]].concat()).is_none());
    }

    #[test]
    fn history_from_the_future_is_discarded() {
        let mut history = ScrubHistory::new(day(0));
        history.start_pass(day(1), false);
        history.advance(shard(0, 1), 1);
        assert_eq!(history.clone().discard_if_in_future(day(1)), history);
        assert_eq!(
            history.discard_if_in_future(WallMillis(START_MILLIS - 1)),
            ScrubHistory::new(WallMillis(START_MILLIS - 1))
        );
    }

    #[test]
    fn histogram_summarizes_verification_ages() {
        let mut history = ScrubHistory::new(day(10));
        history.start_pass(day(12), false);
        history.advance(shard(1, 1), 1);
        let mut histogram = AgeHistogram::default();
        for id in [shard(1, 1), shard(1, 2), shard(14, 1), shard(16, 1)] {
            histogram.add_shard(&history, id, day(16));
        }
        let mut status = ScrubStatus::default();
        histogram.write_to(&mut status);
        assert_eq!(
            status.histogram,
            [1, 0, 1, 1, 0, 0, 1],
            "today, two days, four days, never"
        );
        assert_eq!(status.oldest, Some(day(1)));
    }
}
