//! Tests the runner against a fake cluster. A violated expectation must fail the step, and all
//! faults must be reverted.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use futures::{FutureExt, future::BoxFuture};
use pacsvault_checker::{Call, CallResult};
use pacsvault_ports::peer::{
    Class, ErrorCode, Freshness, Peer, Reply, Request, RequestError, Target,
};
use pacsvault_testkit::history::Recorder;

use super::{supervisor::HEALTHY_POLLS_MIN, *};
use crate::{
    driver::Capability,
    interrupt::Interrupt,
    limits::Limits,
    net::{Conditions, LinkTraffic, Traffic},
    observer::{ClusterObserver, Observation},
    record::{MASKED, NodeInfo},
};

const LIMITS: Limits = Limits {
    max_service_gap: Duration::from_millis(1_500),
    nodes_up_timeout: Duration::from_secs(3),
    repair_start_timeout: Duration::from_secs(1),
    redundancy_timeout: Duration::from_secs(3),
};

/// The ways in which the fake cluster misbehaves.
#[derive(Default)]
struct Defects {
    /// A site whose clients get no responses during a fault.
    unavailable_site: Option<&'static str>,
    /// Traffic crosses a partition.
    leaky_partition: bool,
    /// Writes are acknowledged without a quorum.
    acks_without_quorum: bool,
    /// Killed nodes still respond.
    survives_kill: bool,
    /// A partition cannot be reverted.
    stuck_partition: bool,
    /// The delay before a partition takes effect. If it is set, the network also has no traffic
    /// counters.
    partition_delay: Option<Duration>,
}

#[derive(Default)]
struct FakeState {
    defects: Defects,
    /// The time at which the partition takes effect.
    partitioned_at: Option<Instant>,
    /// The sites that the partition isolates from all other sites.
    isolated_sites: BTreeSet<String>,
    down: BTreeSet<String>,
    delivered_bytes: u64,
    /// The calls that the driver has received.
    calls: Vec<String>,
}

impl FakeState {
    fn is_partitioned(&self) -> bool {
        self.partitioned_at.is_some_and(|at| at <= Instant::now())
    }

    fn has_active_fault(&self) -> bool {
        self.is_partitioned() || !self.down.is_empty()
    }

    fn serves(&self, site: &str) -> bool {
        let unavailable = self
            .defects
            .unavailable_site
            .is_some_and(|name| name == site)
            && self.has_active_fault();
        !unavailable
            && (self.defects.acks_without_quorum
                || !self.is_partitioned()
                || !self.isolated_sites.contains(site))
    }
}

type SharedState = Arc<Mutex<FakeState>>;

fn lock_state(shared: &SharedState) -> MutexGuard<'_, FakeState> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

struct FakeCluster {
    state: SharedState,
    topology: Topology,
}

impl Driver for FakeCluster {
    fn nodes(&self) -> Vec<NodeInfo> {
        let site_nodes = |(site, nodes): (&String, &Vec<String>)| {
            let site = site.clone();
            nodes.clone().into_iter().map(move |name| NodeInfo {
                name,
                site: site.clone(),
            })
        };
        self.topology.sites.iter().flat_map(site_nodes).collect()
    }

    fn capabilities(&self) -> BTreeSet<Capability> {
        [Capability::Kill, Capability::Partition].into()
    }

    fn kill(&mut self, nodes: &[String]) -> anyhow::Result<()> {
        let mut state = lock_state(&self.state);
        state.calls.push(format!("kill {}", nodes.join(" ")));
        state.down.extend(nodes.iter().cloned());
        Ok(())
    }

    fn start(&mut self, nodes: &[String]) -> anyhow::Result<()> {
        let mut state = lock_state(&self.state);
        state.calls.push(format!("start {}", nodes.join(" ")));
        state.down.retain(|node| !nodes.contains(node));
        if state.is_partitioned() {
            bail!("the node cannot reach a quorum")
        } else {
            Ok(())
        }
    }

    fn set_network_conditions(&mut self, conditions: &Conditions) -> anyhow::Result<()> {
        let mut state = lock_state(&self.state);
        let partitioned = conditions.links.values().any(|link| link.blocked);
        state.calls.push(
            if partitioned {
                "partition"
            } else {
                "reconnect"
            }
            .to_owned(),
        );
        if !partitioned && state.defects.stuck_partition {
            bail!("the partition cannot be removed");
        }
        let delay = state.defects.partition_delay.unwrap_or_default();
        state.partitioned_at = partitioned.then(|| Instant::now() + delay);
        let nodes = self.nodes();
        let can_reach = |from: &NodeInfo, to: &NodeInfo| {
            let link = conditions.links.get(&(from.name.clone(), to.name.clone()));
            from.site != to.site && link.is_none_or(|link| !link.blocked)
        };
        let is_isolated = |from: &&NodeInfo| !nodes.iter().any(|to| can_reach(from, to));
        state.isolated_sites = nodes
            .iter()
            .filter(is_isolated)
            .map(|node| node.site.clone())
            .collect();
        Ok(())
    }

