//! [`TestCluster`] is the cluster of one test. It adds a temporary directory, in-process clients
//! and status queries to the processes that [`Cluster`] manages.
//!
//! # Invariants
//!
//! A test cluster holds one of the `CLUSTERS_MAX` lock files in the temporary directory for as long
//! as it exists, which limits the number of concurrent clusters.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, TryLockError},
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail};
use pacsvault_client::{Client, Config};
use pacsvault_harness::{Cluster, Node, NodeSpec, http_get};
use pacsvault_keys::file::KEYRING_FILE;
use pacsvault_model::{
    ids::{LogIndex, NodeName},
    layout::NodeState,
};
use pacsvault_ports::peer::{NodeStatus, Peer, Reply, Request, RequestError, Target};
use pacsvault_runtime::{files::FileLock, wall_now};
use pacsvault_security::{Credentials, credentials::CredentialPaths};
use pacsvault_transport::TonicPeer;
use tokio::runtime::Runtime;

use crate::{disk::SmallDisk, operator::Operator, settings::WAIT_TIMEOUT};

/// Timeout of a status request. It is short so that a paused node does not delay the polling of the
/// other nodes.
const STATUS_TIMEOUT: Duration = Duration::from_millis(700);
/// Maximum number of concurrent clusters. It matches the `clusters` group in
/// `.config/nextest.toml`.
const CLUSTERS_MAX: usize = 4;
/// Delay between attempts to acquire a cluster lock file.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Number of lines of each node's log that a failed test prints.
const LOG_TAIL_LINES: usize = 40;

/// A cluster with its clients and its temporary directory.
///
/// Fields are dropped in declaration order, so the processes stop before the directory is removed
/// and the lock is released.
pub struct TestCluster {
    pub processes: Cluster,
    /// Small file systems that are mounted for some of the nodes.
    pub disks: Vec<SmallDisk>,
    /// The runtime on which the test's clients run.
    pub runtime: Runtime,
    /// An RPC client that uses the operator certificate.
    pub peer: Arc<TonicPeer>,
    dir: Option<tempfile::TempDir>,
    _slot_lock: FileLock,
}

/// Returns the directory of the binaries under test. This is `PACSVAULT_BIN_DIR` if it is set, and
/// otherwise the directory of the Cargo profile that built the current executable.
pub fn bin_dir() -> anyhow::Result<PathBuf> {
    let has_binaries = |dir: &Path| {
        ["pacsvault-node", "pacsvault"]
            .iter()
            .all(|binary| dir.join(binary).is_file())
    };
    let current_exe = std::env::current_exe()?;
    let dir_with_binaries = match std::env::var_os("PACSVAULT_BIN_DIR") {
        Some(dir) => Some(PathBuf::from(dir)).filter(|dir| has_binaries(dir)),
        None => current_exe
            .ancestors()
            .skip(1)
            // A test binary is in `PROFILE/build/PACKAGE/HASH/out`.
            .take(5)
            .find(|dir| has_binaries(dir))
            .map(Path::to_path_buf),
    };
    dir_with_binaries.context(
        "cannot find a directory that contains both pacsvault-node and pacsvault; run `cargo \
         build --release --workspace --bins`, and check PACSVAULT_BIN_DIR if it is set",
    )
}

/// Blocks until one of the cluster lock files in `tmp_dir` is free, and locks it.
fn acquire_cluster_slot(tmp_dir: &str) -> anyhow::Result<FileLock> {
    fs::create_dir_all(tmp_dir)?;
    loop {
        for number in 1..=CLUSTERS_MAX {
            let path = Path::new(tmp_dir).join(format!("cluster-{number}.lock"));
            let file = File::options()
                .create(true)
                .truncate(false)
                .write(true)
                .open(&path)?;
            match FileLock::try_acquire(file) {
                Ok(slot_lock) => return Ok(slot_lock),
                Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(error)) => {
                    return Err(error).context("cannot acquire a cluster lock file");
                }
            }
        }
        std::thread::sleep(LOCK_POLL_INTERVAL);
    }
}

