//! [`TestCluster`] is the cluster of one test. It adds a temporary directory, in-process clients and status queries to the
//! processes that [`Cluster`] manages.
//!
//! **Invariants.** A test cluster holds one of the machine's lock files for as long as it exists, which limits the number
//! of concurrent clusters.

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
use pacsvault_files::Lock;
use pacsvault_harness::{Cluster, Member, Node, http_get};
use pacsvault_keys::file::KEYRING;
use pacsvault_model::{
    ids::{LogIndex, NodeName},
    layout::{NodeState, Profile},
};
use pacsvault_ports::peer::{ErrorCode, InitCluster, NodeStatus, Peer, Reply, Request, RequestError, Target};
use pacsvault_runtime::wall_now;
use pacsvault_security::{Credentials, credentials::Files};
use pacsvault_transport::TonicPeer;
use tokio::runtime::Runtime;

use crate::{disk::SmallDisk, operator::Operator, settings::PATIENCE};

/// How long one status may take: a paused node must not hold up the others' for long.
const STATUS_DEADLINE: Duration = Duration::from_millis(700);
/// Maximum number of concurrent clusters. It matches the `clusters` group in `.config/nextest.toml`.
const CLUSTERS_MAX: usize = 4;
/// Pause between two looks for a turn.
const TURN_LOOKED_FOR: Duration = Duration::from_millis(100);
/// Lines of each node's log that a failed test prints.
const LINES_SHOWN: usize = 40;

/// A cluster, its clients and its place on disk. Fields are dropped in this order.
pub struct TestCluster {
    /// The processes.
    pub cluster: Cluster,
    /// Small disks under some of them.
    pub disks: Vec<SmallDisk>,
    /// The runtime of everything that tests do against the cluster.
    pub runtime: Runtime,
    /// Asks nodes with the operator's certificate.
    pub peer: Arc<TonicPeer>,
    dir: Option<tempfile::TempDir>,
    _turn: Lock,
}

/// Where the programs under test are: `PACSVAULT_BIN_DIR`, else beside this very program or above its folder.
pub fn bin_dir() -> anyhow::Result<PathBuf> {
    let holds = |dir: &Path| ["pacsvault-node", "pacsvault"].iter().all(|program| dir.join(program).is_file());
    let own = std::env::current_exe()?;
    let found = match std::env::var_os("PACSVAULT_BIN_DIR") {
        Some(dir) => Some(PathBuf::from(dir)).filter(|dir| holds(dir)),
        None => own.ancestors().skip(1).take(2).find(|dir| holds(dir)).map(Path::to_path_buf),
    };
    found.context(
        "cannot find a directory that contains both pacsvault-node and pacsvault; run `cargo build --release \
         --workspace --bins`, and check PACSVAULT_BIN_DIR if it is set",
    )
}

/// Waits for this test's turn; it lasts until the lock is dropped.
fn turn(tmp: &str) -> anyhow::Result<Lock> {
    fs::create_dir_all(tmp)?;
    loop {
        for number in 1..=CLUSTERS_MAX {
            let path = Path::new(tmp).join(format!("cluster-{number}.lock"));
            let file = File::options().create(true).truncate(false).write(true).open(&path)?;
            match Lock::take(file) {
                Ok(turn) => return Ok(turn),
                Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(error)) => return Err(error).context("cannot lock this machine for a cluster"),
            }
        }
        std::thread::sleep(TURN_LOOKED_FOR);
    }
}

/// Credentials `<stem>.pem` and `<stem>.key` beside `ca.pem` in `pki`.
pub fn credentials(pki: &Path, stem: &str) -> anyhow::Result<Arc<Credentials>> {
    let (certificate, key) = (pki.join(format!("{stem}.pem")), pki.join(format!("{stem}.key")));
    let files = Files { ca: &pki.join("ca.pem"), certificate: &certificate, key: &key };
    Ok(Arc::new(Credentials::load(files, wall_now())?))
}

impl TestCluster {
    /// Certificates and configurations of `sites` × `nodes` nodes under `tmp`; nothing is started.
    pub fn prepared(tmp: &str, sites: usize, nodes: usize) -> anyhow::Result<Self> {
        let bin = bin_dir()?;
        Self::around(tmp, |dir| Cluster::prepare(&bin, dir, sites, nodes))
    }

    /// The same for any members, with the programs of a folder.
    pub fn planned(bin: &Path, tmp: &str, members: &[Member]) -> anyhow::Result<Self> {
        Self::around(tmp, |dir| Cluster::prepare_planned(bin, dir, members))
    }