    fn traffic(&self) -> Option<Traffic> {
        let mut state = lock_state(&self.state);
        if !state.is_partitioned() || state.defects.leaky_partition {
            state.delivered_bytes += 1;
        }
        let delivered = LinkTraffic {
            bytes: state.delivered_bytes,
            chunks: 1,
            transit_us: 1,
        };
        let hosts: Vec<String> = self
            .topology
            .sites
            .keys()
            .flat_map(|site| self.topology.hosts(site))
            .collect();
        let pairs = hosts
            .iter()
            .flat_map(|from| hosts.iter().map(move |to| (from.clone(), to.clone())));
        state
            .defects
            .partition_delay
            .is_none()
            .then(|| pairs.map(|pair| (pair, delivered)).collect())
    }
}

impl Peer for FakeCluster {
    fn call(
        &self,
        target: &Target,
        request: Request,
        _: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let state = lock_state(&self.state);
        let down = state.down.contains(&target.address) && !state.defects.survives_kill;
        let linearizable = matches!(request, Request::GetLayout(Freshness::Linearizable));
        let isolated = state.is_partitioned()
            && self
                .topology
                .site_of(&target.address)
                .is_some_and(|site| state.isolated_sites.contains(site));
        let responds = !(down || linearizable && isolated);
        let unavailable_error = || {
            RequestError::new(
                Class::Retry,
                ErrorCode::Unavailable,
                "the node does not respond",
            )
        };
        let response = if responds {
            Ok(Reply::Propose(Vec::new()))
        } else {
            Err(unavailable_error())
        };
        async { response }.boxed()
    }
}

/// A fake cluster with a workload and an observer.
struct Fixture {
    driver: FakeCluster,
    context: RunContext,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
    _runtime: tokio::runtime::Runtime,
    _dir: tempfile::TempDir,
}

impl Fixture {
    fn new(defects: Defects) -> Self {
        let topology = Topology::new(3, 2, false);
        let shared: SharedState = Arc::new(Mutex::new(FakeState {
            defects,
            delivered_bytes: 1,
            ..FakeState::default()
        }));
        let fake_cluster = || FakeCluster {
            state: shared.clone(),
            topology: topology.clone(),
        };
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build();
        let runtime = runtime.expect("a runtime");
        let dir = tempfile::tempdir().expect("a directory");
        let started_at = Instant::now();
        let observer = Arc::new(ClusterObserver::new(
            Arc::new(fake_cluster()),
            started_at,
            runtime.handle().clone(),
        ));
        observer.set_addresses(
            topology
                .nodes()
                .into_iter()
                .map(|name| (name.clone(), name))
                .collect(),
        );
        let recorder =
            Arc::new(Recorder::new(started_at, &dir.path().join("history.jsonl")).expect("a file"));
        let stop = Arc::new(AtomicBool::new(false));
        let mut threads = Vec::new();
        for (site, session) in topology.storage_sites().into_iter().zip(1..) {
            recorder.register_session(session, &site);
            let recorder = recorder.clone();
            let shared = shared.clone();
            let stop = stop.clone();
            threads.push(thread::spawn(move || {
                write_and_read(&recorder, &shared, &stop, session, &site)
            }));
        }
        let poller_observer = observer.clone();
        let poller_state = shared.clone();
        let poller_stop = stop.clone();
        threads.push(thread::spawn(move || {
            while !poller_stop.load(Ordering::Relaxed) {
                record_observation(&poller_observer, &poller_state);
                thread::sleep(Duration::from_millis(20));
            }
        }));
        let context = RunContext {
            observer,
            recorder,
            interrupt: Interrupt::fixed(None),
            limits: LIMITS,
            site_latencies: Vec::new(),
            readers: Vec::new(),
        };
        Self {
            driver: fake_cluster(),
            context,
            stop,
            threads,
            _runtime: runtime,
            _dir: dir,
        }
    }

    /// Executes one step, and returns the driver's calls, the result and the fault records.
    fn run_step(&mut self, step: Step) -> (Vec<String>, anyhow::Result<()>, Vec<FaultRecord>) {
        let topology = self.driver.topology.clone();
        let mut runner = Runner::new(&mut self.driver, &self.context, &topology, u64::MAX);
        let result = runner.run(&Plan { steps: vec![step] });
        let faults = runner.faults().to_vec();
        (lock_state(&self.driver.state).calls.clone(), result, faults)
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            // A panic in one of these threads shows up as a failure of the test itself.
            let _ = thread.join();
        }
    }
}