/// Loads `<stem>.pem`, `<stem>.key` and `ca.pem` from the directory `pki`.
pub fn load_credentials(pki: &Path, stem: &str) -> anyhow::Result<Arc<Credentials>> {
    let certificate = pki.join(format!("{stem}.pem"));
    let key = pki.join(format!("{stem}.key"));
    let files = CredentialPaths {
        ca: &pki.join("ca.pem"),
        certificate: &certificate,
        key: &key,
    };
    Ok(Arc::new(Credentials::load(files, wall_now())?))
}

impl TestCluster {
    /// Creates the keys of a cluster under `tmp_dir`, without enrolling any node.
    pub fn prepare(
        tmp_dir: &str,
        site_count: usize,
        nodes_per_site: usize,
    ) -> anyhow::Result<Self> {
        let bin_dir = bin_dir()?;
        Self::create(tmp_dir, |dir| {
            Cluster::prepare(&bin_dir, dir, site_count, nodes_per_site)
        })
    }

    /// Like [`Self::prepare`], but with an explicit binary directory and list of nodes.
    pub fn prepare_with_nodes(
        bin_dir: &Path,
        tmp_dir: &str,
        specs: &[NodeSpec],
    ) -> anyhow::Result<Self> {
        Self::create(tmp_dir, |dir| {
            Cluster::prepare_with_nodes(bin_dir, dir, specs)
        })
    }

    fn create(
        tmp_dir: &str,
        prepare: impl FnOnce(&Path) -> anyhow::Result<Cluster>,
    ) -> anyhow::Result<Self> {
        let slot_lock = acquire_cluster_slot(tmp_dir)?;
        let dir = tempfile::Builder::new()
            .prefix("cluster-")
            .tempdir_in(tmp_dir)?;
        let processes = prepare(dir.path())?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .build()?;
        let peer = Arc::new(TonicPeer::new(load_credentials(
            &processes.pki_dir(),
            "operator-admin",
        )?));
        Ok(Self {
            processes,
            disks: Vec::new(),
            runtime,
            peer,
            dir: Some(dir),
            _slot_lock: slot_lock,
        })
    }

    /// Creates, starts and initializes a cluster.
    pub fn start(tmp_dir: &str, site_count: usize, nodes_per_site: usize) -> anyhow::Result<Self> {
        let mut cluster = Self::prepare(tmp_dir, site_count, nodes_per_site)?;
        cluster.processes.start(|_| true)?;
        cluster.initialize()?;
        Ok(cluster)
    }

    /// Waits until all nodes have joined, and applies the initial settings.
    pub fn initialize(&self) -> anyhow::Result<()> {
        self.wait_until_ready(WAIT_TIMEOUT)?;
        self.processes.apply_initial_settings()?;
        // The new voters are already listed in the joint configuration, which still needs the first
        // node for its quorum.
        self.wait_until(WAIT_TIMEOUT, "the change of voters to complete", || {
            let statuses = self.statuses();
            let last_log = statuses.values().map(|status| status.last_log).max();
            Ok(statuses
                .values()
                .all(|status| Some(status.applied) == last_log))
        })
    }

    /// Waits until every node is up, all nodes follow the same leader, and the cluster has enough
    /// voters: five with at least five nodes, three with three or four nodes, and otherwise one.
    pub fn wait_until_ready(&self, timeout: Duration) -> anyhow::Result<()> {
        let node_count = self.processes.nodes.len();
        let min_voters = match node_count {
            5.. => 5,
            3 | 4 => 3,
            _ => 1,
        };
        self.wait_until(
            timeout,
            "all nodes to be up and enough voters to be promoted",
            || {
                let statuses = self.statuses();
                let leaders: BTreeSet<_> = statuses.values().map(|status| status.leader).collect();
                anyhow::ensure!(
                    statuses.len() == node_count,
                    "only {} of {node_count} nodes respond",
                    statuses.len()
                );
                anyhow::ensure!(
                    leaders.len() == 1 && !leaders.contains(&None),
                    "leaders are {leaders:?}"
                );
                let fewest_voters = statuses
                    .values()
                    .map(|status| status.voters.len())
                    .min()
                    .unwrap_or(0);
                anyhow::ensure!(
                    fewest_voters >= min_voters,
                    "{fewest_voters} voters instead of {min_voters}"
                );
                let layout = self.layout()?;
                let up = layout
                    .nodes
                    .values()
                    .filter(|node| node.state == NodeState::Up)
                    .count();
                anyhow::ensure!(
                    up == node_count,
                    "{up} of {node_count} nodes are up in the layout"
                );
                Ok(true)
            },
        )
    }