    fn around(tmp: &str, prepare: impl FnOnce(&Path) -> anyhow::Result<Cluster>) -> anyhow::Result<Self> {
        let turn = turn(tmp)?;
        let dir = tempfile::Builder::new().prefix("cluster-").tempdir_in(tmp)?;
        let cluster = prepare(dir.path())?;
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        let peer = Arc::new(TonicPeer::new(credentials(&cluster.pki(), "operator-admin")?));
        Ok(Self { cluster, disks: Vec::new(), runtime, peer, dir: Some(dir), _turn: turn })
    }

    /// A whole running cluster.
    pub fn running(tmp: &str, sites: usize, nodes: usize) -> anyhow::Result<Self> {
        let mut bed = Self::prepared(tmp, sites, nodes)?;
        bed.cluster.start(|_| true)?;
        bed.form()?;
        Ok(bed)
    }

    /// Founds the cluster on its first node and waits until all are in.
    pub fn form(&self) -> anyhow::Result<()> {
        self.form_with(&[])
    }

    /// The same with other profiles than those built in.
    pub fn form_with(&self, profiles: &[Profile]) -> anyhow::Result<()> {
        let first = self.cluster.nodes[0].name.clone();
        self.until(PATIENCE, "the first node to found the cluster", || {
            match self.ask(
                &first,
                Request::InitCluster(InitCluster { profiles: profiles.to_vec(), asked_at: None }),
                Duration::from_secs(10),
            ) {
                Ok(_) => Ok(true),
                Err(fault) if fault.code == ErrorCode::AlreadyMember => Ok(true),
                Err(fault) => Err(fault.into()),
            }
        })?;
        self.until_whole(PATIENCE)
    }

    /// Waits until every node is up and one leader is followed by all, with enough voters for any site to go.
    pub fn until_whole(&self, limit: Duration) -> anyhow::Result<()> {
        let wanted = self.cluster.nodes.len();
        let voters = match wanted {
            5.. => 5,
            3 | 4 => 3,
            _ => 1,
        };
        self.until(limit, "all nodes to be up and the voters to be spread", || {
            let statuses = self.statuses();
            let leaders: BTreeSet<_> = statuses.values().map(|status| status.leader).collect();
            anyhow::ensure!(statuses.len() == wanted, "only {} of {wanted} nodes answer", statuses.len());
            anyhow::ensure!(leaders.len() == 1 && !leaders.contains(&None), "leaders are {leaders:?}");
            let fewest = statuses.values().map(|status| status.voters.len()).min().unwrap_or(0);
            anyhow::ensure!(fewest >= voters, "{fewest} voters instead of {voters}");
            let layout = self.layout()?;
            let up = layout.nodes.values().filter(|node| node.state == NodeState::Up).count();
            anyhow::ensure!(up == wanted, "{up} of {wanted} nodes are up in the layout");
            Ok(true)
        })
    }

    /// Waits until all nodes have applied the same entries; fails at once if they disagree about what these mean.
    pub fn until_equal(&self, limit: Duration) -> anyhow::Result<LogIndex> {
        let wanted = self.cluster.nodes.len();
        let mut settled = LogIndex(0);
        self.until(limit, "all replicas to have applied the same entries", || {
            let statuses = self.statuses();
            anyhow::ensure!(statuses.len() == wanted, "only {} of {wanted} nodes answer", statuses.len());
            let applied: BTreeMap<&str, LogIndex> =
                statuses.iter().map(|(name, status)| (name.as_str(), status.applied)).collect();
            let first = statuses.values().next().context("no node")?;
            anyhow::ensure!(
                statuses.values().all(|status| status.applied == first.applied),
                "they stand at {applied:?}"
            );
            let equal = statuses.values().all(|status| status.state_digest == first.state_digest);
            assert!(equal, "replicas that applied {} entries differ: {statuses:#?}", first.applied);
            settled = first.applied;
            Ok(true)
        })?;
        Ok(settled)
    }

    /// Status of every node that answers, by name.
    pub fn statuses(&self) -> BTreeMap<String, NodeStatus> {
        let names = self.cluster.nodes.iter().map(|node| node.name.clone());
        names.filter_map(|name| Some((name.clone(), self.status_of(&name).ok()?))).collect()
    }

