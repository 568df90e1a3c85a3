//! A simulated operator who fences lost volumes, replaces disks, and adds, drains and removes
//! nodes.
//!
//! # Invariants
//!
//! - The operator retries most requests that fail temporarily, until [`Operator::stop_retrying`] is
//!   called.
//! - A node that has lost its data never returns under its old identity, although the node that
//!   replaces it may reuse its name.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use pacsvault_consensus::Status;
use pacsvault_model::{
    catalog::{Command, Outcome, Rejection, command::DrainTarget},
    health::report::Health,
    ids::{NodeId, ProfileName, VolumeId},
    layout::{NodeState, VolumeState},
    origin::{Origin, Principal, RequestId},
    wire::Proposal,
};
use pacsvault_ports::peer::{ErrorCode, Reply, Request};
use parking_lot::{Mutex, MutexGuard};

use crate::{
    cluster::{Cluster, StopMode, supervisor::Supervisor},
    exec::ProcessId,
    scenario::{Fault, key_name, study_of},
};

const RETRY_INTERVAL: Duration = Duration::from_millis(700);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of times that an intact volume may be fenced again after it was unfenced.
/// This happens when an earlier request to fence the volume arrives late.
const REFENCE_MAX: u32 = 3;
/// The number of consecutive unsafe drain plans after which the operator cancels a drain.
const UNSAFE_PLANS_MAX: u32 = 20;

/// The simulated operator of one cluster.
pub struct Operator {
    cluster: Arc<Cluster>,
    supervisor: Arc<Supervisor>,
    pending_job_count: AtomicUsize,
    retries_stopped: AtomicBool,
    /// Targets of drain requests with an unknown outcome. Such a request may still take effect.
    unconfirmed_drains: Mutex<BTreeSet<DrainTarget>>,
    /// Volumes that are being unfenced.
    unfencing: Mutex<BTreeSet<VolumeId>>,
}

/// The action that follows the start of a node drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AfterDrain {
    /// Cancel the drain after a random delay.
    Cancel,
    /// Remove the node once it is empty, and reprovision its machine as a new node.
    Remove,
}

fn proposal(command: Command) -> Request {
    let origin = Origin::new(
        Principal::Operator("operator".to_owned()),
        RequestId::new(0),
    );
    Request::Propose(Proposal::new(origin, [command]))
}

impl Operator {
    pub fn new(cluster: &Arc<Cluster>, supervisor: &Arc<Supervisor>) -> Arc<Self> {
        Arc::new(Self {
            cluster: Arc::clone(cluster),
            supervisor: Arc::clone(supervisor),
            pending_job_count: AtomicUsize::new(0),
            retries_stopped: AtomicBool::new(false),
            unconfirmed_drains: Mutex::default(),
            unfencing: Mutex::default(),
        })
    }

    /// Returns the number of unfinished jobs.
    pub fn pending_jobs(&self) -> usize {
        self.pending_job_count.load(Ordering::Relaxed)
    }

    /// Makes all jobs stop retrying, which leaves them incomplete.
    pub fn stop_retrying(&self) {
        self.retries_stopped.store(true, Ordering::Relaxed);
    }