    /// Waits until all replicas have the same applied index, and returns that index.
    ///
    /// # Panics
    /// Panics if replicas with the same applied index have different state digests.
    pub fn wait_until_converged(&self, timeout: Duration) -> anyhow::Result<LogIndex> {
        let node_count = self.processes.nodes.len();
        let mut applied_index = LogIndex(0);
        self.wait_until(
            timeout,
            "all replicas to have applied the same entries",
            || {
                let statuses = self.statuses();
                anyhow::ensure!(
                    statuses.len() == node_count,
                    "only {} of {node_count} nodes respond",
                    statuses.len()
                );
                let applied: BTreeMap<&str, LogIndex> = statuses
                    .iter()
                    .map(|(name, status)| (name.as_str(), status.applied))
                    .collect();
                let first = statuses.values().next().context("no node")?;
                anyhow::ensure!(
                    statuses
                        .values()
                        .all(|status| status.applied == first.applied),
                    "applied indexes are {applied:?}"
                );
                let equal = statuses
                    .values()
                    .all(|status| status.state_digest == first.state_digest);
                assert!(
                    equal,
                    "replicas that applied {} entries differ: {statuses:#?}",
                    first.applied
                );
                applied_index = first.applied;
                Ok(true)
            },
        )?;
        Ok(applied_index)
    }

    /// Returns the status of every node that responds, by node name.
    pub fn statuses(&self) -> BTreeMap<String, NodeStatus> {
        let names = self.processes.nodes.iter().map(|node| node.name.clone());
        names
            .filter_map(|name| Some((name.clone(), self.node_status(&name).ok()?)))
            .collect()
    }

    pub fn node_status(&self, name: &str) -> Result<NodeStatus, RequestError> {
        match self.call_node(name, Request::Status, STATUS_TIMEOUT)? {
            Reply::Status(status) => Ok(*status),
            other => panic!("unexpected response to a status request: {other:?}"),
        }
    }

    /// Waits for a leader and returns its site and name. If nodes report different leaders, the
    /// report with the highest term is used.
    pub fn leader(&self) -> anyhow::Result<(String, String)> {
        let mut site_and_name = None;
        self.wait_until(WAIT_TIMEOUT, "a leader", || {
            let statuses = self.statuses();
            let newest = statuses
                .values()
                .filter(|status| status.leader.is_some())
                .max_by_key(|status| status.term);
            let leader = newest
                .and_then(|status| status.leader)
                .context("no node knows a leader")?;
            let leader_status = statuses
                .values()
                .find(|status| status.node == Some(leader))
                .context("the leader is unreachable")?;
            site_and_name = Some((
                leader_status.site.to_string(),
                leader_status.name.to_string(),
            ));
            Ok(true)
        })?;
        site_and_name.context("no leader")
    }

    /// Sends a GET request to a node's operations endpoint, and returns the status code and the
    /// body.
    pub fn probe(&self, name: &str, path: &str) -> anyhow::Result<(u16, String)> {
        http_get(&self.node(name).ops, path)
    }

    /// Returns the node with the given name.
    ///
    /// # Panics
    /// Panics if there is no such node.
    pub fn node(&self, name: &str) -> &Node {
        self.processes
            .nodes
            .iter()
            .find(|node| node.name == name)
            .expect("the node belongs to this cluster")
    }

    /// Connects a client that uses the gateway certificate. If `via_node` is true, a node
    /// coordinates its reads and writes. Otherwise, the client is its own coordinator.
    pub fn client(&self, via_node: bool) -> anyhow::Result<Client> {
        let _runtime_guard = self.runtime.enter();
        Ok(Client::connect(Config {
            via_node,
            ..self.gateway_client_config()?
        })?)
    }