    /// Status of one node.
    pub fn status_of(&self, name: &str) -> Result<NodeStatus, RequestError> {
        match self.ask(name, Request::Status, STATUS_DEADLINE)? {
            Reply::Status(status) => Ok(*status),
            other => panic!("a status answered {other:?}"),
        }
    }

    /// Site and name of the leader that most nodes follow.
    pub fn leader(&self) -> anyhow::Result<(String, String)> {
        let mut found = None;
        self.until(PATIENCE, "a leader", || {
            let statuses = self.statuses();
            let newest = statuses.values().filter(|status| status.leader.is_some()).max_by_key(|status| status.term);
            let leader = newest.and_then(|status| status.leader).context("no node knows a leader")?;
            let own = statuses.values().find(|status| status.node == Some(leader)).context("the leader is away")?;
            found = Some((own.site.to_string(), own.name.to_string()));
            Ok(true)
        })?;
        found.context("no leader")
    }

    /// What a node's operations port answers: status and text.
    pub fn probe(&self, name: &str, path: &str) -> anyhow::Result<(u16, String)> {
        http_get(&self.node(name).ops, path)
    }

    /// A node by name.
    ///
    /// # Panics
    /// When there is none: a broken test.
    pub fn node(&self, name: &str) -> &Node {
        self.cluster.nodes.iter().find(|node| node.name == name).expect("a node of this cluster")
    }

    /// A gateway's client: coordinating itself, or through a node.
    pub fn client(&self, via_node: bool) -> anyhow::Result<Client> {
        let _inside = self.runtime.enter();
        Ok(Client::connect(Config { via_node, ..self.gateway()? })?)
    }

    /// What a gateway's client is connected with.
    pub fn gateway(&self) -> anyhow::Result<Config> {
        let pki = self.cluster.pki();
        Ok(Config {
            endpoints: self.cluster.nodes.iter().map(|node| node.advertise.clone()).collect(),
            ca: pki.join("ca.pem"),
            cert: pki.join("gateway-demo.pem"),
            key: pki.join("gateway-demo.key"),
            keyring: Some(pki.join(KEYRING)),
            site: None,
            tenant: "main".parse()?,
            via_node: false,
            source: None,
        })
    }

    /// The CA certificate.
    pub fn ca_pem(&self) -> anyhow::Result<String> {
        Ok(fs::read_to_string(self.cluster.pki().join("ca.pem"))?)
    }

    /// Repeats `done` until it is true; an error counts as "not yet", and the last one is told when time is over.
    pub fn until(
        &self,
        limit: Duration,
        what: &str,
        mut done: impl FnMut() -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let why = match done() {
                Ok(true) => return Ok(()),
                Ok(false) => String::new(),
                Err(error) => format!(": {error:#}"),
            };
            if began.elapsed() > limit {
                bail!("waited {} s in vain for {what}{why}", limit.as_secs());
            }
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Prints the end of every node's log: for a test that fails.
    pub fn show_logs(&self) {
        for node in &self.cluster.nodes {
            let text = fs::read_to_string(&node.log).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            eprintln!("---- {} (last of {} lines)", node.name, lines.len());
            for line in lines.iter().skip(lines.len().saturating_sub(LINES_SHOWN)) {
                eprintln!("{line}");
            }
        }
    }

    /// Leaves the folder of the cluster when this goes; the processes are stopped all the same.
    pub fn keep(&mut self) {
        if let Some(dir) = self.dir.take() {
            // The path stays that of the cluster.
            let _ = dir.keep();
        }
    }

    /// Runs `test`; when it fails, shows the logs.
    pub fn run(mut self, test: impl FnOnce(&mut Self) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let result = test(&mut self);
        if result.is_err() {
            self.show_logs();
        }
        result
    }
}

impl Operator for TestCluster {
    fn names(&self) -> Vec<String> {
        self.cluster.nodes.iter().map(|node| node.name.clone()).collect()
    }

    fn ask(&self, name: &str, request: Request, within: Duration) -> Result<Reply, RequestError> {
        let node = self.node(name);
        let target = Target { address: node.address.clone(), name: node.name.parse::<NodeName>().ok() };
        self.runtime.block_on(async { self.peer.call(&target, request, within).await })
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if thread::panicking() {
            self.show_logs();
        }
        // Before the directories go; errors show when something is still there at the next start.
        let _ = self.cluster.kill(|_| true);
        self.disks.clear();
        if std::env::var_os("PACSVAULT_KEEP").is_some()
            && let Some(dir) = self.dir.take()
        {
            eprintln!("kept {}", dir.keep().display());
        }
    }
}
