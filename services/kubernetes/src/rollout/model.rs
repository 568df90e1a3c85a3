//! A model of the StatefulSet controller, the kubelet and the disruption lease.
//!
//! It follows `pkg/controller/statefulset` in Kubernetes for a partition above all ordinals: missing
//! pods get the current revision, which advances as soon as all pods are updated and ready. Times
//! are in seconds.

use std::time::Duration;

use super::{
    decision::{Action, Status, decide},
    history::History,
    snapshot::{Cluster, NodeSet, Pod, PodState, Record, Settings, Snapshot},
};

const TICK: u64 = 2;
const SOAK: u64 = 20;
const TIMEOUT: u64 = 80;
const START_TIME: u64 = 4;
const STOP_TIME: u64 = 4;
/// A node that crashes after it was ready does so at this interval.
const CRASH_INTERVAL: u64 = 24;
/// The part of that interval in which the node is down. The rest is shorter than the soak time.
const CRASH_BACKOFF: u64 = 14;
const LEASE_TIME: u64 = 120;
const SITES: [&str; 3] = ["a", "b", "c"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Behavior {
    Good,
    /// Neither the node nor the controller can start.
    BrokenImage,
    NeverReady,
    CrashesAfterReady,
}

/// An index into `World::templates`.
pub type Template = usize;

#[derive(Debug, Clone, Copy)]
struct ModelPod {
    template: Template,
    behavior: Behavior,
    created_at: u64,
    deleted_at: Option<u64>,
}

impl ModelPod {
    fn is_up(&self, now: u64) -> bool {
        let age = now - self.created_at;
        self.deleted_at.is_none()
            && match self.behavior {
                Behavior::Good => age >= START_TIME,
                Behavior::CrashesAfterReady => age % CRASH_INTERVAL >= CRASH_BACKOFF,
                Behavior::BrokenImage | Behavior::NeverReady => false,
            }
    }
}

#[derive(Debug)]
struct Node {
    name: String,
    site: usize,
    pod: Option<ModelPod>,
    /// Whether a controller stopped this node, and it has not yet returned with a good revision.
    is_disrupted: bool,
}

impl Node {
    fn is_up(&self, now: u64) -> bool {
        self.pod.is_some_and(|pod| pod.is_up(now))
    }
}

#[derive(Debug)]
struct StatefulSet {
    namespace: usize,
    /// The release that the revision annotation names.
    release: Template,
    template: Template,
    current: Template,
    update: Template,
    /// The current revision as of the last synchronization.
    cached_current: Template,
}

#[derive(Debug, Default)]
struct Controller {
    namespace: usize,
    release: Template,
    history: History,
    status: Option<Status>,
    suspended_until: u64,
    /// An action that has been decided but not sent, with the record on which it is based.
    pending: Option<(Action, Record)>,
}

/// One pacsvault cluster in one or three Kubernetes clusters, each represented by its namespace.
#[derive(Debug, Default)]
pub struct World {
    pub cluster_version: u32,
    pub is_paused: bool,
    pub has_lost_quorum: bool,
    /// The number of running nodes that the controllers have stopped.
    pub stop_count: usize,
    now: u64,
    templates: Vec<Behavior>,
    nodes: Vec<Node>,
    sets: Vec<StatefulSet>,
    records: Vec<Record>,
    controllers: Vec<Controller>,
    /// The index of the node that holds the lease, and the time of the grant.
    lease: Option<(usize, u64)>,
}

impl World {
    pub fn install(namespace_count: usize, replicas: usize, behavior: Behavior) -> Self {
        let mut world = Self {
            records: vec![Record::default(); namespace_count],
            ..Self::default()
        };
        for site in 0..SITES.len() {
            world.sets.push(StatefulSet {
                namespace: site % namespace_count,
                release: 0,
                template: 0,
                current: 0,
                update: 0,
                cached_current: 0,
            });
            for _ in 0..replicas {
                world.scale_up(site);
            }
        }
        world.upgrade(behavior);
        world
    }

    pub fn upgrade(&mut self, behavior: Behavior) -> Template {
        self.templates.push(behavior);
        let release = self.templates.len() - 1;
        self.apply(release);
        release
    }

    /// Applies the manifests of a release in all Kubernetes clusters at once.
    pub fn apply(&mut self, release: Template) {
        for set in &mut self.sets {
            set.release = release;
            set.template = release;
        }
        for namespace in 0..self.records.len() {
            let is_running = self.controllers.iter().any(|controller| {
                controller.namespace == namespace && controller.release == release
            });
            if !is_running && self.templates[release] != Behavior::BrokenImage {
                self.start_controller(namespace, release);
            }
        }
    }

    /// Changes one pod template, as `kubectl set image` and `kubectl rollout restart` do.
    pub fn edit_template(&mut self, site: usize, behavior: Behavior) {
        self.sets[site].template = self.templates.len();
        self.templates.push(behavior);
    }

    pub fn scale_up(&mut self, site: usize) {
        let ordinal = self.site_nodes(site).count();
        self.nodes.push(Node {
            name: format!("{}-{ordinal}", SITES[site]),
            site,
            pod: None,
            is_disrupted: false,
        });
    }

    pub fn lose_pod(&mut self, choice: usize) {
        let index = choice % self.nodes.len();
        self.nodes[index].pod = None;
    }

    /// Undoes a recent change of the current revision. The StatefulSet controller does this when it
    /// retries a status update after a conflict.
    pub fn overwrite_status(&mut self) {
        for set in &mut self.sets {
            set.current = set.cached_current;
        }
    }

    pub fn crash_controller(&mut self, choice: usize, downtime: u64) {
        if let Some(index) = choice.checked_rem(self.controllers.len()) {
            let controller = &mut self.controllers[index];
            controller.history = History::default();
            controller.status = None;
            controller.pending = None;
            controller.suspended_until = self.now + downtime;
        }
    }

    /// Starts a second instance of a controller, and delays the next write of the first one.
    pub fn duplicate_controller(&mut self, choice: usize, delay: u64) {
        if let Some(index) = choice.checked_rem(self.controllers.len()) {
            self.controllers[index].suspended_until = self.now + delay;
            self.start_controller(
                self.controllers[index].namespace,
                self.controllers[index].release,
            );
        }
    }

    /// Advances the time, and checks that the controllers never have more than one node down.
    pub fn run(&mut self, seconds: u64) {
        for _ in 0..seconds / TICK {
            self.now += TICK;
            self.run_kubernetes();
            self.lease = self.lease.filter(|(index, granted_at)| {
                let has_restarted = self.nodes[*index]
                    .pod
                    .is_some_and(|pod| pod.created_at > *granted_at && pod.is_up(self.now));
                !has_restarted && self.now < granted_at + LEASE_TIME
            });
            self.has_lost_quorum |= !self.has_quorum();
            self.run_controllers();
            let disrupted = self.nodes.iter().filter(|node| node.is_disrupted);
            assert!(disrupted.count() <= 1, "two nodes are disrupted: {self:#?}");
        }
    }

    pub fn run_until(&mut self, condition: impl Fn(&Self) -> bool) {
        let deadline = self.now + 3_000;
        self.run(TICK);
        while !condition(self) {
            assert!(self.now < deadline, "no convergence: {self:#?}");
            self.run(TICK);
        }
    }

    pub fn is_healthy(&self) -> bool {
        self.nodes.iter().all(|node| {
            node.pod
                .is_some_and(|pod| pod.behavior == Behavior::Good && pod.is_up(self.now))
        })
    }

    pub fn count_pods(&self, template: Template) -> usize {
        let pods = self.nodes.iter().filter_map(|node| node.pod);
        pods.filter(|pod| pod.template == template).count()
    }

    pub fn has_converged_to(&self, template: Template) -> bool {
        self.is_healthy()
            && self.count_pods(template) == self.nodes.len()
            && self.all_report(|status| *status == Status::Complete)
    }

    /// Returns whether a controller in every Kubernetes cluster reports a matching status.
    pub fn all_report(&self, matches: impl Fn(&Status) -> bool) -> bool {
        (0..self.records.len()).all(|namespace| {
            self.controllers.iter().any(|controller| {
                controller.namespace == namespace
                    && controller.status.as_ref().is_some_and(&matches)
            })
        })
    }

    fn start_controller(&mut self, namespace: usize, release: Template) {
        self.controllers.push(Controller {
            namespace,
            release,
            ..Controller::default()
        });
    }

    fn site_nodes(&self, site: usize) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(move |node| node.site == site)
    }

    fn has_quorum(&self) -> bool {
        self.nodes
            .iter()
            .filter(|node| node.is_up(self.now))
            .count()
            * 2
            > self.nodes.len()
    }

    fn run_kubernetes(&mut self) {
        let now = self.now;
        for node in &mut self.nodes {
            let template = self.sets[node.site].current;
            let pod = *node.pod.get_or_insert(ModelPod {
                template,
                behavior: self.templates[template],
                created_at: now,
                deleted_at: None,
            });
            if pod
                .deleted_at
                .is_some_and(|deleted_at| now >= deleted_at + STOP_TIME)
            {
                node.pod = None;
            }
            if pod.behavior == Behavior::Good && pod.is_up(now) {
                node.is_disrupted = false;
            }
        }
        for site in 0..SITES.len() {
            let template = self.sets[site].template;
            let is_complete = self.has_quorum()
                && self.site_nodes(site).all(|node| {
                    node.pod
                        .is_some_and(|pod| pod.template == template && pod.is_up(now))
                });
            let set = &mut self.sets[site];
            set.update = template;
            if is_complete {
                set.current = template;
            }
            set.cached_current = set.current;
        }
    }

    fn run_controllers(&mut self) {
        let mut controllers = std::mem::take(&mut self.controllers);
        for controller in &mut controllers {
            if self.now < controller.suspended_until {
                continue;
            }
            if let Some((action, record)) = controller.pending.take() {
                self.execute(controller.namespace, action, &record);
            }
            let snapshot = self.snapshot(controller);
            controller
                .history
                .observe(&snapshot, Duration::from_secs(self.now));
            let decision = decide(&snapshot, &controller.history);
            controller.status = Some(decision.status);
            if decision
                .lease_for
                .is_none_or(|node| self.grant_lease(&node))
            {
                controller.pending = decision.action.map(|action| (action, snapshot.record));
            }
        }
        self.controllers = controllers;
    }

    /// Grants the lease even if other nodes are down, as a cluster with enough redundancy does.
    fn grant_lease(&mut self, name: &str) -> bool {
        let index = self.node_index(name);
        let is_granted = self.has_quorum() && self.lease.is_none_or(|(holder, _)| holder == index);
        if is_granted {
            self.lease = Some((index, self.now));
        }
        is_granted
    }

    fn node_index(&self, name: &str) -> usize {
        self.nodes
            .iter()
            .position(|node| node.name == name)
            .expect("the node exists")
    }

    fn execute(&mut self, namespace: usize, action: Action, based_on: &Record) {
        match action {
            Action::Save(record) => {
                if self.records[namespace] == *based_on {
                    self.records[namespace] = record;
                }
            }
            Action::SetCurrentRevision { set, revision } => {
                let site = set.uid.parse().expect("the UID is the index");
                if self.observe_set(site).resource_version == set.resource_version {
                    let template = revision.trim_start_matches(SITES[site]);
                    self.sets[site].current = template.parse().expect("the site matches");
                }
            }
            Action::Delete(seen) => {
                let index = self.node_index(&seen.name);
                let is_unchanged = self.observe_pod(&self.nodes[index]).is_some_and(|pod| {
                    pod.uid == seen.uid && pod.resource_version == seen.resource_version
                });
                let node = &mut self.nodes[index];
                if is_unchanged && let Some(pod) = &mut node.pod {
                    pod.deleted_at = Some(self.now);
                    if seen.state == PodState::Ready {
                        node.is_disrupted = true;
                        self.stop_count += 1;
                    }
                }
            }
        }
    }

    fn snapshot(&self, controller: &Controller) -> Snapshot {
        let sites =
            || (0..SITES.len()).filter(|site| self.sets[*site].namespace == controller.namespace);
        let nodes_down = self.nodes.iter().filter(|node| !node.is_up(self.now));
        Snapshot {
            record: self.records[controller.namespace].clone(),
            sets: sites().map(|site| self.observe_set(site)).collect(),
            cluster: self.has_quorum().then(|| Cluster {
                version: self.cluster_version,
                nodes_down: nodes_down.map(|node| node.name.clone()).collect(),
                lease_holder: self.lease.map(|(index, _)| self.nodes[index].name.clone()),
            }),
            settings: Settings {
                soak: Duration::from_secs(SOAK),
                timeout: Duration::from_secs(TIMEOUT),
                is_paused: self.is_paused,
            },
            is_owner: sites().all(|site| self.sets[site].release == controller.release),
        }
    }

    fn observe_set(&self, site: usize) -> NodeSet {
        let set = &self.sets[site];
        NodeSet {
            name: SITES[site].to_owned(),
            uid: site.to_string(),
            resource_version: format!("{}/{}", set.template, set.current),
            replicas: self.site_nodes(site).count(),
            is_observed: set.update == set.template,
            current_revision: revision_name(site, set.current),
            update_revision: revision_name(site, set.update),
            pods: self
                .site_nodes(site)
                .filter_map(|node| self.observe_pod(node))
                .collect(),
        }
    }

    fn observe_pod(&self, node: &Node) -> Option<Pod> {
        let pod = node.pod?;
        let restarts = if pod.behavior == Behavior::CrashesAfterReady {
            (self.now - pod.created_at) / CRASH_INTERVAL
        } else {
            0
        };
        let is_up = pod.is_up(self.now);
        let state = if pod.deleted_at.is_some() {
            PodState::Terminating
        } else if is_up && self.has_quorum() {
            PodState::Ready
        } else if pod.behavior == Behavior::BrokenImage || (restarts > 0 && !is_up) {
            PodState::Stopped
        } else {
            PodState::Unready
        };
        Some(Pod {
            name: node.name.clone(),
            uid: format!("{}@{}", node.name, pod.created_at),
            resource_version: format!("{state:?}/{restarts}"),
            revision: revision_name(node.site, pod.template),
            state,
            restarts,
        })
    }
}

fn revision_name(site: usize, template: Template) -> String {
    format!("{}{template}", SITES[site])
}