    /// Returns a client configuration that uses the gateway certificate.
    pub fn gateway_client_config(&self) -> anyhow::Result<Config> {
        let pki = self.processes.pki_dir();
        Ok(Config {
            endpoints: self.processes.seeds(),
            remembers_members: false,
            ca: pki.join("ca.pem"),
            cert: pki.join("gateway-demo.pem"),
            key: pki.join("gateway-demo.key"),
            keyring: Some(pki.join(KEYRING_FILE)),
            site: None,
            tenant: "main".parse()?,
            via_node: false,
            source_address: None,
        })
    }

    /// Restarts all nodes with a copy of `keyring`, a file in the cluster's directory.
    pub fn restart_with_keyring(&mut self, keyring: &str) -> anyhow::Result<()> {
        self.processes.kill(|_| true)?;
        for node in &self.processes.nodes {
            fs::copy(
                self.processes.dir.join(keyring),
                node.keys_dir().join(KEYRING_FILE),
            )?;
        }
        self.processes.start(|_| true)?;
        self.wait_until_ready(WAIT_TIMEOUT)
    }

    /// Returns the CA certificate in PEM format.
    pub fn ca_pem(&self) -> anyhow::Result<String> {
        Ok(fs::read_to_string(self.processes.pki_dir().join("ca.pem"))?)
    }

    /// Polls `done` until it returns true. Polling continues if `done` fails. If `timeout` expires,
    /// the returned error includes `condition` and the error of the last poll, if any.
    pub fn wait_until(
        &self,
        timeout: Duration,
        condition: &str,
        mut done: impl FnMut() -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let started_at = Instant::now();
        loop {
            let last_error = match done() {
                Ok(true) => return Ok(()),
                Ok(false) => String::new(),
                Err(error) => format!(": {error:#}"),
            };
            if started_at.elapsed() > timeout {
                bail!(
                    "timed out after {} s waiting for {condition}{last_error}",
                    timeout.as_secs()
                );
            }
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Prints `error` and then the node logs. The test harness prints the error only after the logs,
    /// where it is lost if the output is truncated.
    pub(crate) fn print_failure(&self, error: &anyhow::Error) {
        eprintln!("the test failed: {error:#}");
        self.print_logs();
    }

    /// Prints the end of every node's log to help diagnose a failed test.
    fn print_logs(&self) {
        for node in &self.processes.nodes {
            let text = fs::read_to_string(&node.log_path).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            eprintln!("---- {} (last of {} lines)", node.name, lines.len());
            for line in lines
                .iter()
                .skip(lines.len().saturating_sub(LOG_TAIL_LINES))
            {
                eprintln!("{line}");
            }
        }
    }

    /// Runs `test`, and prints the error and the node logs if it fails.
    pub fn run(mut self, test: impl FnOnce(&mut Self) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let result = test(&mut self);
        if let Err(error) = &result {
            self.print_failure(error);
        }
        result
    }
}

impl Operator for TestCluster {
    fn node_names(&self) -> Vec<String> {
        self.processes
            .nodes
            .iter()
            .map(|node| node.name.clone())
            .collect()
    }

    fn call_node(
        &self,
        name: &str,
        request: Request,
        timeout: Duration,
    ) -> Result<Reply, RequestError> {
        let node = self.node(name);
        let target = Target {
            address: node.address.clone(),
            name: node.name.parse::<NodeName>().ok(),
        };
        self.runtime
            .block_on(async { self.peer.call(&target, request, timeout).await })
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if thread::panicking() {
            self.print_logs();
        }
        // Kill the nodes before their disks and directories are removed. `Drop` cannot report a
        // failure.
        let _ = self.processes.kill(|_| true);
        self.disks.clear();
        if std::env::var_os("PACSVAULT_KEEP").is_some()
            && let Some(dir) = self.dir.take()
        {
            eprintln!("kept {}", dir.keep().display());
        }
    }
}
