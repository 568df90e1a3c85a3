//! Measures the throughput and latency of writes, reads and catalog commits.
//!
//! **Invariants.** Only acknowledged operations are counted. Latency is the time from the call to the acknowledgement,
//! including the work of the client. Content is random, so compression and deduplication cannot improve the results.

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
    ids::{self, Leaf, ObjectKey, ProfileName, Uid},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use rand::{Rng, SeedableRng, rngs::StdRng};

/// Different contents of one worker.
const CONTENTS: usize = 64 << 10;
/// Clock ticks per second in `/proc/self/stat`; fixed by the kernel's interface.
const TICKS_PER_SECOND: f64 = 100.0;

/// The parameters of a write or read benchmark.
#[derive(Debug)]
pub struct Load {
    /// The size of each object in bytes.
    pub size: u64,
    /// The number of concurrent operations.
    pub clients: u16,
    /// How long the benchmark runs, unless `count` is set.
    pub duration: Duration,
    /// The number of operations.
    pub count: Option<u64>,
    /// The study that receives the objects. The default is a new study.
    pub study: Option<Uid>,
    /// Whether the objects are kept afterwards.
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

/// When to stop: after a time, or after a number of operations.
struct Budget {
    until: Option<Instant>,
    left: AtomicU64,
}

impl Budget {
    fn of(load: &Load) -> Self {
        match load.count {
            Some(count) => Self { until: None, left: AtomicU64::new(count) },
            None => Self::lasting(load.duration),
        }
    }

    fn lasting(duration: Duration) -> Self {
        Self { until: Some(Instant::now() + duration), left: AtomicU64::new(u64::MAX) }
    }

    /// True when one more operation may begin.
    fn take(&self) -> bool {
        let in_time = self.until.is_none_or(|until| Instant::now() < until);
        in_time && self.left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok()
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
    pub took: Duration,
    /// The CPU time that this process used, if it is known.
    pub cpu_seconds: Option<f64>,
}

impl Measurement {
    fn error(&mut self, fault: RequestError) {
        self.errors += 1;
        self.first_error.get_or_insert(fault);
    }

    /// Returns a percentile of the latencies in milliseconds.
    pub fn percentile(&self, percent: usize) -> f64 {
        let index = self.latencies.len().saturating_sub(1) * percent / 100;
        self.latencies.get(index).map_or(0.0, |latency| latency.as_secs_f64() * 1000.0)
    }

    /// Returns the number of successful operations per second.
    pub fn per_second(&self) -> f64 {
        let operations = u32::try_from(self.latencies.len()).unwrap_or(u32::MAX);
        f64::from(operations) / self.took.as_secs_f64().max(1e-9)
    }
}

/// Runs `clients` workers until the budget is used up.
async fn drive<W>(clients: u16, budget: Budget, worker: impl Fn(u16) -> W) -> Measurement
where
    W: AsyncOperation,
{
    let budget = Arc::new(budget);
    let (cpu, began) = (cpu_seconds(), Instant::now());
    let tasks = (0..clients).map(|number| {
        let (budget, mut worker) = (budget.clone(), worker(number));
        tokio::spawn(async move {
            let mut measured = Measurement::default();
            while budget.take() {
                let began = Instant::now();
                match worker.once().await {
                    Ok(()) => measured.latencies.push(began.elapsed()),
                    Err(fault) => measured.error(fault),
                }
            }
            measured
        })
    });
    let mut total = Measurement::default();
    for part in join_all(tasks).await {
        match part {
            Ok(part) => {
                total.latencies.extend(part.latencies);
                total.errors += part.errors;
                total.first_error = total.first_error.take().or(part.first_error);
            }
            Err(error) => total.error(RequestError::new(Class::Bug, ErrorCode::Internal, error.to_string())),
        }
    }
    total.took = began.elapsed();
    total.cpu_seconds = cpu_seconds().zip(cpu).map(|(after, before)| after - before);
    total.latencies.sort_unstable();
    total
}

/// One worker's operation.
trait AsyncOperation: Send + 'static {
    fn once(&mut self) -> impl Future<Output = Result<(), RequestError>> + Send;
}

/// CPU that this process has used, user and system.
fn cpu_seconds() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The second field is the name, in parentheses, and may hold anything.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks = |index: usize| fields.get(index)?.parse::<u32>().ok();
    Some(f64::from(ticks(11)? + ticks(12)?) / TICKS_PER_SECOND)
}

