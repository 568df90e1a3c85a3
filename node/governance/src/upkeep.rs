//! In the background: stays in touch with the leader, applies rules to studies that have changed, and moves the retention clock.
//!
//! **Invariants.** What is to be done is in the catalog, so any node goes on where another stopped. A study whose keys are missing stays due,
//! and so kept. It holds up no other.

use std::{sync::Arc, time::Duration};

use pacsvault_catalog::{access, deletion::rate_limit, object_lock, retention, state, trash};
use pacsvault_dicom::patient_label;
use pacsvault_model::{
    catalog::{
        command::{Attribute, Govern},
        retention::{PSEUDONYM_ID_BYTES, Pseudonym},
    },
    ids::{Date, Extent, LogIndex, Tenant, WallMillis},
    wire::Invalid,
};
use pacsvault_ports::{
    env::tick,
    peer::{Class, ErrorCode, Freshness, RequestError, Warning, accepted},
};

use crate::{Error, Governance, protection, rules};

/// Pause between two looks. A study that is coming in costs one entry each time.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Looks after which a follower does what the leader has left: that may have no keys.
const STEP_IN_AFTER: u32 = 5;
/// How often the retention clock moves while nothing waits for it.
const TICK_EVERY: Duration = Duration::from_secs(600);
/// Studies in one entry.
const STUDIES_AT_ONCE: usize = 256;
/// Most studies that are looked at for a question about a patient.
const BACKLOG_MAX: usize = 16 * STUDIES_AT_ONCE;

#[derive(Default)]
struct Memory {
    /// What the retention clock shows, and since when by the monotonic one.
    clock: (u64, Duration),
    /// The first study that is due, and for how many looks it was.
    first_due: (Vec<(Extent, LogIndex)>, u32),
}

impl Governance {
    /// Runs for as long as the node does.
    pub async fn run(self: Arc<Self>) {
        let env = &self.parts.env;
        let in_touch = async {
            loop {
                tick(env.as_ref(), LOOK_EVERY).await;
                if !self.is_confirmed_within(Duration::from_secs((self.policy().max_staleness_s() / 8).min(30))) {
                    // Requests tell of it.
                    let _ = self.confirm().await;
                }
            }
        };
        let working = async {
            let mut memory = Memory::default();
            loop {
                tick(env.as_ref(), LOOK_EVERY).await;
                if let Err(Error(fault)) = self.look(&mut memory).await {
                    tracing::debug!(%fault, "retention and trash maintenance postponed");
                }
            }
        };
        futures::future::join(in_touch, working).await;
    }

    async fn look(&self, memory: &mut Memory) -> Result<(), Error> {
        while self.is_in_force() {
            let (replica, now) = (self.replica()?, self.parts.env.now().0);
            let (status, state) = (replica.status(), state::state(replica.view().as_ref())?);
            let leads = status.present_leader() == Some(status.node);
            if memory.clock.0 != state.clock_millis {
                memory.clock = (state.clock_millis, now);
            }
            let first = self.scan(|view| Ok(retention::due(view, None, None, 1)?)).await?;
            let looks = if first == memory.first_due.0 { memory.first_due.1 + 1 } else { 0 };
            let is_mine = !first.is_empty() && (leads || looks >= STEP_IN_AFTER);
            memory.first_due = (first, looks % STEP_IN_AFTER);
            if is_mine && self.parts.keys.to_read().is_ok() {
                self.apply_rules(None).await?;
            }
            if !(leads && self.tick(memory, state.walk.is_some()).await?) {
                break;
            }
        }
        Ok(())
    }

    /// Moves the retention clock, if it is time. True when more studies were queued with that.
    async fn tick(&self, memory: &mut Memory, walks: bool) -> Result<bool, Error> {
        let (showed, elapsed) = (memory.clock.0, self.parts.env.now().0.saturating_sub(memory.clock.1));
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        let reached = showed.saturating_add(elapsed_ms + elapsed_ms / 8).min(self.parts.env.wall().0);
        let awaited = self.scan(|view| Ok([trash::next_purge(view)?, object_lock::next_expiry(view)?])).await?;
        let is_ripe = awaited.iter().flatten().any(|next| next.0 <= reached);
        if walks || is_ripe || elapsed >= TICK_EVERY {
            let replica = self.replica()?;
            accepted(&replica.propose_own_local(vec![Govern::Tick(WallMillis(showed), elapsed_ms).into()]).await?)?;
            memory.clock = (state::state(replica.view().as_ref())?.clock_millis, self.parts.env.now().0);
        }
        Ok(walks)
    }

    /// Proposes what the rules say of these studies; false when one of them cannot be read here.
    pub(crate) async fn assess(&self, studies: Vec<Extent>) -> Result<bool, Error> {
        let (replica, keyring, policy, count) =
            (self.replica()?, self.parts.keys.to_read()?, self.policy(), studies.len());
        let (seen, now) = (replica.wait(Freshness::AtLeast(LogIndex(0))).await?, replica.catalog_time());
        let commands = self.scan(move |view| {
            let one = |extent: Extent| {
                let found = rules::assess(view, &keyring, policy.settings(extent.tenant.as_str()).rules, &extent, now);
                let found = found
                    .inspect_err(|Error(fault)| tracing::warn!(%fault, "cannot evaluate retention rules for a study"))
                    .ok()?;
                Some(Govern::Retain { extent, seen, policy_version: policy.message().version, found }.into())
            };
            Ok(Vec::from_iter(studies.into_iter().filter_map(one)))
        });
        let commands = commands.await?;
        let is_all = commands.len() == count;
        if !commands.is_empty() {
            self.propose(replica.origin(), commands).await?;
        }
        Ok(is_all)
    }

