//! The control loops.
//!
//! The loops are independent, so that an unreachable cluster or an unusable Secret cannot delay the
//! reversal of a failed rollout. Each one polls, and reports errors as its status.

use std::{
    cell::RefCell,
    convert::Infallible,
    net::SocketAddr,
    time::{Duration, Instant},
};

use pacsvault_client::Client;
use pacsvault_runtime::wall_now;
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
    sync::watch,
    time::sleep,
};

use crate::{
    Config, Error,
    api::HttpApi,
    bootstrap, enrollment, object_storage,
    rollout::{self, Rollout},
    secrets::{self, Secrets},
    state::State,
    status::{self, Progress, Status, Task},
};

/// The pause after a pass that left work to do.
const BUSY_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a pass that found nothing left to do.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// An unchanged status is published again at this interval, in case another controller replaced it.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(15);

/// Runs the controller until the process receives SIGTERM.
///
/// # Errors
///
/// Fails only if the signal handler or the HTTP server cannot be started.
pub async fn run(
    api: HttpApi,
    config: Config,
    client_config: pacsvault_client::Config,
    listen: SocketAddr,
) -> Result<(), Error> {
    // The first process of a container ignores signals for which it has no handler.
    let mut terminate = signal(SignalKind::terminate()).map_err(Error::io("handle SIGTERM"))?;
    let listener = TcpListener::bind(listen)
        .await
        .map_err(Error::io(format!("listen on {listen}")))?;
    let (status, receiver) = watch::channel(Status::default());
    let server = axum::serve(listener, status::router(receiver));
    let controller = Controller {
        api,
        config,
        client_config,
        client: RefCell::default(),
        status,
    };
    tokio::select! {
        _ = terminate.recv() => Ok(()),
        result = server => result.map_err(Error::io("serve the probes")),
        never = controller.repeat(Task::Secrets, Controller::reconcile_secrets) => match never {},
        never = controller.repeat(Task::Cluster, Controller::reconcile_cluster) => match never {},
        never = controller.roll_out() => match never {},
        never = controller.publish_status() => match never {},
    }
}

struct Controller {
    api: HttpApi,
    config: Config,
    client_config: pacsvault_client::Config,
    client: RefCell<Option<Client>>,
    status: watch::Sender<Status>,
}

impl Controller {
    async fn repeat(
        &self,
        task: Task,
        pass: impl AsyncFn(&Self) -> Result<Progress, Error>,
    ) -> Infallible {
        loop {
            let progress = pass(self).await.unwrap_or_else(Progress::incomplete);
            let pause = if progress.is_complete {
                IDLE_INTERVAL
            } else {
                BUSY_INTERVAL
            };
            self.status
                .send_modify(|status| status.record(task, progress));
            sleep(pause).await;
        }
    }

    async fn reconcile_secrets(&self) -> Result<Progress, Error> {
        let Some(settings) = &self.config.secrets else {
            return Ok(Progress::complete("managed externally"));
        };
        let desired = Secrets {
            sites: &self.config.sites,
            settings,
            endpoints: &self.client_config.endpoints,
        };
        let oldest_generation = async {
            let report = self.client().ok()?.admin().check_health().await.ok()?;
            report.oldest_key_generation
        };
        let reconciled = desired
            .reconcile(&self.api, oldest_generation, wall_now())
            .await;
        // Operators need the existing credentials even if the Secrets cannot be updated.
        let installed = secrets::install_credentials(&self.api, &self.client_config).await;
        reconciled.and(installed)?;
        Ok(Progress::complete("up to date"))
    }

    async fn reconcile_cluster(&self) -> Result<Progress, Error> {
        if !self.client_config.cert.exists() {
            return Ok(Progress::incomplete("waiting for the operator certificate"));
        }
        let client = self.client()?;
        let result = bootstrap::ensure_initialized(&self.api, &client, &self.config).await;
        if let Err(Error::ClusterLost) = result {
            // The client would prefer its cached layout to that of a newly initialized cluster.
            self.client.take();
        }
        let layout = result?;
        let admitted = enrollment::admit_nodes(&self.api, &client, &self.config, &layout).await;
        // The issuers must be in place before the gateways may store. However, a setting can name a
        // site or a profile that only the later steps provide.
        let configured = bootstrap::ensure_configured(&self.api, &client, &self.config).await;
        if configured.is_ok() {
            bootstrap::ensure_granted(&self.api, &client, &self.config).await?;
        }
        admitted?;
        bootstrap::check_members(&layout, &self.config)?;
        object_storage::ensure_profiles(&self.api, &client, &self.config.object_storage).await?;
        configured?;
        Ok(Progress::complete("all nodes have joined"))
    }

    async fn roll_out(&self) -> Infallible {
        let mut rollout = Rollout::new(self.config.revision.clone());
        loop {
            // The cluster task reports why there is no client.
            let client = self.client().ok();
            let result = rollout.step(&self.api, client.as_ref()).await;
            self.status.send_modify(|status| match result {
                Ok(outcome) => {
                    status.has_rollout_failed = matches!(outcome, rollout::Status::Failed(_));
                    status.is_superseded = matches!(outcome, rollout::Status::Superseded { .. });
                    let progress = Progress {
                        is_complete: outcome.is_ready(),
                        description: outcome.to_string(),
                    };
                    status.record(Task::Rollout, progress);
                }
                Err(error) => status.record(Task::Rollout, Progress::incomplete(error)),
            });
            sleep(BUSY_INTERVAL).await;
        }
    }

    /// Copies the status to the ConfigMap, where `kubectl get` can read it.
    async fn publish_status(&self) -> Infallible {
        let mut published = String::new();
        let mut published_at = Instant::now();
        loop {
            sleep(BUSY_INTERVAL).await;
            let status = self.status.borrow().clone();
            let text = status.to_string();
            let is_due = !status.is_superseded && published_at.elapsed() >= REPUBLISH_INTERVAL;
            if text == published && !is_due {
                continue;
            }
            match State::update(&self.api, |state| state.status.clone_from(&text)).await {
                Ok(()) => {
                    published = text;
                    published_at = Instant::now();
                }
                Err(error) => {
                    tracing::warn!("cannot publish the status: {error}");
                    sleep(REPUBLISH_INTERVAL).await;
                }
            }
        }
    }

    /// Returns the shared client, which reloads its certificate after a renewal.
    fn client(&self) -> Result<Client, Error> {
        let mut shared = self.client.borrow_mut();
        if let Some(client) = &*shared {
            return Ok(client.clone());
        }
        let client = Client::connect(self.client_config.clone())?;
        Ok(shared.insert(client).clone())
    }
}