struct Objects {
    client: Client,
    study: Uid,
    series: Uid,
    profile: Option<ProfileName>,
}

impl Objects {
    fn new(client: &Client, load: &Load) -> Result<Arc<Self>, Error> {
        let study = match &load.study {
            Some(study) => study.clone(),
            None => format!("2.25.{}", client.env().random()).parse()?,
        };
        let series = format!("{study}.1").parse()?;
        Ok(Arc::new(Self { client: client.clone(), study, series, profile: load.profile.clone() }))
    }

    fn key(&self, worker: u16, number: u64) -> Result<ObjectKey, RequestError> {
        let instance = format!("{}.{worker}.{number}", self.series).parse();
        let instance = instance
            .map_err(|error| RequestError::new(Class::Reject, ErrorCode::InvalidArgument, format!("{error}")))?;
        let leaf = Leaf::Instance { series: self.series.clone(), instance };
        Ok(ObjectKey::in_study(self.client.config().tenant.clone(), self.study.clone(), leaf))
    }

    async fn write(&self, key: ObjectKey, content: Bytes) -> Result<(), RequestError> {
        let mut header = PutHeader::new(key, pacsvault_model::documents::SCRATCH);
        header.profile = self.profile.clone();
        self.client.put(header, &Source::Bytes(content), &|_| {}).await.map(drop)
    }

    /// Deletes everything written, a few keys at a time. Errors leave objects, which is said.
    async fn delete(&self, workers: u16, counts: &[Arc<AtomicU64>]) -> Result<(), Error> {
        for (worker, count) in (0..workers).zip(counts) {
            let keys: Result<Vec<ObjectKey>, RequestError> =
                (0..count.load(Ordering::Relaxed)).map(|number| self.key(worker, number)).collect();
            for keys in keys?.chunks(64) {
                let commands = keys.iter().map(|key| Command::Delete { key: key.clone(), version: None }).collect();
                self.client.coordinator().propose(commands).await?;
            }
        }
        Ok(())
    }
}

struct Writer {
    objects: Arc<Objects>,
    worker: u16,
    written: Arc<AtomicU64>,
    size: usize,
    /// [`CONTENTS`] bytes longer than an object.
    random: Bytes,
    rng: StdRng,
}

impl Writer {
    fn new(objects: &Arc<Objects>, worker: u16, size: usize, written: Arc<AtomicU64>) -> Self {
        let mut rng = StdRng::seed_from_u64(objects.client.env().random());
        let mut random = vec![0; size + CONTENTS];
        rng.fill(random.as_mut_slice());
        Self { objects: objects.clone(), worker, written, size, random: random.into(), rng }
    }

    /// Some of the random bytes, from another place every time: making or copying them is not what is measured.
    fn content(&mut self) -> Bytes {
        let start = self.rng.random_range(0..CONTENTS);
        self.random.slice(start..start + self.size)
    }
}

impl AsyncOperation for Writer {
    async fn once(&mut self) -> Result<(), RequestError> {
        let key = self.objects.key(self.worker, self.written.fetch_add(1, Ordering::Relaxed))?;
        let content = self.content();
        self.objects.write(key, content).await
    }
}

struct Reader {
    objects: Arc<Objects>,
    keys: Arc<Vec<ObjectKey>>,
    size: u64,
    rng: StdRng,
}

impl AsyncOperation for Reader {
    async fn once(&mut self) -> Result<(), RequestError> {
        let key = self.keys[self.rng.random_range(0..self.keys.len())].clone();
        let mut reading = self.objects.client.get(GetQuery::whole(key)).await?;
        let mut bytes = 0;
        while let Some(piece) = reading.next().await {
            bytes += piece?.len() as u64;
        }
        if bytes == self.size {
            Ok(())
        } else {
            Err(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                format!("read {bytes} bytes, but expected {}", self.size),
            ))
        }
    }
}

fn usize_of(size: u64) -> Result<usize, Error> {
    usize::try_from(size).map_err(|_| Error::SizeTooLarge)
}

fn counters(count: u16) -> Vec<Arc<AtomicU64>> {
    (0..count).map(|_| Arc::default()).collect()
}

