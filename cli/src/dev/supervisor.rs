//! The foreground process of `pacsvault dev`: starts the cluster, serves control requests, and
//! shuts the cluster down.

use std::{
    fs,
    net::IpAddr,
    pin::pin,
    time::{Duration, Instant},
};

use pacsvault_cli_args::dev::Dev;
use pacsvault_remote::DiscardingReceiver;
use tokio::{
    net::{UnixListener, UnixStream},
    time::{sleep, timeout},
};

use crate::dev::{
    Error,
    command::run_cli,
    control::{self, Request, Response},
    directory::{self, DataDirectory, GATEWAY_CLIENT_CONFIG, OPERATOR_CONFIG},
    hospital::{self, SAMPLE_CD, WORKSTATION},
    info::{AccessKey, ClusterInfo, Dicom, ProcessInfo, S3},
    processes::{Processes, describe_log},
    readiness::{self, POLL_INTERVAL},
    signals::TerminationSignals,
    topology::{self, AE_TITLE, CLUSTER_SETTINGS, GATEWAY, NODES, Ports},
};

/// How long each phase of the startup may take. A phase normally takes a few seconds.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a restarted cluster waits for all nodes. After this time, it starts as soon as it has a
/// leader, even if nodes are missing, for example because they were wiped or removed.
const RESTART_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How long a control client has to send its request or to receive the response.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);
const ACCESS_KEY_FILE: &str = "s3-access-key.json";

/// A change in the state of the supervised cluster.
#[derive(Debug)]
pub enum Event<'a> {
    /// The processes are being started.
    Starting,
    /// The cluster is serving requests after a startup of this duration.
    Ready(&'a ClusterInfo, Duration),
    /// A restarted cluster continues without some of its nodes.
    NodesUnavailable,
    /// Processes exited unexpectedly. The text quotes their logs.
    Exited(&'a str),
    /// These processes were killed on request.
    Killed(&'a [&'a str]),
    /// This process was started on request.
    Started(&'a str),
    /// The cluster is shutting down.
    Stopping,
}

/// Runs a development cluster until it receives a termination signal or a shutdown request. DICOM,
/// DICOMweb and S3 listen on `gateway_ip`.
///
/// The future must run on the main thread, because the processes are killed when the thread that
/// started them exits.
///
/// # Errors
/// Fails if the cluster cannot be started. All processes are stopped in any case.
pub async fn run(options: &Dev, gateway_ip: IpAddr, on_event: &dyn Fn(Event)) -> Result<(), Error> {
    let mut signals = TerminationSignals::install()?;
    let processes = Processes::new()?;
    let directory = DataDirectory::open(
        options.data_dir.as_deref(),
        options.topology,
        options.base_port,
    )?;
    let ports = directory.select_ports(gateway_ip)?;
    let mut supervisor = Supervisor {
        processes,
        directory,
        ports,
        on_event,
    };

    on_event(Event::Starting);
    let outcome = tokio::select! {
        outcome = supervisor.start_and_serve(options.empty) => outcome.map(Some),
        () = signals.recv() => Ok(None),
    };
    if outcome.is_ok() {
        on_event(Event::Stopping);
    }
    supervisor.processes.shut_down().await;
    // Release the directory first, so that the client of a shutdown request can start the cluster
    // again immediately.
    drop(supervisor);
    if let Some(mut request) = outcome? {
        respond(&mut request.client, &Ok(request.info)).await;
    }
    Ok(())
}

/// The state of a running development cluster.
///
/// `processes` is declared before `directory`, so that the processes are killed before a temporary
/// directory is deleted.
struct Supervisor<'a> {
    processes: Processes,
    directory: DataDirectory,
    ports: Ports,
    on_event: &'a dyn Fn(Event),
}

/// A shutdown request that receives its response when the shutdown is complete.
struct PendingShutdown {
    client: UnixStream,
    info: ClusterInfo,
}