fn write_and_read(
    recorder: &Recorder,
    shared: &SharedState,
    stop: &AtomicBool,
    session: u64,
    site: &str,
) {
    let key = format!("main/1.2/1.2/1.{session}");
    while !stop.load(Ordering::Relaxed) {
        let put = Call::Put {
            write_id: Some("i".to_owned()),
            content: "c".to_owned(),
            size_bytes: 9,
        };
        let put_number = recorder.begin(session, &key, put);
        let get_number = recorder.begin(
            session,
            &key,
            Call::Get {
                version: None,
                linearizable: true,
            },
        );
        thread::sleep(Duration::from_millis(5));
        let serves = lock_state(shared).serves(site);
        let stored = CallResult::Stored {
            version: 1,
            write_id: "i".to_owned(),
            created: true,
        };
        let found = CallResult::Found {
            version: 1,
            content: "c".to_owned(),
        };
        recorder.end(
            put_number,
            if serves { stored } else { CallResult::Unknown },
            9,
        );
        recorder.end(
            get_number,
            if serves { found } else { CallResult::Unknown },
            9,
        );
    }
}

fn record_observation(observer: &ClusterObserver, shared: &SharedState) {
    let down = lock_state(shared).down.clone();
    let nodes = Topology::new(3, 2, false).nodes();
    let up: BTreeSet<String> = nodes
        .into_iter()
        .filter(|name| !down.contains(name))
        .collect();
    let started_ms = observer.now_ms();
    let leader = up.first().cloned();
    observer.record(Observation {
        started_ms,
        finished_ms: started_ms,
        leader,
        responding: up.clone(),
        up,
        ..Observation::default()
    });
}

fn new_step(fault: Fault, target: FaultTarget, expectation: Expectation) -> Step {
    let duration = Duration::from_millis(300);
    Step {
        delay: Duration::from_millis(200),
        fault,
        target,
        duration,
        expectation,
        recovery: Recovery::AllNodesUp,
        secondary: Vec::new(),
    }
}

fn outage_step() -> Step {
    new_step(
        Fault::Kill,
        FaultTarget::Site("b".to_owned()),
        Expectation::Available,
    )
}

fn partition_step() -> Step {
    new_step(
        Fault::Isolate,
        FaultTarget::Site("b".to_owned()),
        Expectation::Available,
    )
}

fn full_partition_step() -> Step {
    new_step(
        Fault::FullPartition,
        FaultTarget::AllNodes,
        Expectation::NoWritesAcked,
    )
}

/// Runs a step that must fail on a cluster with `defects`, and returns the error message.
fn failure_message(step: Step, defects: Defects) -> String {
    format!(
        "{:#}",
        Fixture::new(defects)
            .run_step(step)
            .1
            .expect_err("the step must fail")
    )
}

#[test]
fn correct_cluster_passes_each_step() {
    for (step, isolated_sites) in [
        (outage_step(), vec![]),
        (partition_step(), vec!["b"]),
        (full_partition_step(), vec!["a", "b", "c"]),
    ] {
        let (_, result, faults) = Fixture::new(Defects::default()).run_step(step);
        result.expect("the cluster has no defects");
        assert_eq!(faults[0].isolated_sites, isolated_sites);
        assert!(
            faults[0].ended_ms.is_some() && !faults[0].effect.is_empty(),
            "{faults:?}"
        );
    }
}

#[test]
fn unavailability_in_one_site_fails_step() {
    let unavailable = |site| Defects {
        unavailable_site: Some(site),
        ..Defects::default()
    };
    let message = failure_message(outage_step(), unavailable("b"));
    assert!(
        message.contains("only 0 writes and 0 reads succeeded in site b"),
        "the clients of a failed site must still be served: {message}"
    );
    let message = failure_message(partition_step(), unavailable("a"));
    assert!(message.contains("in site a"), "{message}");
    Fixture::new(unavailable("b"))
        .run_step(partition_step())
        .1
        .expect("isolated clients need not be served");
}

#[test]
fn partial_partition_requires_service_in_all_sites() {
    // The selector chooses the site that is partitioned from site b. Node a1 is the leader.
    let partial_partition = |selector| {
        new_step(
            Fault::PartialPartition { selector },
            FaultTarget::Site("b".to_owned()),
            Expectation::Available,
        )
    };
    for (selector, unavailable) in [(0, "a"), (0, "b"), (0, "c"), (1, "a"), (1, "b"), (1, "c")] {
        let message = failure_message(
            partial_partition(selector),
            Defects {
                unavailable_site: Some(unavailable),
                ..Defects::default()
            },
        );
        assert!(
            message.contains(&format!("in site {unavailable}")),
            "{message}"
        );
    }
}