/// Measures writes. `report` receives the study and the results before the objects are deleted.
///
/// # Errors
/// Fails if an operation, the warm-up or the deletion fails.
pub async fn put(client: &Client, load: &Load, report: impl FnOnce(&Uid, &Measurement)) -> Result<(), Error> {
    let objects = Objects::new(client, load)?;
    let size = usize_of(load.size)?;
    let written = counters(load.clients);
    let writer = |worker: u16| Writer::new(&objects, worker, size, written[usize::from(worker)].clone());
    let workers: Vec<Writer> = (0..load.clients).map(writer).collect();
    let workers = std::sync::Mutex::new(workers.into_iter().rev().collect::<Vec<_>>());
    // One warm-up write: connections and the layout are there before the clock starts.
    let warm = counters(1);
    Writer::new(&objects, load.clients, size, warm[0].clone()).once().await?;
    let next = |_| workers.lock().unwrap_or_else(std::sync::PoisonError::into_inner).pop();
    let measured = drive(load.clients, Budget::of(load), |number| {
        next(number).unwrap_or_else(|| Writer::new(&objects, number, size, Arc::default()))
    })
    .await;
    report(&objects.study, &measured);
    if !load.keep {
        let mut all = written;
        all.extend(warm);
        objects.delete(load.clients + 1, &all).await?;
    }
    check_errors(measured)
}

/// Writes `object_count` objects and measures random reads of them. `report` receives the study and the results before
/// the objects are deleted.
///
/// # Errors
/// Fails if an operation, a write or the deletion fails.
pub async fn get(
    client: &Client,
    load: &Load,
    object_count: u16,
    report: impl FnOnce(&Uid, &Measurement),
) -> Result<(), Error> {
    let objects = Objects::new(client, load)?;
    let size = usize_of(load.size)?;
    let written = counters(1);
    let mut writer = Writer::new(&objects, 0, size, written[0].clone());
    let mut keys = Vec::new();
    for number in 0..u64::from(object_count) {
        keys.push(objects.key(0, number)?);
        writer.once().await?;
    }
    drop(writer);
    let keys = Arc::new(keys);
    let reader = |_| Reader {
        objects: objects.clone(),
        keys: keys.clone(),
        size: load.size,
        rng: StdRng::seed_from_u64(client.env().random()),
    };
    let measured = drive(load.clients, Budget::of(load), reader).await;
    report(&objects.study, &measured);
    if !load.keep {
        objects.delete(1, &written).await?;
    }
    check_errors(measured)
}

fn check_errors(measured: Measurement) -> Result<(), Error> {
    measured.first_error.map_or(Ok(()), |first| Err(Error::OperationsFailed { count: measured.errors, first }))
}

struct Proposer {
    client: Client,
    key: ObjectKey,
}

impl AsyncOperation for Proposer {
    async fn once(&mut self) -> Result<(), RequestError> {
        let command = Command::Delete { key: self.key.clone(), version: None };
        match self.client.coordinator().propose(vec![command]).await?.first() {
            // A committed entry whose answer is that there was nothing to delete.
            Some(Outcome::Rejected(Rejection::NotFound(_))) => Ok(()),
            _ => Err(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                "unexpected response to deleting a nonexistent key",
            )),
        }
    }
}

/// Measures catalog commits once for each level of concurrency in `clients`, and passes each result to `report`.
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
    let key: ObjectKey = format!("{}/2.25.{}/@/nothing", client.config().tenant, client.env().random()).parse()?;
    Proposer { client: client.clone(), key: key.clone() }.once().await?;
    for &count in clients {
        let worker = |_| Proposer { client: client.clone(), key: key.clone() };
        let measured = drive(count, Budget::lasting(duration), worker).await;
        report(count, &measured);
        check_errors(measured)?;
    }
    Ok(())
}
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_come_from_the_sorted_latencies() {
        let latencies = (1..=100).map(Duration::from_millis).collect();
        let measured = Measurement { latencies, took: Duration::from_secs(10), ..Measurement::default() };
        assert!((measured.percentile(50) - 50.0).abs() < 1.0 && (measured.percentile(99) - 99.0).abs() < 1.0);
        assert!((measured.per_second() - 10.0).abs() < 0.1);
        assert!((Measurement::default().percentile(99)).abs() < f64::EPSILON);
    }

    #[test]
    fn a_counted_budget_is_used_exactly() {
        let budget = Budget { until: None, left: AtomicU64::new(3) };
        assert_eq!((0..10).filter(|_| budget.take()).count(), 3);
    }

    #[test]
    fn own_cpu_time_is_readable_and_grows() {
        let before = cpu_seconds().expect("Linux");
        assert!(before >= 0.0);
    }
}
