//! Measures the throughput and latency of writes, reads and catalog commits.
//!
//! # Invariants
//!
//! - Throughput and latency include only acknowledged operations. Failures are counted separately.
//! - Latency is the time from the call to the acknowledgment, including the work of the client.
//! - Content is random, so compression cannot improve the results. The objects of one writer are
//!   overlapping slices of the same random buffer.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{StreamExt, future::join_all};
use pacsvault_client::{Client, Source};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_model::{
    catalog::{Command, Outcome, Rejection},
    ids::{self, ObjectKey, ProfileName, StudyItem, Uid},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use rand::{RngExt, SeedableRng, rngs::StdRng};

/// The number of offsets into a writer's random buffer at which the content of an object can start.
const CONTENT_OFFSET_COUNT: usize = 64 << 10;
/// The number of clock ticks per second in `/proc/self/stat`, which is fixed by the kernel ABI.
const TICKS_PER_SECOND: f64 = 100.0;

/// The parameters of a write or read benchmark.
#[derive(Debug)]
pub struct Load {
    /// The size of each object.
    pub size_bytes: u64,
    /// The number of concurrent operations.
    pub clients: u16,
    /// How long the benchmark runs, unless `count` is set.
    pub duration: Duration,
    /// The number of operations.
    pub count: Option<u64>,
    /// The study that receives the objects. The default is a new study.
    pub study: Option<Uid>,
    /// Whether the objects are kept afterward.
    pub keep: bool,
    /// The storage profile, if it is not the default profile.
    pub profile: Option<ProfileName>,
}

/// The reason why a benchmark failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A request before or after the measurement failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// No valid key can be derived from the study.
    #[error(transparent)]
    InvalidKey(#[from] ids::Error),
    /// An object does not fit in memory.
    #[error("the object size exceeds the addressable memory")]
    SizeTooLarge,
    /// Some of the measured operations failed.
    #[error("{count} operations failed; first error: {}: {first}", first.code)]
    OperationsFailed {
        /// The number of failed operations.
        count: u64,
        /// The first error.
        first: RequestError,
    },
}

/// Limits a measurement to a duration or to a number of operations.
struct Budget {
    deadline: Option<Instant>,
    remaining: AtomicU64,
}

impl Budget {
    fn from_load(load: &Load) -> Self {
        match load.count {
            Some(count) => Self {
                deadline: None,
                remaining: AtomicU64::new(count),
            },
            None => Self::from_duration(load.duration),
        }
    }

    fn from_duration(duration: Duration) -> Self {
        Self {
            deadline: Some(Instant::now() + duration),
            remaining: AtomicU64::new(u64::MAX),
        }
    }

    /// Reserves one operation. Returns `false` if the budget is exhausted.
    fn try_acquire(&self) -> bool {
        let before_deadline = self
            .deadline
            .is_none_or(|deadline| Instant::now() < deadline);
        before_deadline
            && self
                .remaining
                .try_update(Ordering::Relaxed, Ordering::Relaxed, |remaining| {
                    remaining.checked_sub(1)
                })
                .is_ok()
    }
}

/// The results of one measurement.
#[derive(Debug, Default)]
pub struct Measurement {
    /// The latencies of the successful operations, in ascending order.
    pub latencies: Vec<Duration>,
    /// The number of failed operations.
    pub errors: u64,
    first_error: Option<RequestError>,
    /// The duration of the measurement.
    pub elapsed: Duration,
    /// The CPU time that this process used, if it is known.
    pub cpu_seconds: Option<f64>,
}

impl Measurement {
    fn record_error(&mut self, request_error: RequestError) {
        self.errors += 1;
        self.first_error.get_or_insert(request_error);
    }

    /// Returns a percentile of the latencies in milliseconds.
    pub fn percentile_ms(&self, percent: usize) -> f64 {
        let index = self.latencies.len().saturating_sub(1) * percent / 100;
        self.latencies
            .get(index)
            .map_or(0.0, |latency| latency.as_secs_f64() * 1000.0)
    }

    /// Returns the number of successful operations per second.
    pub fn per_second(&self) -> f64 {
        let operations = u32::try_from(self.latencies.len()).unwrap_or(u32::MAX);
        f64::from(operations) / self.elapsed.as_secs_f64().max(1e-9)
    }
}

/// Runs `clients` concurrent workers until the budget is exhausted, and merges their results.
async fn run_workers<W>(clients: u16, budget: Budget, new_worker: impl Fn(u16) -> W) -> Measurement
where
    W: AsyncOperation,
{
    let budget = Arc::new(budget);
    let initial_cpu_seconds = cpu_seconds();
    let started_at = Instant::now();
    let tasks = (0..clients).map(|number| {
        let budget = budget.clone();
        let mut worker = new_worker(number);
        tokio::spawn(async move {
            let mut measurement = Measurement::default();
            while budget.try_acquire() {
                let operation_started_at = Instant::now();
                match worker.execute().await {
                    Ok(()) => measurement.latencies.push(operation_started_at.elapsed()),
                    Err(request_error) => measurement.record_error(request_error),
                }
            }
            measurement
        })
    });
    let mut total = Measurement::default();
    for worker_result in join_all(tasks).await {
        match worker_result {
            Ok(worker_result) => {
                total.latencies.extend(worker_result.latencies);
                total.errors += worker_result.errors;
                total.first_error = total.first_error.take().or(worker_result.first_error);
            }
            Err(error) => total.record_error(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                error.to_string(),
            )),
        }
    }
    total.elapsed = started_at.elapsed();
    total.cpu_seconds = cpu_seconds()
        .zip(initial_cpu_seconds)
        .map(|(after, before)| after - before);
    total.latencies.sort_unstable();
    total
}