#[test]
fn leaky_partition_fails_step() {
    let message = failure_message(
        partition_step(),
        Defects {
            leaky_partition: true,
            ..Defects::default()
        },
    );
    assert!(message.contains("crossed the partition"), "{message}");
}

#[test]
fn write_acknowledged_without_quorum_fails_step() {
    let message = failure_message(
        full_partition_step(),
        Defects {
            acks_without_quorum: true,
            ..Defects::default()
        },
    );
    assert!(
        message.contains("acknowledged although no site had a quorum"),
        "{message}"
    );
}

#[test]
fn writes_before_partition_takes_effect_are_allowed() {
    let delayed_partition = Defects {
        partition_delay: Some(Duration::from_millis(700)),
        ..Defects::default()
    };
    Fixture::new(delayed_partition)
        .run_step(full_partition_step())
        .1
        .expect("writes before the partition takes effect are allowed");
    let delayed_partition = Defects {
        partition_delay: Some(Duration::from_millis(700)),
        acks_without_quorum: true,
        ..Defects::default()
    };
    assert!(
        failure_message(full_partition_step(), delayed_partition).contains("no site had a quorum")
    );
}

#[test]
fn killed_node_that_responds_fails_step() {
    let message = failure_message(
        outage_step(),
        Defects {
            survives_kill: true,
            ..Defects::default()
        },
    );
    assert!(
        message.contains("no effect") && message.contains("the node still responds"),
        "{message}"
    );
}

#[test]
fn partition_is_reverted_before_node_restart() {
    let fault = Fault::Kill;
    let secondary = SecondaryFault {
        delay: Duration::ZERO,
        trigger: Trigger::None,
        fault,
        target: FaultTarget::Node("c1".to_owned()),
    };
    let (calls, result, _) = Fixture::new(Defects::default()).run_step(Step {
        secondary: vec![secondary],
        ..full_partition_step()
    });
    result.expect("the restarted node reaches a quorum");
    assert_eq!(
        calls,
        ["partition", "kill c1", "partition", "reconnect", "start c1"]
    );
}

#[test]
fn failed_revert_does_not_block_other_reverts() {
    let secondary = SecondaryFault {
        delay: Duration::ZERO,
        trigger: Trigger::None,
        fault: Fault::Kill,
        target: FaultTarget::Node("c1".to_owned()),
    };
    let mut fixture = Fixture::new(Defects {
        stuck_partition: true,
        ..Defects::default()
    });
    let (calls, result, faults) = fixture.run_step(Step {
        secondary: vec![secondary],
        ..partition_step()
    });
    let message = format!("{:#}", result.expect_err("the step must fail"));
    assert!(
        message.contains("cannot revert the partition fault")
            && message.contains("the partition cannot be removed"),
        "{message}"
    );
    assert!(
        calls.contains(&"start c1".to_owned())
            && faults.iter().all(|fault| fault.ended_ms.is_some()),
        "{calls:?}"
    );
}

#[test]
fn kill_of_stopped_node_is_masked() {
    let secondary = |target| SecondaryFault {
        delay: Duration::ZERO,
        trigger: Trigger::None,
        fault: Fault::Kill,
        target,
    };
    let second_kill = secondary(FaultTarget::Node("b1".to_owned()));
    let (_, result, faults) = Fixture::new(Defects::default()).run_step(Step {
        secondary: vec![second_kill],
        ..outage_step()
    });
    result.expect("a secondary fault may be masked");
    assert_eq!(
        (faults[1].effect.as_str(), faults[1].targets.len()),
        (MASKED, 0)
    );
}

fn observation(degraded_reason: Option<&str>, unreadable_bytes: Option<u64>) -> Observation {
    Observation {
        degraded_reason: degraded_reason.map(str::to_owned),
        unreadable_bytes,
        ..Observation::default()
    }
}

#[test]
fn full_redundancy_requires_consecutive_observations() {
    let healthy = vec![observation(None, Some(0)); HEALTHY_POLLS_MIN];
    assert_eq!(degraded_reason(&healthy), None);
    assert!(degraded_reason(&healthy[1..]).is_some() && degraded_reason(&[]).is_some());
    let degraded = [healthy.as_slice(), &[observation(Some("3 stripes"), None)]].concat();
    assert_eq!(degraded_reason(&degraded).as_deref(), Some("3 stripes"));
}

#[test]
fn unreadable_bytes_beyond_degraded_writes_are_reported() {
    assert_eq!(
        excess_unreadable(&[observation(None, Some(0)), observation(None, None)], 0),
        None
    );
    let observations = [
        observation(None, Some(0)),
        observation(None, Some(9)),
        observation(None, None),
    ];
    assert!(excess_unreadable(&observations, 8).is_some());
    assert_eq!(
        excess_unreadable(&observations, 9),
        None,
        "degraded writes account for these bytes"
    );
}
