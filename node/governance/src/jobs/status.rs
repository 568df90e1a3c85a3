//! Lists jobs, and warns about those that have failed or make no progress.

use pacsvault_authz::{GrantScope, Permission};
use pacsvault_catalog::{jobs, key_rotation::key_usage, repair};
use pacsvault_model::{
    catalog::{View, jobs::kind_name},
    ids::{ObjectScope, Tenant},
    layout::{Layout, NodeState, VolumeState},
    wire::{
        parse_text,
        v1::{self, JobKind, JobState},
    },
};
use pacsvault_ports::peer::{ErrorCode, Method, Warning};

use crate::{
    context::{Authorized, RequestContext},
    error::Error,
    local::LocalNode,
    proposals::LEASE_WAIT,
    retention::HIDDEN_DATES,
};

/// A job is stuck after this time without progress.
const STUCK_MILLIS: u64 = 15 * 60_000;

/// The most jobs that get their own warning.
const WARNINGS_MAX: usize = 5;

pub async fn list_jobs(
    context: &RequestContext<'_>,
    request: v1::ListJobsRequest,
) -> Result<Authorized<v1::ListJobsResponse>, Error> {
    let node = context.node;
    let tenant: Tenant = parse_text("tenant", &request.tenant)?;
    let permit = context
        .require(
            Method::ListJobs.permission(),
            Some(&ObjectScope::for_tenant(&tenant)),
        )
        .await?;
    let is_allowed = |permission| context.is_allowed(permission, GrantScope::Tenant(&tenant));
    let layout = node.layout()?;
    let id = request.id.clone();
    let mut jobs = node
        .scan(move |view| {
            Ok(match jobs::get(view, &id)? {
                Some(job) => vec![job],
                None => [cluster_operations(view, &layout)?, jobs::all(view)?].concat(),
            })
        })
        .await?;
    jobs.retain(|job| {
        let is_visible = job.tenant == request.tenant
            && (is_allowed(Permission::EXPLAIN) || job.requested_by == context.requester.subject());
        (job.tenant.is_empty() || is_visible) && (request.id.is_empty() || request.id == job.id)
    });
    for job in &mut jobs {
        job.origin = None;
        for report in job.failures.iter_mut().chain(&mut job.current) {
            if report.error_code == ErrorCode::UnderRetention.as_str()
                && !is_allowed(Permission::EXPLAIN_DATES)
            {
                HIDDEN_DATES.clone_into(&mut report.error);
            }
        }
    }
    // When a client learns that its job has ended, no gateway may still use an earlier view.
    if jobs.iter().any(|job| {
        job.id == request.id
            && may_withdraw_instances(job.kind())
            && job.state() != JobState::Running
    }) {
        node.parts.env.sleep(LEASE_WAIT).await;
    }
    Ok(Authorized::new(permit, v1::ListJobsResponse { jobs }))
}

fn may_withdraw_instances(kind: JobKind) -> bool {
    match kind {
        JobKind::Delete
        | JobKind::Expire
        | JobKind::Erase
        | JobKind::Expunge
        | JobKind::Restore
        | JobKind::Move => true,
        JobKind::Unspecified
        | JobKind::Purge
        | JobKind::Send
        | JobKind::Drain
        | JobKind::KeyRotation => false,
    }
}

pub fn warnings(node: &LocalNode) -> Result<Vec<Warning>, Error> {
    let now = node.now()?;
    let warn = |job: v1::Job| {
        let problem = match job.state() {
            JobState::Failed => "has failed",
            _ if now.0 < job.updated_millis + STUCK_MILLIS => return None,
            JobState::Running => "makes no progress",
            JobState::Paused => "is still paused",
            JobState::Unspecified | JobState::Succeeded | JobState::Canceled => return None,
        };
        let v1::Job { id, tenant, .. } = &job;
        let action = format!(
            "see `pacsvault cluster job show {id} --tenant {tenant}`, then resume or cancel it"
        );
        Some(Warning::new(
            ErrorCode::JobIncomplete,
            format!("the {} job {id} {problem}", kind_name(job.kind())),
            action,
        ))
    };
    Ok(jobs::all(node.view()?.as_ref())?
        .into_iter()
        .filter_map(warn)
        .take(WARNINGS_MAX)
        .collect())
}

/// Describes the drains and the latest key rotation as jobs.
fn cluster_operations(view: &dyn View, layout: &Layout) -> Result<Vec<v1::Job>, Error> {
    let describe = |id: String, kind: JobKind, remaining: u64| {
        let state = if remaining == 0 {
            JobState::Succeeded
        } else {
            JobState::Running
        };
        v1::Job {
            id,
            kind: kind.into(),
            state: state.into(),
            remaining,
            ..v1::Job::default()
        }
    };
    let totals = repair::totals_by_volume(&repair::groups(view)?);
    let shard_count = |volume| totals.get(&volume).map_or(0, |totals| totals.stripes);
    let mut operations = Vec::new();
    for node in layout
        .nodes
        .values()
        .filter(|node| node.state != NodeState::Removed)
    {
        let volumes = layout
            .volumes
            .values()
            .filter(|volume| volume.node == node.id);
        if node.draining {
            operations.push(describe(
                format!("drain-{}", node.name),
                JobKind::Drain,
                volumes.map(|volume| shard_count(volume.id)).sum(),
            ));
        } else {
            for volume in
                volumes.filter(|volume| volume.draining && volume.state != VolumeState::Fenced)
            {
                operations.push(describe(
                    format!("drain-{}", volume.id),
                    JobKind::Drain,
                    shard_count(volume.id),
                ));
            }
        }
    }
    let mut usage = key_usage(view)?;
    if let Some((generation @ 2.., done)) = usage.pop_last() {
        operations.push(v1::Job {
            done,
            ..describe(
                format!("key-rotation-{generation}"),
                JobKind::KeyRotation,
                usage.values().sum(),
            )
        });
    }
    Ok(operations)
}