/// An operation that a worker executes repeatedly.
trait AsyncOperation: Send + 'static {
    fn execute(&mut self) -> impl Future<Output = Result<(), RequestError>> + Send;
}

/// Returns the user and system CPU time that this process has used.
fn cpu_seconds() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The second field is the process name in parentheses, which can itself contain spaces and
    // parentheses.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    // The slice starts at field 3, so `utime` (field 14) and `stime` (field 15) are at 11 and 12.
    let ticks = |index: usize| fields.get(index)?.parse::<u32>().ok();
    Some(f64::from(ticks(11)? + ticks(12)?) / TICKS_PER_SECOND)
}

/// Names, writes and deletes the objects of one benchmark, which all belong to one series.
struct BenchmarkObjects {
    client: Client,
    study: Uid,
    series: Uid,
    profile: Option<ProfileName>,
}

impl BenchmarkObjects {
    fn new(client: &Client, load: &Load) -> Result<Arc<Self>, Error> {
        let study = match &load.study {
            Some(study) => study.clone(),
            None => format!("2.25.{}", client.env().random())
                .parse::<Uid>()
                .map_err(ids::Error::from)?,
        };
        let series = format!("{study}.1")
            .parse::<Uid>()
            .map_err(ids::Error::from)?;
        Ok(Arc::new(Self {
            client: client.clone(),
            study,
            series,
            profile: load.profile.clone(),
        }))
    }

    fn key(&self, worker: u16, number: u64) -> Result<ObjectKey, RequestError> {
        let instance = format!("{}.{worker}.{number}", self.series).parse();
        let instance = instance.map_err(|error| {
            RequestError::new(
                Class::Reject,
                ErrorCode::InvalidArgument,
                format!("{error}"),
            )
        })?;
        let item = StudyItem::Instance {
            series: self.series.clone(),
            instance,
        };
        Ok(ObjectKey::in_study(
            self.client.config().tenant.clone(),
            self.study.clone(),
            item,
        ))
    }

    #[expect(clippy::disallowed_methods, reason = "the content is synthetic")]
    async fn write(&self, key: ObjectKey, content: Bytes) -> Result<(), RequestError> {
        let mut header = PutHeader::new(key, pacsvault_model::documents::SCRATCH);
        header.profile = self.profile.clone();
        self.client
            .put(header, &Source::Bytes(content), &|_| {})
            .await
            .map(drop)
    }

    /// Deletes the written objects in batches. `counts` contains the number of objects of each
    /// worker. If a request fails, the remaining objects stay in the cluster.
    async fn delete(&self, workers: u16, counts: &[Arc<AtomicU64>]) -> Result<(), Error> {
        for (worker, count) in (0..workers).zip(counts) {
            let keys: Result<Vec<ObjectKey>, RequestError> = (0..count.load(Ordering::Relaxed))
                .map(|number| self.key(worker, number))
                .collect();
            for batch in keys?.chunks(64) {
                let commands = batch
                    .iter()
                    .map(|key| Command::Delete {
                        key: key.clone(),
                        version: None,
                    })
                    .collect();
                self.client.coordinator().propose(commands).await?;
            }
        }
        Ok(())
    }
}