impl Supervisor<'_> {
    fn nodes(&self) -> impl Iterator<Item = &'static str> + use<> {
        topology::nodes(self.directory.topology()).iter().copied()
    }

    async fn start_and_serve(&mut self, is_empty: bool) -> Result<PendingShutdown, Error> {
        let started_at = Instant::now();
        let needs_hospital = self.directory.is_new() && !is_empty;
        self.directory.prepare(self.ports)?;
        self.start_nodes().await?;
        let access_key = self.load_or_create_access_key().await?;
        self.start_gateway().await?;
        let workstation =
            DiscardingReceiver::start(WORKSTATION, self.ports.workstation_address()).await;
        let _workstation = workstation.map_err(|error| startup_failure(&error.to_string()))?;
        if needs_hospital {
            hospital::create(self.directory.path(), self.ports).await?;
        }
        let mut info = self.info(&access_key);
        let client = readiness::connect(self.directory.path())?;
        // A restarted cluster may be unable to write. The summary shows how to print a link later.
        info.sign_in_link = client
            .governance()
            .create_sign_in_link(&info.web_url)
            .await
            .ok();

        let listener = control::listen(self.directory.path())?;
        control::claim_default(self.directory.path());
        (self.on_event)(Event::Ready(&info, started_at.elapsed()));
        self.serve(&listener, &access_key).await
    }

    async fn create_cluster(&mut self) -> Result<(), Error> {
        let mut creation = pin!(self.directory.create_cluster(self.ports));
        loop {
            if let Ok(result) = timeout(POLL_INTERVAL, &mut creation).await {
                return result;
            }
            if let Some(report) = self.exit_reports().pop() {
                return Err(startup_failure(&report));
            }
            if self.directory.is_enrolled(NODES[0]) {
                self.processes.start(NODES[0], &self.directory)?;
            }
        }
    }

    async fn start_nodes(&mut self) -> Result<(), Error> {
        let is_restart = !self.directory.is_new();
        if !is_restart {
            self.create_cluster().await?;
            for node in self.nodes().skip(1) {
                self.directory.enroll(node, self.ports).await?;
            }
        }
        // A node that was wiped stays stopped.
        for node in self.nodes() {
            if self.directory.is_enrolled(node) {
                self.processes.start(node, &self.directory)?;
            }
        }
        let client = readiness::connect(self.directory.path())?;
        let addresses: Vec<String> = self
            .nodes()
            .filter_map(|node| self.ports.grpc_address(node))
            .collect();
        let started_at = Instant::now();
        loop {
            for report in self.exit_reports() {
                let running = self
                    .nodes()
                    .filter(|node| self.processes.pid(node).is_some())
                    .count();
                if !is_restart || running <= topology::VOTER_COUNT / 2 {
                    return Err(startup_failure(&report));
                }
                (self.on_event)(Event::Exited(&report));
            }
            let statuses = readiness::node_statuses(&client, &addresses).await;
            if readiness::is_fully_available(&client, self.directory.topology(), &statuses).await {
                if is_restart {
                    // The cluster may have been stopped for weeks. If this fails, health reports it.
                    let _ =
                        run_cli(self.directory.path(), ["cluster", "confirm-time", "--yes"]).await;
                } else {
                    run_cli(
                        self.directory.path(),
                        ["cluster", "config", "set"]
                            .into_iter()
                            .chain(CLUSTER_SETTINGS),
                    )
                    .await?;
                    self.directory.finish_creation(self.ports).await?;
                }
                return Ok(());
            }
            let has_leader = statuses.iter().any(|status| status.leader.is_some());
            if is_restart && has_leader && started_at.elapsed() > RESTART_GRACE_PERIOD {
                (self.on_event)(Event::NodesUnavailable);
                return Ok(());
            }
            self.wait_for_next_poll(started_at, NODES[0]).await?;
        }
    }

    async fn start_gateway(&mut self) -> Result<(), Error> {
        self.processes.start(GATEWAY, &self.directory)?;
        let started_at = Instant::now();
        while !readiness::reports_ready(&self.ports.operations_address(GATEWAY)).await {
            let reports = self.exit_reports().join(" ");
            if self.processes.pid(GATEWAY).is_none() {
                return Err(startup_failure(&reports));
            }
            if !reports.is_empty() {
                (self.on_event)(Event::Exited(&reports));
            }
            self.wait_for_next_poll(started_at, GATEWAY).await?;
        }
        Ok(())
    }

    /// Sleeps for one poll interval. If the startup phase has timed out, fails instead and quotes
    /// the log of `process`.
    async fn wait_for_next_poll(&self, started_at: Instant, process: &str) -> Result<(), Error> {
        if started_at.elapsed() > STARTUP_TIMEOUT {
            let log = describe_log(&self.directory.log_path(process));
            let seconds = STARTUP_TIMEOUT.as_secs();
            return Err(Error::unavailable(format!(
                "the development cluster was not ready after {seconds} s. {log}"
            )));
        }
        sleep(POLL_INTERVAL).await;
        Ok(())
    }

    async fn load_or_create_access_key(&self) -> Result<AccessKey, Error> {
        let data_dir = self.directory.path();
        let path = data_dir.join(ACCESS_KEY_FILE);
        if !path.exists() {
            let json = match run_cli(data_dir, ["access", "key", "create", "dev", "--json"]).await {
                Ok(json) => json,
                // An earlier start may have created the key and been interrupted before it saved
                // the secret.
                Err(error) => run_cli(data_dir, ["access", "key", "rotate", "dev", "--json"])
                    .await
                    .map_err(|_| error)?,
            };
            directory::write_private_file(&path, &json)?;
        }
        let load = || std::io::Result::Ok(serde_json::from_slice(&fs::read(&path)?)?);
        load().map_err(|source| Error::AccessKeyFile { path, source })
    }

    /// Serves control requests, one at a time, until one requests a shutdown.
    async fn serve(
        &mut self,
        listener: &UnixListener,
        access_key: &AccessKey,
    ) -> Result<PendingShutdown, Error> {
        loop {
            let connection = timeout(POLL_INTERVAL, listener.accept()).await;
            for report in self.exit_reports() {
                (self.on_event)(Event::Exited(&report));
            }
            let Ok(connection) = connection else { continue };
            let (mut client, _) = connection.map_err(|error| {
                Error::unavailable(format!("the control socket failed: {error}"))
            })?;
            // Commands that only check whether the cluster is running disconnect without sending a
            // request.
            let Ok(Ok(request)) = timeout(CLIENT_TIMEOUT, control::receive(&mut client)).await
            else {
                continue;
            };
            let outcome = match request {
                Request::Info => Ok(()),
                Request::Stop { target, wipe } => self.stop(&target, wipe).await,
                Request::Start { target } => self.start(&target).await,
                Request::Shutdown => {
                    return Ok(PendingShutdown {
                        client,
                        info: self.info(access_key),
                    });
                }
            };
            respond(
                &mut client,
                &outcome
                    .map(|()| self.info(access_key))
                    .map_err(|error| error.to_string()),
            )
            .await;
        }
    }

    async fn stop(&mut self, target: &str, wipe: bool) -> Result<(), Error> {
        let names = topology::resolve_target(self.directory.topology(), target)?;
        // A node may be wiped only while all other nodes are running. A wiped node cannot run until
        // it has been replaced, so this rule also prevents wiping a majority of the voters.
        let stopped = self
            .nodes()
            .find(|node| *node != target && self.processes.pid(node).is_none());
        if let Some(node) = stopped.filter(|_| wipe) {
            return Err(Error::unavailable(format!(
                "cannot wipe {target} while node {node} is stopped; start or replace it first"
            )));
        }
        let running: Vec<&str> = names
            .into_iter()
            .filter(|name| self.processes.pid(name).is_some())
            .collect();
        if !running.is_empty() {
            self.processes.kill(&running).await;
            (self.on_event)(Event::Killed(&running));
        }
        if wipe {
            self.directory.wipe(target)?;
        }
        Ok(())
    }

    async fn start(&mut self, target: &str) -> Result<(), Error> {
        let names = topology::resolve_target(self.directory.topology(), target)?;
        for name in names {
            if !self.directory.is_enrolled(name) {
                let result = self.directory.enroll(name, self.ports).await;
                result.map_err(|error| {
                    Error::unavailable(format!(
                        "cannot replace {name}, whose data was deleted; first run `pacsvault node \
                         remove {name} --lost --yes --wait`. {error}"
                    ))
                })?;
            }
            if self.processes.pid(name).is_none() {
                self.processes.start(name, &self.directory)?;
                (self.on_event)(Event::Started(name));
            }
        }
        Ok(())
    }

    /// Describes each process that has exited unexpectedly since the last call.
    fn exit_reports(&mut self) -> Vec<String> {
        let exited = self.processes.take_exited().into_iter();
        exited
            .map(|(name, status)| {
                format!(
                    "{name} exited ({status}). {}",
                    describe_log(&self.directory.log_path(name))
                )
            })
            .collect()
    }

    fn info(&self, access_key: &AccessKey) -> ClusterInfo {
        let process_info = |name: &str| ProcessInfo {
            name: name.to_owned(),
            site: topology::site_of(name).map(str::to_owned),
            pid: self.processes.pid(name),
            grpc_address: self.ports.grpc_address(name),
            operations_url: format!("http://{}", self.ports.operations_address(name)),
            log: self.directory.log_path(name),
        };
        let running_node = self.nodes().find(|node| self.processes.pid(node).is_some());
        let data_dir = self.directory.path();
        let ports = self.ports.for_local_clients();
        ClusterInfo {
            data_dir: data_dir.to_owned(),
            topology: self.directory.topology(),
            temporary: self.directory.is_temporary(),
            config: data_dir.join(OPERATOR_CONFIG),
            gateway_client_config: data_dir.join(GATEWAY_CLIENT_CONFIG),
            dicom: Dicom {
                host: ports.gateway_ip.to_string(),
                port: self.ports.base,
                ae_title: AE_TITLE.to_owned(),
            },
            dicomweb_url: format!("http://{}/dicom-web", ports.web_address()),
            web_url: format!("http://{}", ports.web_address()),
            sign_in_link: None,
            sample_cd: Some(data_dir.join(SAMPLE_CD)).filter(|path| path.exists()),
            web_token: self.directory.web_token(self.ports),
            s3: S3 {
                endpoint_url: format!("http://{}", ports.s3_address()),
                access_key: access_key.clone(),
            },
            console_url: running_node.map(|node| process_info(node).operations_url),
            processes: self.nodes().chain([GATEWAY]).map(process_info).collect(),
        }
    }
}

fn startup_failure(report: &str) -> Error {
    Error::unavailable(format!("cannot start the development cluster: {report}"))
}

async fn respond(client: &mut UnixStream, response: &Response) {
    // A client that has disconnected or stalled must not affect the cluster.
    let _ = timeout(CLIENT_TIMEOUT, control::send(client, response)).await;
}