    /// [`Governance::assess`] of each study that is due, of one tenant or of all.
    async fn apply_rules(&self, tenant: Option<&Tenant>) -> Result<bool, Error> {
        let (mut after, mut is_all) = (None, true);
        loop {
            let tenant = tenant.cloned();
            let due = self
                .scan(move |view| Ok(retention::due(view, tenant.as_ref(), after.as_ref(), STUDIES_AT_ONCE)?))
                .await?;
            after = due.get(STUDIES_AT_ONCE - 1).map(|(last, _)| last.clone());
            is_all &= self.assess(due.into_iter().map(|(study, _)| study).collect()).await?;
            if after.is_none() {
                return Ok(is_all);
            }
        }
    }

    /// Waits until the replica shows all that was acknowledged.
    pub(crate) async fn settled(&self) -> Result<(), Error> {
        let replica = self.replica()?;
        let upto = replica.wait(Freshness::Linearizable).await?;
        let mut applied = upto;
        // What is staged may be acknowledged.
        while replica.staged().values().any(|staged| staged.record.index <= upto) {
            applied = replica.wait(Freshness::AtLeast(LogIndex(applied.0 + 1))).await?;
        }
        Ok(())
    }

    /// Applies the rules to what has changed lately in a tenant; false when something is left.
    pub(crate) async fn catch_up(&self, tenant: &Tenant) -> Result<bool, Error> {
        self.settled().await?;
        let replica = self.replica()?;
        let (own, is_walked) = (tenant.clone(), state::state(replica.view().as_ref())?.walk.is_none());
        let backlog = self.scan(move |view| Ok(retention::due(view, Some(&own), None, BACKLOG_MAX)?.len())).await?;
        let is_all = backlog < BACKLOG_MAX && self.apply_rules(Some(tenant)).await?;
        self.confirm().await?;
        Ok(is_all && is_walked)
    }

    /// The patient who is called so, and their studies.
    pub(crate) fn patient(&self, tenant: &Tenant, label: &str) -> Result<(Pseudonym, Vec<Extent>), Error> {
        let exact = self.parts.keys.to_read()?.pseudonym(tenant, label);
        let known = if label.contains('@') { &exact[..] } else { &exact[..PSEUDONYM_ID_BYTES] };
        let (mut patients, studies): (Vec<_>, Vec<_>) =
            retention::studies_of(self.view()?.as_ref(), tenant, known)?.into_iter().unzip();
        patients.dedup();
        match patients[..] {
            [patient] => Ok((patient, studies)),
            [] => Err(RequestError::new(
                Class::NotFound,
                ErrorCode::NotFound,
                format!("no study found for this patient in tenant {tenant}"),
            )
            .into()),
            _ => Err(Invalid::new(
                "patient",
                "the ID is used by more than one issuer; specify ID@ISSUER, or ID@ for the patient without an issuer",
            )
            .into()),
        }
    }

    /// Some study of the patient whom a row of a search describes.
    pub(crate) fn study_of_patient(&self, tenant: &Tenant, row: &[Attribute]) -> Result<Option<Extent>, Error> {
        let patient = self.parts.keys.to_read()?.pseudonym(tenant, &patient_label(row));
        Ok(retention::studies_of(self.view()?.as_ref(), tenant, &patient)?.pop().map(|(_, study)| study))
    }

    /// On what an operator must act. The leader tells it, so that it is told once.
    pub fn warnings(&self) -> Vec<Warning> {
        let all = || {
            let (status, view) = (self.replica()?.status(), self.view()?);
            if status.leader != Some(status.node) {
                return Ok(Vec::new());
            }
            let emergencies = access::emergencies(view.as_ref(), self.now()?)?.into_iter().map(|one| {
                let text = format!(
                    "{} has emergency access in tenant {} until {}",
                    one.subject,
                    one.tenant,
                    Date(WallMillis(one.until_millis))
                );
                Warning::new(
                    ErrorCode::EmergencyAccess,
                    text,
                    "review the reason with `pacsvault audit show --action emergency`",
                )
            });
            let stopped = rate_limit::stopped(view.as_ref())?.into_iter().map(|tenant| {
                let action = format!(
                    "review the deletions with `pacsvault audit show --action delete`, then run `pacsvault trash \
                     resume --tenant {tenant}`"
                );
                Warning::new(
                    ErrorCode::DeletionsSuspended,
                    format!("deletions in tenant {tenant} are suspended because the hourly deletion limit was reached"),
                    action,
                )
            });
            Ok::<_, Error>(emergencies.chain(stopped).chain(protection::warnings(&self.protection()?)).collect())
        };
        all().unwrap_or_default()
    }
}