struct Writer {
    objects: Arc<BenchmarkObjects>,
    worker: u16,
    written: Arc<AtomicU64>,
    size_bytes: usize,
    /// Random bytes. The buffer is `CONTENT_OFFSET_COUNT` bytes longer than an object.
    random_bytes: Bytes,
    rng: StdRng,
}

impl Writer {
    fn new(
        objects: &Arc<BenchmarkObjects>,
        worker: u16,
        size_bytes: usize,
        written: Arc<AtomicU64>,
    ) -> Self {
        let mut rng = StdRng::seed_from_u64(objects.client.env().random());
        let mut random_bytes = vec![0; size_bytes + CONTENT_OFFSET_COUNT];
        rng.fill(random_bytes.as_mut_slice());
        Self {
            objects: objects.clone(),
            worker,
            written,
            size_bytes,
            random_bytes: random_bytes.into(),
            rng,
        }
    }

    /// Returns a slice of the buffer at a random offset, so that the measurement does not include
    /// generating or copying the content.
    fn next_content(&mut self) -> Bytes {
        let start = self.rng.random_range(0..CONTENT_OFFSET_COUNT);
        self.random_bytes.slice(start..start + self.size_bytes)
    }
}

impl AsyncOperation for Writer {
    async fn execute(&mut self) -> Result<(), RequestError> {
        let key = self
            .objects
            .key(self.worker, self.written.fetch_add(1, Ordering::Relaxed))?;
        let content = self.next_content();
        self.objects.write(key, content).await
    }
}

struct Reader {
    objects: Arc<BenchmarkObjects>,
    keys: Arc<Vec<ObjectKey>>,
    size_bytes: u64,
    rng: StdRng,
}

impl AsyncOperation for Reader {
    #[expect(clippy::disallowed_methods, reason = "the content is synthetic")]
    async fn execute(&mut self) -> Result<(), RequestError> {
        let key = self.keys[self.rng.random_range(0..self.keys.len())].clone();
        let mut stream = self.objects.client.get(GetQuery::whole(key)).await?;
        let mut bytes = 0;
        while let Some(chunk) = stream.next().await {
            bytes += chunk?.len() as u64;
        }
        if bytes == self.size_bytes {
            Ok(())
        } else {
            Err(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                format!("read {bytes} bytes, but expected {}", self.size_bytes),
            ))
        }
    }
}

fn size_in_memory(size_bytes: u64) -> Result<usize, Error> {
    usize::try_from(size_bytes).map_err(|_| Error::SizeTooLarge)
}

fn new_counters(count: u16) -> Vec<Arc<AtomicU64>> {
    (0..count).map(|_| Arc::default()).collect()
}

/// Measures writes. `report` receives the study and the results before the objects are deleted.
///
/// # Errors
/// Fails if the warm-up write, a measured write or the final deletion fails.
pub async fn put(
    client: &Client,
    load: &Load,
    report: impl FnOnce(&Uid, &Measurement),
) -> Result<(), Error> {
    let objects = BenchmarkObjects::new(client, load)?;
    let size_bytes = size_in_memory(load.size_bytes)?;
    let written = new_counters(load.clients);
    let writer = |worker: u16| {
        Writer::new(
            &objects,
            worker,
            size_bytes,
            written[usize::from(worker)].clone(),
        )
    };
    let workers: Vec<Writer> = (0..load.clients).map(writer).collect();
    let workers = parking_lot::Mutex::new(workers.into_iter().rev().collect::<Vec<_>>());
    // A warm-up write opens the connections and fetches the layout before the measurement starts.
    let warm_up_counters = new_counters(1);
    Writer::new(
        &objects,
        load.clients,
        size_bytes,
        warm_up_counters[0].clone(),
    )
    .execute()
    .await?;
    let next_writer = |_| workers.lock().pop();
    let measurement = run_workers(load.clients, Budget::from_load(load), |number| {
        next_writer(number)
            .unwrap_or_else(|| Writer::new(&objects, number, size_bytes, Arc::default()))
    })
    .await;
    report(&objects.study, &measurement);
    if !load.keep {
        let mut all_counters = written;
        all_counters.extend(warm_up_counters);
        objects.delete(load.clients + 1, &all_counters).await?;
    }
    check_errors(measurement)
}

