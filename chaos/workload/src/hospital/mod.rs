//! Runs the actors of every site.
//!
//! All actors share one task, and take their state from the ledger. A later run therefore continues
//! with the patients and the studies of the earlier ones.

mod actor;
mod applications;
mod corrections;
mod modality;
mod preflight;
mod viewer;

use std::{ops::Range, time::Duration};

use anyhow::Result;
use futures::{FutureExt, future::try_join_all};
use indicatif::ProgressBar;
use rand::{SeedableRng, rngs::StdRng};
use tokio::{sync::watch, time::sleep};

use self::actor::Actor;
use crate::{config::Config, exam::round, ledger::Ledger, record::Record, site::Site};

/// Test IDs are part of UIDs, so they have no leading zero.
const TEST_IDS: Range<u64> = 100_000_000_000..1_000_000_000_000;
/// The instances per second above which a site gets another modality.
const MODALITY_RATE_MAX: f64 = 5.0;
const SITE_MODALITIES_MAX: u32 = 32;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

pub struct RunOptions {
    pub duration: Option<Duration>,
    /// New instances per second, from the modalities of all sites.
    pub rate: f64,
    pub scale: f64,
    pub seed: u64,
}

/// Checks the endpoints, and runs the workload until its duration has passed or `stop` is set.
/// Requests that are in progress then complete.
///
/// # Errors
/// Fails if an endpoint is unusable at the start, the tenant has other data, or the ledger fails.
pub async fn run(
    config: &Config,
    ledger: &Ledger,
    options: RunOptions,
    stop: &watch::Sender<bool>,
    progress: &ProgressBar,
) -> Result<()> {
    ledger.lock_for_run()?;
    if ledger.history()?.test_id.is_empty() {
        let test_id = rand::random_range(TEST_IDS).to_string();
        ledger.append(Record::Test { test_id })?;
    }
    let sites = Site::all(config, ledger)?;
    let site_rate = options.rate / sites.len() as f64;
    let mut seeds = StdRng::seed_from_u64(options.seed);
    let mut actor = |site| Actor {
        config,
        site,
        scale: options.scale,
        instance_interval: Duration::from_secs_f64(site_rate.recip()),
        rng: StdRng::from_rng(&mut seeds),
        stop: stop.subscribe(),
    };
    progress.set_message("Checking the endpoints");
    preflight::check(sites.iter().map(&mut actor).collect()).await?;
    ledger.append(Record::Run {
        seed: options.seed,
        rate: options.rate,
        scale: options.scale,
        omitted: config.omitted(),
    })?;

    let modality_count = round((site_rate / MODALITY_RATE_MAX).ceil()).min(SITE_MODALITIES_MAX);
    let mut actors = Vec::new();
    for site in &sites {
        for _ in 0..modality_count {
            actors.push(modality::acquire_studies(actor(site), modality_count).boxed_local());
        }
        actors.extend([
            viewer::open_studies(actor(site)).boxed_local(),
            corrections::resend_studies(actor(site)).boxed_local(),
            corrections::reject_images(actor(site)).boxed_local(),
            corrections::change_patients(actor(site)).boxed_local(),
            applications::use_grpc(actor(site)).boxed_local(),
            applications::use_s3(actor(site)).boxed_local(),
            applications::monitor_health(actor(site)).boxed_local(),
        ]);
    }
    let timer = async {
        sleep(options.duration.unwrap_or(Duration::MAX)).await;
        stop.send_replace(true);
        std::future::pending().await
    };
    tokio::select! {
        result = try_join_all(actors) => drop(result?),
        result = show_progress(ledger, stop, progress) => result?,
        () = timer => {}
    }
    for site in &sites {
        site.dimse.close().await;
    }
    ledger.sync().await
}

async fn show_progress(
    ledger: &Ledger,
    stop: &watch::Sender<bool>,
    progress: &ProgressBar,
) -> Result<()> {
    loop {
        let count = ledger.history()?.acknowledged_instances;
        let state = if *stop.borrow() {
            "Stopping"
        } else {
            "Running"
        };
        progress.set_message(format!("{state}: {count} instances acknowledged"));
        sleep(PROGRESS_INTERVAL).await;
    }
}
