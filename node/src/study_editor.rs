//! Performs the steps of jobs that write to studies.
//!
//! The caller was authorized when the job started, and may have signed out since. The node therefore
//! writes in its own name, on behalf of the job.

use pacsvault_coordinator::Coordinator;
use pacsvault_governance::{JobStudy, StudyEditor};
use pacsvault_imaging::{
    identity::{
        Selection, TenantArchive, correction,
        relocation::{self, Plan},
    },
    storage::Archive,
};
use pacsvault_model::{
    catalog::jobs::JOB_PREFIX,
    ids::NodeName,
    origin::Principal,
    wire::{Parsed, parse_optional_text, parse_text, v1::job_task},
};
use pacsvault_ports::{BoxFuture, env::SharedEnv, peer::RequestError};
use pacsvault_transport::status::invalid_argument;

pub struct NodeStudyEditor {
    pub name: NodeName,
    pub coordinator: Coordinator,
    pub env: SharedEnv,
}

impl NodeStudyEditor {
    fn archive(&self, job_id: &str) -> Archive {
        let coordinator = self.coordinator.acting_for(
            Principal::Node(self.name.clone()),
            format!("{JOB_PREFIX}{job_id}"),
        );
        Archive::direct(coordinator, self.env.clone())
    }
}

impl StudyEditor for NodeStudyEditor {
    fn move_instances<'a>(
        &'a self,
        study: JobStudy<'a>,
        task: &'a job_task::Move,
        on_progress: &'a (dyn Fn(u32, u32) + Sync),
    ) -> BoxFuture<'a, Result<(), RequestError>> {
        Box::pin(async move {
            let instances: Parsed<_> = task
                .instances
                .iter()
                .map(|uid| parse_text("instances", uid))
                .collect();
            let selection = Selection {
                study: study.uid.clone(),
                series: Vec::new(),
                instances: instances.map_err(|invalid| invalid_argument(&invalid))?,
                patient: None,
            };
            let target = parse_optional_text("target", &task.target)
                .map_err(|invalid| invalid_argument(&invalid))?;
            let archive = TenantArchive {
                archive: &self.archive(study.job_id),
                tenant: study.tenant,
            };
            let Plan::Pending(relocation) =
                relocation::plan(archive, &selection, target.as_ref()).await?
            else {
                return Ok(());
            };
            let total = u32::try_from(relocation.instances().len()).unwrap_or(u32::MAX);
            let mut copied = 0;
            relocation
                .execute(archive, || {
                    copied += 1;
                    on_progress(copied, total);
                })
                .await
        })
    }

    fn clear_correction<'a>(
        &'a self,
        study: JobStudy<'a>,
        last: u32,
        reason: &'a str,
    ) -> BoxFuture<'a, Result<(), RequestError>> {
        Box::pin(async move {
            let (header, content) =
                correction::document(study.tenant, study.uid, last, Vec::new(), reason);
            self.archive(study.job_id)
                .put(header, &content, &|_| {})
                .await
                .map(drop)
        })
    }
}
