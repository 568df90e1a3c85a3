//! The operator, who works in a site that keeps its quorum.

use std::{sync::Arc, time::Duration};

use pacsvault_model::{
    catalog::{Command, command::GovernanceCommand},
    origin::{Origin, Principal, RequestId},
    wire::{Proposal, v1},
};
use pacsvault_ports::peer::{Call, PeerExt, check_outcomes};

use super::studies::{PATIENT_ID_TAG, Study, tenant};
use crate::{cluster::Cluster, exec::ProcessId, scenario::site_name};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The study whose patient is the survivor of the merge.
const SURVIVOR: Study = Study::Viewed;

#[derive(Clone)]
pub(super) struct RemoteOperator {
    pub(super) cluster: Arc<Cluster>,
    /// The machine to which the operator is logged in.
    pub(super) machine: usize,
}

impl RemoteOperator {
    /// Fails unless the cache of `site` has all of `study`. Requests a copy unless `check_only`.
    pub(super) async fn warm(
        &self,
        study: Study,
        site: usize,
        check_only: bool,
    ) -> Result<(), String> {
        let request = v1::WarmCacheRequest {
            study: study.scope().to_string(),
            site: site_name(site).to_string(),
            check_only,
            forwarded: false,
        };
        let response = self.call(Box::new(request)).await?;
        if response.complete {
            Ok(())
        } else {
            Err(format!("{study:?}: {response:?}"))
        }
    }

    /// Deletes the instances of `study` and erases it.
    pub(super) async fn erase(&self, study: Study) -> Result<(), String> {
        let mut commands: Vec<Command> = study
            .initial_instances()
            .map(|instance| Command::Delete {
                key: instance.key(),
                version: None,
            })
            .collect();
        let deletion_count = commands.len();
        commands.push(GovernanceCommand::erase_deleted(study.scope()).into());
        let origin = Origin::new(principal(), RequestId::new(study as u64));
        let outcomes = self
            .call_machine(self.leader()?, Proposal::new(origin, commands))
            .await?;
        // An earlier attempt may already have deleted the instances.
        check_outcomes(&outcomes[deletion_count..]).map_err(|error| error.to_string())
    }

    /// Fails unless the cluster reports that the erasure of `study` is complete.
    pub(super) async fn verify_erasure(&self, study: Study) -> Result<(), String> {
        let request = v1::VerifyErasureRequest {
            scope: study.scope().to_string(),
        };
        let mut response = self.call(Box::new(request)).await?;
        response
            .locations
            .retain(|location| location.state() != v1::ErasureLocationState::Swept);
        if response.erased_millis.is_some()
            && response.decryptable == 0
            && response.locations.is_empty()
        {
            Ok(())
        } else {
            Err(format!("{study:?}: {response:?}"))
        }
    }

    /// Merges the patient of [`Study::Merged`] into the survivor.
    pub(super) async fn merge_patients(&self) -> Result<(), String> {
        let request = v1::ChangePatientRequest {
            tenant: tenant().to_string(),
            patient: Study::Merged.patient_id(),
            change: Some(v1::change_patient_request::Change::MergeInto(
                SURVIVOR.patient_id(),
            )),
            ..Default::default()
        };
        self.call(Box::new(request)).await.map(drop)
    }

    /// Fails unless [`Study::Merged`] belongs to the survivor and is presented with that ID.
    pub(super) async fn verify_merge(&self) -> Result<(), String> {
        let scope = Study::Merged.scope().to_string();
        let request = v1::GetPatientRequest {
            tenant: tenant().to_string(),
            patient: SURVIVOR.patient_id(),
        };
        let survivor = self.call(Box::new(request)).await?;
        if !survivor.studies.contains(&scope) {
            return Err(format!(
                "the survivor has the studies {:?}",
                survivor.studies
            ));
        }
        let request = v1::GetStudyViewRequest {
            scope,
            ..Default::default()
        };
        let view = self.call(Box::new(request)).await?;
        let has_survivor_id = view
            .patient_rules
            .iter()
            .flat_map(|rule| &rule.attributes)
            .any(|attribute| {
                attribute.tag == PATIENT_ID_TAG && attribute.value == SURVIVOR.patient_id()
            });
        if has_survivor_id {
            Ok(())
        } else {
            Err("the outgoing view does not replace the Patient ID".to_owned())
        }
    }

    /// Returns the machine of the leader that the operator's node follows.
    fn leader(&self) -> Result<usize, String> {
        let status_of = |machine: usize| {
            self.cluster
                .replica(machine)
                .map(|replica| replica.status())
        };
        let leader = status_of(self.machine).and_then(|status| status.leader);
        (0..self.cluster.machine_count())
            .find(|machine| status_of(*machine).is_some_and(|status| Some(status.node) == leader))
            .ok_or_else(|| "there is no leader".to_owned())
    }

    async fn call<C: Call>(&self, call: C) -> Result<C::Reply, String> {
        self.call_machine(self.machine, call).await
    }

    async fn call_machine<C: Call>(&self, machine: usize, call: C) -> Result<C::Reply, String> {
        let host = self.cluster.machines()[self.machine].host;
        let peer = self.cluster.net.peer(host, ProcessId::HARNESS, principal());
        peer.invoke(&self.cluster.target(machine), call, REQUEST_TIMEOUT)
            .await
            .map_err(|error| format!("{} {error}", error.code))
    }
}

fn principal() -> Principal {
    Principal::Operator("operator".to_owned())
}
