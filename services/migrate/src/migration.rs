//! Assembles a migration, and publishes its progress while it runs.

use std::{
    convert::Infallible,
    num::{NonZeroU64, NonZeroUsize},
    path::PathBuf,
    time::{Duration, Instant},
};

use futures::FutureExt;
use pacsvault_client::Client;
use pacsvault_remote::RemoteArchive;
use pacsvault_runtime::{resources::raise_descriptor_limit, wall_now};
use pacsvault_security::report_signature;

use crate::{
    cluster,
    engine::Engine,
    error::Error,
    inbound::{Inbound, Spool, StoreOptions},
    outbound::Outbound,
    pacing::{Pacer, Throttle},
    progress::{Estimator, Phase, Progress},
    report::{self, Summary},
    schedule::Schedule,
    scope::Scope,
    state::{Description, State},
};

/// The subdirectory of the state directory that receives the report.
pub const REPORT_DIR: &str = "report";
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_STEP: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub enum Direction {
    /// From the other archive to the cluster.
    In(StoreOptions),
    /// From the cluster to the other archive.
    Out,
}

#[derive(Debug)]
pub struct Options {
    pub direction: Direction,
    /// The address of the other archive, as the report states it.
    pub archive_name: String,
    pub state_dir: PathBuf,
    pub scope: Scope,
    /// See [`Summary::expected_studies`].
    pub expected_studies: Option<u64>,
    pub schedule: Schedule,
    pub bytes_per_s: Option<NonZeroU64>,
    /// The number of studies that are reconciled concurrently.
    pub jobs: NonZeroUsize,
}

/// Runs or resumes a migration, and writes its report. Calls `on_progress` about once per second.
///
/// # Errors
/// Fails if the migration cannot continue. Studies that cannot be copied are not an error, so check
/// [`Summary::is_complete`].
///
/// # Cancellation safety
/// After a cancellation or an error, another call with the same state directory resumes the run.
pub async fn run(
    client: &Client,
    archive: &RemoteArchive,
    options: &Options,
    on_progress: impl FnMut(&Progress),
) -> Result<Summary, Error> {
    report_signature::check_signer(client.credentials().identity()).map_err(Error::Signing)?;
    // These checks precede the creation of the state, so that a mistyped address is not saved.
    archive.check().await.map_err(Error::Remote)?;
    cluster::check(client).await?;
    let state = &State::open(&options.state_dir, &describe(client, options))?;
    let pacer = &Pacer::new(options.schedule.clone(), RETRY_STEP);
    let throttle = &Throttle::new(options.bytes_per_s);
    let engine = Engine {
        state,
        pacer,
        scope: &options.scope,
        jobs: options.jobs,
    };
    let passes = async {
        match &options.direction {
            Direction::In(store) => {
                let spool = Spool {
                    dir: options.state_dir.clone(),
                    tenant: client.config().tenant.clone(),
                    throttle: throttle.clone(),
                };
                // Half of the descriptors remain for connections and for files that are in no batch.
                let files_max = usize::try_from(raise_descriptor_limit() / 2).unwrap_or(usize::MAX);
                let inbound = Inbound {
                    client,
                    archive,
                    pacer,
                    spool,
                    batch_files_max: files_max / options.jobs,
                    options: store,
                };
                engine.run(&inbound).await
            }
            Direction::Out => {
                let outbound = Outbound {
                    client,
                    archive,
                    pacer,
                    throttle,
                };
                engine.run(&outbound).await
            }
        }
    };
    let mut monitor = Monitor {
        state,
        pacer,
        throttle,
        estimator: None,
        measured_at: Instant::now(),
    };
    let passes = passes.boxed_local();
    tokio::select! {
        biased;
        result = passes => result?,
        Err(error) = monitor.run(on_progress) => return Err(error),
    }
    client.coordinator().flush().await;
    let summary = report::write(
        state,
        options.expected_studies,
        &options.state_dir.join(REPORT_DIR),
        &client.credentials(),
    )?;
    state.set_phase(Phase::Finished)?;
    monitor.publish()?;
    Ok(summary)
}

fn describe(client: &Client, options: &Options) -> Description {
    let (direction, issuer) = match &options.direction {
        Direction::In(store) => ("in", Some(store.default_issuer.clone())),
        Direction::Out => ("out", None),
    };
    Description {
        direction: direction.to_owned(),
        archive: options.archive_name.clone(),
        cluster: client.credentials().cluster().to_string(),
        tenant: client.config().tenant.to_string(),
        scope: options.scope.to_string(),
        issuer: issuer.filter(|issuer| !issuer.is_empty()),
    }
}

struct Monitor<'a> {
    state: &'a State,
    pacer: &'a Pacer,
    throttle: &'a Throttle,
    estimator: Option<Estimator>,
    measured_at: Instant,
}

impl Monitor<'_> {
    async fn run(&mut self, mut on_progress: impl FnMut(&Progress)) -> Result<Infallible, Error> {
        loop {
            on_progress(&self.publish()?);
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
    }

    /// Measures the progress, and saves it for other processes.
    fn publish(&mut self) -> Result<Progress, Error> {
        let run = self.state.run()?;
        let mut progress = Progress {
            updated_millis: wall_now().0,
            phase: run.phase,
            pass: run.pass,
            studies: self.state.counts()?,
            copied_instances: self.state.copied_instances()?,
            bytes_per_s: 0,
            estimated_finish_millis: None,
            pause_reason: self
                .pacer
                .pause_reason()
                .filter(|_| run.phase != Phase::Finished),
        };
        if run.phase == Phase::Copying {
            self.add_estimates(&mut progress);
        }
        self.measured_at = Instant::now();
        self.state.save_progress(&progress)?;
        Ok(progress)
    }

    fn add_estimates(&mut self, progress: &mut Progress) {
        let transferred_bytes = self.throttle.transferred_bytes();
        let current = self
            .estimator
            .as_mut()
            .filter(|estimator| estimator.pass == progress.pass);
        let Some(estimator) = current else {
            self.estimator = Some(Estimator {
                pass: progress.pass,
                initial_pending: progress.studies.pending,
                initial_bytes: transferred_bytes,
                active: Duration::ZERO,
            });
            return;
        };
        if progress.pause_reason.is_none() {
            estimator.active += self.measured_at.elapsed();
        }
        progress.bytes_per_s = estimator.bytes_per_s(transferred_bytes);
        if let Some(work) = estimator.remaining(progress.studies.pending) {
            let remaining_s = self.pacer.schedule().time_needed(work).as_secs();
            progress.estimated_finish_millis = progress
                .updated_millis
                .checked_add(remaining_s.saturating_mul(1_000));
        }
    }
}
