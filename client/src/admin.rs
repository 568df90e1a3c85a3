//! Administration: how close to loss the cluster is, what would be, and the changes that people decide.
//!
//! **Invariants.** Questions change nothing and are put to one node after the other until one answers, at most
//! [`LOOK_WITHIN`]. Changes go through the log, may be repeated, and are reported as done only when the catalog accepted
//! them; a refusal keeps its code and its arithmetic.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_model::{
    catalog::{Command, Outcome, command::DrainTarget},
    health::{
        Loss,
        report::{DrainPlan, Health, WhatIf},
    },
    ids::{NodeId, NodeName, ProfileName, Uid, VolumeId},
    layout::{NodeState, Profile, VolumeState},
};
use pacsvault_ports::peer::{Call, Class, Fault, FindOutdated, GetHealth, PeerExt, Target, rejected};
use tokio::time::timeout;

use crate::Client;

/// How long one node has to answer a question: its way to the leader and back, around the world, and some work.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// After so long without an answer the next node is asked too.
const OVERTAKEN_AFTER: Duration = Duration::from_millis(500);
/// How long all nodes together have.
pub const LOOK_WITHIN: Duration = Duration::from_secs(12);

impl Client {
    /// How close to loss what is stored is, and what is being done about it, as the leader sees it.
    ///
    /// # Errors
    /// Nobody answers, or nobody leads.
    pub async fn health(&self) -> Result<Health, Fault> {
        self.question(GetHealth).await.map(|health| *health)
    }

    /// What if this were lost now?
    ///
    /// # Errors
    /// Nobody answers; a site, node or volume is unknown.
    pub async fn what_if(&self, loss: Loss) -> Result<WhatIf, Fault> {
        self.question(loss).await.map(|what_if| *what_if)
    }

    /// What would emptying this mean? While it is being emptied: what is left.
    ///
    /// # Errors
    /// Nobody answers; the node or volume is unknown.
    pub async fn drain_plan(&self, target: DrainTarget) -> Result<DrainPlan, Fault> {
        self.question(target).await.map(|plan| *plan)
    }

    /// How many stored versions need which generation of keys.
    ///
    /// # Errors
    /// Nobody answers.
    pub async fn keys_in_use(&self) -> Result<BTreeMap<u32, u64>, Fault> {
        self.question(FindOutdated { newest: 0, after: Vec::new() }).await.map(|page| page.in_use)
    }

    /// Begins to empty a node or a volume.
    ///
    /// # Errors
    /// `PV-IMPOSSIBLE` with the arithmetic when a contract could not be kept without it.
    pub async fn drain(&self, target: DrainTarget) -> Result<(), Fault> {
        self.change(Command::SetDrain { target, draining: true }).await
    }

    /// Ends to empty a node or a volume. What was moved off stays where it is.
    ///
    /// # Errors
    /// The catalog refuses, or nobody answers.
    pub async fn undrain(&self, target: DrainTarget) -> Result<(), Fault> {
        self.change(Command::SetDrain { target, draining: false }).await
    }

    /// Retires a node for good.
    ///
    /// # Errors
    /// Refused while one of its volumes holds a stripe, or a contract could not be kept without it.
    pub async fn remove_node(&self, node: NodeId) -> Result<(), Fault> {
        self.change(Command::SetNodeState { node, state: NodeState::Removed }).await
    }

    /// Takes a volume out of service: its shards count no more and are brought elsewhere, from itself while its node serves it.
    ///
    /// # Errors
    /// The catalog refuses, or nobody answers.
    pub async fn fence_volume(&self, volume: VolumeId) -> Result<(), Fault> {
        self.change(Command::SetVolumeState { volume, state: VolumeState::Fenced }).await
    }

    /// Lets a fenced volume return. It counts once its node has found that it takes writes and holds what it should.
    ///
    /// # Errors
    /// Its node was removed, or nobody answers.
    pub async fn unfence_volume(&self, volume: VolumeId) -> Result<(), Fault> {
        self.change(Command::UnfenceVolume { volume }).await
    }

    /// Forgets which stripes were quarantined, so that their repair is tried again.
    ///
    /// # Errors
    /// The catalog refuses, or nobody answers.
    pub async fn retry_quarantined(&self) -> Result<(), Fault> {
        self.change(Command::RetryQuarantined).await
    }

    /// The profile that what is stored in a study is to have; `None` leaves everything as it is.
    ///
    /// # Errors
    /// The profile is unknown, or nobody answers.
    pub async fn set_study_profile(&self, study: Uid, profile: Option<ProfileName>) -> Result<(), Fault> {
        let tenant = self.config().tenant.clone();
        self.change(Command::SetStudyProfile { tenant, study, profile }).await
    }

    /// Adds a profile, or changes one for new writes; `make_default` makes it that of writes that name none.
    ///
    /// # Errors
    /// `PV-IMPOSSIBLE` with the arithmetic when its contract cannot hold.
    pub async fn set_profile(&self, profile: Profile, make_default: bool) -> Result<(), Fault> {
        self.change(Command::SetProfile { profile, make_default }).await
    }

    /// Tells one node to verify all shards of its volumes, or of one, at full speed. Returns when it has begun; the node's
    /// status tells progress.
    ///
    /// # Errors
    /// The node does not answer or has no such volume.
    pub async fn scrub_now(&self, node: &Target, volume: Option<VolumeId>) -> Result<(), Fault> {
        self.ask_node(node, volume, ANSWER_WITHIN).await.map(|_| ())
    }

    /// Asks until `node` may be stopped, for as long as `wait`; each new reason why not yet is told. Nobody else may be stopped before
    /// it is back.
    ///
    /// # Errors
    /// `PV-MAY-NOT-STOP` with the reason.
    pub async fn may_stop(&self, node: &NodeName, wait: Duration, told: impl FnMut(&str)) -> Result<(), Fault> {
        let members = self.coordinator().hosts().await;
        pacsvault_transport::may_stop(self.peer().as_ref(), &members, node, wait, told).await
    }

    /// Proposes one change of the cluster.
    async fn change(&self, command: Command) -> Result<(), Fault> {
        match self.coordinator().propose(vec![command]).await?.into_iter().next() {
            Some(Outcome::Done) => Ok(()),
            Some(Outcome::Rejected(why)) => Err(rejected(&why)),
            other => Err(Fault::new(Class::Bug, "PV-BUG", format!("a change was answered with {other:?}"))),
        }
    }

    /// Asks nodes until one answers or refuses.
    async fn question<C: Call>(&self, call: C) -> Result<C::Reply, Fault> {
        let ask = |host: Target| {
            let call = call.clone();
            async move { self.peer().ask(&host, call, ANSWER_WITHIN).await }
        };
        let asked = timeout(LOOK_WITHIN, self.connection().anywhere(OVERTAKEN_AFTER, ANSWER_WITHIN, ask)).await;
        asked.unwrap_or_else(|_| {
            let text = "no node answered in time; see `pacsvault status`";
            Err(Fault::new(Class::Retry, "PV-UNAVAILABLE", text))
        })
    }
}