/// Writes `object_count` objects and measures random reads of them. `report` receives the study and
/// the results before the objects are deleted.
///
/// # Errors
/// Fails if an initial write, a measured read or the final deletion fails.
pub async fn get(
    client: &Client,
    load: &Load,
    object_count: u16,
    report: impl FnOnce(&Uid, &Measurement),
) -> Result<(), Error> {
    let objects = BenchmarkObjects::new(client, load)?;
    let size_bytes = size_in_memory(load.size_bytes)?;
    let written = new_counters(1);
    let mut writer = Writer::new(&objects, 0, size_bytes, written[0].clone());
    let mut keys = Vec::new();
    for number in 0..u64::from(object_count) {
        keys.push(objects.key(0, number)?);
        writer.execute().await?;
    }
    drop(writer);
    let keys = Arc::new(keys);
    let reader = |_| Reader {
        objects: objects.clone(),
        keys: keys.clone(),
        size_bytes: load.size_bytes,
        rng: StdRng::seed_from_u64(client.env().random()),
    };
    let measurement = run_workers(load.clients, Budget::from_load(load), reader).await;
    report(&objects.study, &measurement);
    if !load.keep {
        objects.delete(1, &written).await?;
    }
    check_errors(measurement)
}

fn check_errors(measurement: Measurement) -> Result<(), Error> {
    measurement.first_error.map_or(Ok(()), |first| {
        Err(Error::OperationsFailed {
            count: measurement.errors,
            first,
        })
    })
}

struct Proposer {
    client: Client,
    key: ObjectKey,
}

impl AsyncOperation for Proposer {
    async fn execute(&mut self) -> Result<(), RequestError> {
        let command = Command::Delete {
            key: self.key.clone(),
            version: None,
        };
        match self
            .client
            .coordinator()
            .propose(vec![command])
            .await?
            .first()
        {
            // The entry was committed, and applying it found nothing to delete.
            Some(Outcome::Rejected(Rejection::NotFound(_))) => Ok(()),
            _ => Err(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                "unexpected response to deleting a nonexistent key",
            )),
        }
    }
}

/// Measures catalog commits once for each level of concurrency in `clients`, and passes each result
/// to `report`.
///
/// Each commit deletes a nonexistent key, so it is replicated through Raft but changes no data.
///
/// # Errors
/// Stops after the first measurement in which an operation fails.
pub async fn metadata(
    client: &Client,
    clients: &[u16],
    duration: Duration,
    mut report: impl FnMut(u16, &Measurement),
) -> Result<(), Error> {
    let key: ObjectKey = format!(
        "{}/2.25.{}/@/nothing",
        client.config().tenant,
        client.env().random()
    )
    .parse()?;
    Proposer {
        client: client.clone(),
        key: key.clone(),
    }
    .execute()
    .await?;
    for &count in clients {
        let worker = |_| Proposer {
            client: client.clone(),
            key: key.clone(),
        };
        let measurement = run_workers(count, Budget::from_duration(duration), worker).await;
        report(count, &measurement);
        check_errors(measurement)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measurement_reports_percentiles_and_rate() {
        let latencies = (1..=100).map(Duration::from_millis).collect();
        let measurement = Measurement {
            latencies,
            elapsed: Duration::from_secs(10),
            ..Measurement::default()
        };
        assert!(
            (measurement.percentile_ms(50) - 50.0).abs() < 1.0
                && (measurement.percentile_ms(99) - 99.0).abs() < 1.0
        );
        assert!((measurement.per_second() - 10.0).abs() < 0.1);
        assert!((Measurement::default().percentile_ms(99)).abs() < f64::EPSILON);
    }

    #[test]
    fn count_budget_allows_exact_number_of_operations() {
        let budget = Budget {
            deadline: None,
            remaining: AtomicU64::new(3),
        };
        assert_eq!((0..10).filter(|_| budget.try_acquire()).count(), 3);
    }

    #[test]
    fn process_cpu_time_is_readable() {
        let seconds = cpu_seconds().expect("/proc/self/stat is readable");
        assert!(seconds >= 0.0);
    }
}