    /// Runs `job` in the background.
    pub fn spawn_job<F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        job: impl FnOnce(Arc<Self>) -> F,
    ) {
        self.pending_job_count.fetch_add(1, Ordering::Relaxed);
        let operator = Arc::clone(self);
        let job = job(Arc::clone(self));
        let task = async move {
            job.await;
            operator.pending_job_count.fetch_sub(1, Ordering::Relaxed);
        };
        self.cluster.sim.spawn(ProcessId::HARNESS, Box::pin(task));
    }

    async fn sleep(&self, duration: Duration) {
        self.cluster.sim.wait(duration).await;
    }

    fn should_retry(&self) -> bool {
        !self.retries_stopped.load(Ordering::Relaxed)
    }

    /// Sends `request` to a random running machine, and then to the leader if only the leader accepts
    /// it. Returns `None` if the call fails.
    async fn call_any_node(&self, request: Request) -> Option<Reply> {
        let running: Vec<usize> = (0..self.cluster.machine_count())
            .filter(|index| !self.cluster.is_down(*index))
            .collect();
        if running.is_empty() {
            return None;
        }
        let index = self.cluster.sim.random(|rng| *rng.pick(&running));
        let peer = self.cluster.operator();
        let target = self.cluster.target(index);
        match peer.call(&target, request.clone(), CALL_TIMEOUT).await {
            Err(error) if error.code == ErrorCode::NotLeader => {
                let leader = self.leader_status()?.node;
                let index = running
                    .into_iter()
                    .find(|index| self.node_id(*index) == Some(leader))?;
                let target = self.cluster.target(index);
                peer.call(&target, request, CALL_TIMEOUT).await.ok()
            }
            result => result.ok(),
        }
    }

    /// Proposes `command`, retrying until it has an outcome. Returns `None` if retries were stopped
    /// first.
    pub(crate) async fn propose(&self, command: Command) -> Option<Outcome> {
        while self.should_retry() {
            if let Some(Reply::Propose(outcomes)) =
                self.call_any_node(proposal(command.clone())).await
            {
                return outcomes.into_iter().next();
            }
            if let Command::SetDrain {
                target,
                draining: true,
            } = &command
            {
                self.unconfirmed_drains.lock().insert(*target);
            }
            self.sleep(RETRY_INTERVAL).await;
        }
        None
    }

    /// Proposes `command` until it is accepted or is rejected because its target is unknown or
    /// has been removed. Returns `false` if retries were stopped first.
    async fn propose_until_accepted(&self, command: Command) -> bool {
        while self.should_retry() {
            match self.propose(command.clone()).await {
                Some(Outcome::Rejected(Rejection::Unknown(_))) => return true,
                Some(Outcome::Rejected(_)) if self.changes_drain_of_removed_node(&command) => {
                    return true;
                }
                Some(Outcome::Rejected(rejection)) => {
                    self.cluster.sim.event("operator rejected", &[], || {
                        format!("{command:?}: {rejection}")
                    });
                }
                Some(_) => return true,
                None => {}
            }
            self.sleep(RETRY_INTERVAL).await;
        }
        false
    }

    /// The running replicas can briefly show a removed node as draining if that node was the leader
    /// and was shut down right after it applied its own removal.
    fn changes_drain_of_removed_node(&self, command: &Command) -> bool {
        let Command::SetDrain {
            target: DrainTarget::Node(id),
            ..
        } = command
        else {
            return false;
        };
        self.cluster.layout().is_some_and(|layout| {
            layout
                .nodes
                .get(id)
                .is_some_and(|node| node.state == NodeState::Removed)
        })
    }

    /// Returns the ID of a machine's node, if the layout contains it.
    fn node_id(&self, index: usize) -> Option<NodeId> {
        let incarnation = self.cluster.machines()[index].incarnation;
        let layout = self.cluster.layout()?;
        layout
            .nodes
            .values()
            .find(|node| node.incarnation == incarnation)
            .map(|node| node.id)
    }

    fn volumes(&self, index: usize) -> Vec<VolumeId> {
        self.cluster.machines()[index]
            .volumes
            .iter()
            .map(|volume| volume.id)
            .collect()
    }

    /// Wipes a machine. Then fences its volumes, reprovisions it as a new node and removes the old
    /// node.
    pub async fn wipe(self: Arc<Self>, index: usize) {
        let node = self.node_id(index);
        let volumes = self.volumes(index);
        let Some(node) = node.filter(|_| self.supervisor.begin_maintenance(index)) else {
            return;
        };
        self.cluster.wipe(index);
        let (detection_delay, same_name) = self
            .cluster
            .sim
            .random(|rng| (rng.micros(50_000, 6_000_000), rng.chance(300)));
        self.sleep(detection_delay).await;
        for volume in volumes {
            if !self
                .propose_until_accepted(Command::ForceFenceVolume { volume })
                .await
            {
                return;
            }
        }
        let mut removed = false;
        if same_name {
            for _ in 0..8 {
                if removed || !self.cluster.faults_enabled() {
                    break;
                }
                removed = self.try_remove(node).await;
                self.sleep(RETRY_INTERVAL).await;
            }
        }
        if removed {
            self.cluster.sim.hit("wiped node replaced under its name");
        }
        self.cluster.reprovision(index, removed);
        self.supervisor.bring_up(index);
        if !removed {
            self.remove(node).await;
        }
        self.cluster.sim.hit("operator: removed a lost node");
    }

    async fn try_remove(&self, node: NodeId) -> bool {
        // The node may be the last of its site. Its machine always joins again as a replacement.
        match self.propose(Command::ForceRemoveNode { node }).await {
            Some(Outcome::Rejected(rejection)) => {
                self.cluster.sim.event("operator rejected", &[node.0], || {
                    format!("removal: {rejection}")
                });
                self.cluster
                    .sim
                    .hit("operator: removal temporarily rejected");
                false
            }
            Some(_) => true,
            None => false,
        }
    }

    async fn remove(&self, node: NodeId) {
        while self.should_retry() && !self.try_remove(node).await {
            self.sleep(RETRY_INTERVAL).await;
        }
    }

    /// Drains a machine's node, and then performs `after_drain`.
    pub async fn drain(self: Arc<Self>, index: usize, after_drain: AfterDrain) {
        let Some(node) = self.node_id(index) else {
            return;
        };
        let incarnation = self.cluster.machines()[index].incarnation;
        // Sometimes skip the preliminary safety check, to exercise the catalog's own validation.
        let check_first = self.cluster.sim.random(|rng| rng.chance(700));
        if check_first && !self.is_drain_safe(DrainTarget::Node(node)).await {
            return;
        }
        if !self.set_drain(DrainTarget::Node(node), true).await {
            return;
        }
        if after_drain == AfterDrain::Cancel {
            let duration = self
                .cluster
                .sim
                .random(|rng| rng.micros(500_000, 8_000_000));
            self.sleep(duration).await;
            if self.cluster.machines()[index].incarnation == incarnation {
                self.propose_until_accepted(Command::SetDrain {
                    target: DrainTarget::Node(node),
                    draining: false,
                })
                .await;
            }
            return;
        }
        let mut unsafe_plans = 0;
        while self.should_retry() {
            if self.cluster.machines()[index].incarnation != incarnation {
                // The machine was wiped and reprovisioned in the meantime.
                return;
            }
            let plan = self
                .call_any_node(Request::DrainPlan(DrainTarget::Node(node)))
                .await;
            let is_empty = matches!(&plan, Some(Reply::DrainPlan(plan)) if plan.empty);
            if is_empty && self.try_remove(node).await {
                break;
            }
            match &plan {
                Some(Reply::DrainPlan(plan)) if !plan.safe && !plan.empty => unsafe_plans += 1,
                Some(Reply::DrainPlan(_)) => unsafe_plans = 0,
                _ => {}
            }
            if unsafe_plans == UNSAFE_PLANS_MAX {
                self.cluster
                    .sim
                    .hit("operator: canceled a drain that became unsafe");
                self.propose_until_accepted(Command::SetDrain {
                    target: DrainTarget::Node(node),
                    draining: false,
                })
                .await;
                return;
            }
            self.cluster
                .sim
                .event("drain", &[node.0], || format!("{plan:?}"));
            self.sleep(RETRY_INTERVAL).await;
        }
        // Keep the machine running until the node is no longer a voter.
        while self.should_retry() && self.may_be_voter(node) {
            self.sleep(RETRY_INTERVAL).await;
        }
        if self.cluster.machines()[index].incarnation != incarnation {
            // The machine now runs a replacement node, which has not been drained.
            return;
        }
        if self.should_retry() && self.supervisor.begin_maintenance(index) {
            self.cluster.sim.hit("operator: removed a drained node");
            self.cluster.wipe(index);
            self.cluster.reprovision(index, false);
            self.supervisor.bring_up(index);
        }
    }

    /// Returns whether the cluster reports a drain as safe. The command-line tool makes the same
    /// check before it starts a drain.
    async fn is_drain_safe(&self, target: DrainTarget) -> bool {
        while self.should_retry() {
            if let Some(Reply::DrainPlan(plan)) =
                self.call_any_node(Request::DrainPlan(target)).await
            {
                if !plan.safe {
                    self.cluster.sim.hit("operator: unsafe drain not started");
                    self.cluster.sim.event("drain skipped", &[], || {
                        format!("{target:?}: {:?}", plan.reasons)
                    });
                }
                return plan.safe;
            }
            self.sleep(RETRY_INTERVAL).await;
        }
        false
    }

    async fn set_drain(&self, target: DrainTarget, draining: bool) -> bool {
        match self.propose(Command::SetDrain { target, draining }).await {
            Some(Outcome::Rejected(rejection)) => {
                self.cluster.sim.hit("operator: drain rejected");
                self.cluster.sim.event("operator rejected", &[], || {
                    format!("{target:?}: {rejection}")
                });
                false
            }
            Some(_) => true,
            None => false,
        }
    }

    /// Cancels one drain that is active and for which a request had an unknown outcome. Such a
    /// request can take effect late, after the operator has already canceled the drain.
    pub fn cancel_late_drain(self: &Arc<Self>) {
        let Some(layout) = self.cluster.layout() else {
            return;
        };
        let nodes = layout
            .nodes
            .values()
            .filter(|node| node.draining && node.state != NodeState::Removed);
        let volumes = layout
            .volumes
            .values()
            .filter(|volume| volume.draining && volume.state != VolumeState::Fenced);
        let nodes = nodes.map(|node| DrainTarget::Node(node.id));
        let unconfirmed = self.unconfirmed_drains.lock().clone();
        let mut draining_targets =
            nodes.chain(volumes.map(|volume| DrainTarget::Volume(volume.id)));
        if let Some(target) = draining_targets.find(|target| unconfirmed.contains(target)) {
            self.cluster
                .sim
                .hit("operator: canceled a drain that was applied late");
            self.spawn_job(|operator| async move {
                // If the run ends first, the checks report the remaining drain.
                let _ = operator
                    .propose_until_accepted(Command::SetDrain {
                        target,
                        draining: false,
                    })
                    .await;
            });
        }
    }

    /// Drains a random volume of a machine, and cancels the drain later.
    pub async fn drain_volume(self: Arc<Self>, index: usize) {
        let volumes = self.volumes(index);
        if volumes.is_empty() {
            return;
        }
        let (volume, duration) = self
            .cluster
            .sim
            .random(|rng| (*rng.pick(&volumes), rng.micros(500_000, 8_000_000)));
        let target = DrainTarget::Volume(volume);
        if self.is_drain_safe(target).await && self.set_drain(target, true).await {
            self.sleep(duration).await;
            // Do not retry a rejection. It is permanent if the volume was fenced in the meantime.
            self.propose(Command::SetDrain {
                target,
                draining: false,
            })
            .await;
        }
    }

    /// Assigns a random profile to a study, or removes the study's profile override.
    pub async fn change_profile(self: Arc<Self>) {
        let profiles: Vec<ProfileName> = self
            .cluster
            .scenario
            .profiles()
            .map(|profile| profile.name.clone())
            .collect();
        let (key, choice) = self
            .cluster
            .sim
            .random(|rng| (rng.index(2), rng.index(profiles.len() + 1)));
        let command = self.set_profile_command(key, profiles.get(choice).cloned());
        match self.propose(command).await {
            Some(Outcome::Rejected(rejection)) => {
                self.cluster.sim.hit("operator: profile change rejected");
                self.cluster.sim.event("operator rejected", &[], || {
                    format!("change of a profile: {rejection}")
                });
            }
            Some(_) => self.cluster.sim.hit(Fault::ChangeProfile.coverage_tag()),
            None => {}
        }
    }

    /// Assigns the alternate profile to every study.
    pub async fn reencode_all(self: Arc<Self>) {
        let Some(alternate) = self
            .cluster
            .scenario
            .alternate_profile
            .as_ref()
            .map(|alternate| alternate.name.clone())
        else {
            return;
        };
        for key in 0..2 {
            self.propose_until_accepted(self.set_profile_command(key, Some(alternate.clone())))
                .await;
        }
    }

    /// Builds the command that sets the profile of the study of `key`, and records the request for
    /// the checks.
    fn set_profile_command(&self, key: usize, profile: Option<ProfileName>) -> Command {
        let name = key_name(key);
        if let Some(profile) = &profile {
            self.cluster
                .record_profile_request(study_of(&name), profile);
        }
        Command::SetStudyProfile {
            study: study_of(&name).clone(),
            tenant: name.tenant,
            profile,
        }
    }

    /// Replaces a volume's disk with an empty one.
    pub async fn replace_volume(self: Arc<Self>, index: usize, volume: VolumeId) {
        if !self.supervisor.begin_maintenance(index) {
            return;
        }
        self.cluster.stop(index, StopMode::Power);
        self.cluster.replace_volume(index, volume);
        self.supervisor.bring_up(index);
        // In half of the cases, the cluster must detect the missing volume itself.
        if self.cluster.sim.random(|rng| rng.chance(500)) {
            self.fence_volume(volume).await;
        }
    }

    /// Fences a volume, whether or not its data is intact.
    pub async fn fence_volume(self: Arc<Self>, volume: VolumeId) {
        self.propose_until_accepted(Command::ForceFenceVolume { volume })
            .await;
    }

    fn unfencing(&self) -> MutexGuard<'_, BTreeSet<VolumeId>> {
        self.unfencing.lock()
    }

    /// Unfences a volume whose disk is intact, and waits until it is back in service.
    async fn unfence_volume(self: Arc<Self>, index: usize, volume: VolumeId) {
        let mut attempts = 0;
        while self.should_retry() && self.volumes(index).contains(&volume) {
            let layout = self.cluster.layout();
            match layout.and_then(|layout| Some(layout.volumes.get(&volume)?.state)) {
                Some(VolumeState::Up | VolumeState::ReadOnly) => {
                    self.cluster.sim.hit("operator: unfenced a volume");
                    break;
                }
                Some(VolumeState::Fenced) => {
                    assert!(
                        attempts <= REFENCE_MAX,
                        "volume {volume} is still fenced after it was unfenced {attempts} times, \
                         although its disk is intact"
                    );
                    let outcome = self.propose(Command::UnfenceVolume { volume }).await;
                    attempts += u32::from(outcome == Some(Outcome::Done));
                }
                Some(VolumeState::Down) | None => {}
            }
            self.sleep(RETRY_INTERVAL).await;
        }
        self.unfencing().remove(&volume);
    }

    /// Unfences or replaces one volume on a running machine that an operator has fenced, or whose
    /// content was corrupted.
    pub fn handle_fenced_volume(self: &Arc<Self>) {
        let Some(layout) = self.cluster.layout() else {
            return;
        };
        for index in 0..self.cluster.machine_count() {
            for volume in self.volumes(index) {
                let is_corrupted = self.cluster.corruption().is_corrupted(volume);
                let is_fenced = layout.volumes.get(&volume).is_some_and(|record| {
                    record.state == VolumeState::Fenced
                        && (is_corrupted || !record.fenced_automatically)
                });
                if !is_fenced || self.cluster.is_down(index) || self.unfencing().contains(&volume) {
                    continue;
                }
                // Do not unfence a volume while another job may be about to fence it.
                let can_unfence = self.pending_jobs() == 0 && !is_corrupted;
                if can_unfence && self.cluster.sim.random(|rng| rng.chance(500)) {
                    self.unfencing().insert(volume);
                    self.spawn_job(|operator| operator.unfence_volume(index, volume));
                } else {
                    self.cluster.sim.hit("operator: replaced a fenced volume");
                    self.spawn_job(|operator| operator.replace_volume(index, volume));
                }
                return;
            }
        }
    }

    /// Adds a new node to `site` and starts it.
    pub fn add_node(&self, site: usize) {
        let index = self.cluster.add_machine(site);
        self.supervisor.bring_up(index);
    }

    /// Starts a scrub on every node, and retries quarantined stripes.
    pub async fn scrub(self: Arc<Self>) {
        for index in 0..self.cluster.machine_count() {
            let target = self.cluster.target(index);
            drop(
                self.cluster
                    .operator()
                    .call(&target, Request::StartScrub(None), CALL_TIMEOUT)
                    .await,
            );
        }
        self.retry_quarantined().await;
    }

    /// Requests another repair attempt for quarantined stripes.
    pub async fn retry_quarantined(self: Arc<Self>) {
        drop(
            self.call_any_node(proposal(Command::RetryQuarantined))
                .await,
        );
    }

    /// Requests the cluster's health report.
    pub async fn health(&self) -> Option<Health> {
        match self.call_any_node(Request::Health).await {
            Some(Reply::Health(health)) => Some(*health),
            _ => None,
        }
    }

    /// Returns whether the cluster can lose a node permanently. This requires a leader, at least
    /// three voters, and no membership change in progress.
    pub fn can_tolerate_node_removal(&self) -> bool {
        self.leader_status()
            .is_some_and(|status| status.voters.len() >= 3 && !status.joint)
    }

    /// Returns the status of the current leader. A deposed leader can still consider itself the
    /// leader, so only the latest term of any log counts.
    fn leader_status(&self) -> Option<Status> {
        let statuses: Vec<Status> = (0..self.cluster.machine_count())
            .filter_map(|index| self.cluster.replica(index))
            .map(|replica| replica.status())
            .collect();
        let latest_term = statuses.iter().map(|status| status.last_term).max()?;
        statuses
            .into_iter()
            .find(|status| status.leader == Some(status.node) && status.term >= latest_term)
    }

    /// Returns whether `node` may still be a voter.
    fn may_be_voter(&self, node: NodeId) -> bool {
        self.leader_status()
            .is_none_or(|status| status.joint || status.voters.contains(&node))
    }
}
