//! Jobs. A job is a stored list of commands, its *steps*, which the leader has executed one by one.
//!
//! # Invariants
//!
//! - A step takes effect in the log entry that records it as done, so it is executed at most once and
//!   a new leader continues with the next one. A task runs outside the state machine instead, and must
//!   be safe to repeat.
//! - A step is checked like any other command, when it is executed. A failed step does not stop the
//!   others.
//! - Error messages come from the leader's reports, so that they are equal on all replicas during an
//!   upgrade.

use pacsvault_model::{
    catalog::{
        Command, Error, Rejection, View,
        approval::check,
        audit::AccessEvent,
        command::GovernanceCommand,
        jobs::{kind_name, state_name},
        removal::{Removal, RemovalMode},
    },
    config::ClusterConfig,
    ids::{ObjectScope, Tenant, WallMillis},
    policy::check_label,
    wire::{
        decode_framed, encode_framed, parse, parse_fixed,
        v1::{self, JobState, job_task},
    },
};

use crate::{
    approval,
    audit::AuditEvent,
    context::{CommandError, not_allowed},
    keys,
    objects::object_count,
    overlay::Overlay,
    tables::{Table, delete_prefix, read_message, scan_messages, scan_prefix},
    txn::Txn,
};

/// The most jobs that are kept for a tenant. A new job replaces the oldest one that has ended.
const TENANT_JOBS_MAX: usize = 256;

/// The most failures that the record of a job describes.
const FAILURES_MAX: usize = 10;

/// Returns all jobs in the order of their start.
pub fn all(view: &dyn View) -> Result<Vec<v1::Job>, Error> {
    let mut jobs: Vec<v1::Job> = scan_messages(view, Table::Job.key(&[]), usize::MAX)?;
    jobs.sort_by_key(|job| job.index);
    Ok(jobs)
}

/// Returns whether any job is running.
pub fn any_running(view: &dyn View) -> Result<bool, Error> {
    Ok(!scan_prefix(view, Table::RunningJob.key(&[]), 1)?.is_empty())
}

/// Returns the job with this ID.
pub fn get(view: &dyn View, id: &str) -> Result<Option<v1::Job>, Error> {
    read_message(view, &Table::Job.key(&[id.as_bytes()]))
}

/// Returns up to `limit` steps that have not succeeded, starting at the position `from`.
pub fn steps(
    view: &dyn View,
    id: &str,
    from: u32,
    limit: usize,
) -> Result<Vec<(u32, Command)>, Error> {
    let (prefix, end) = keys::prefix_range(steps_prefix(id));
    let parse_row = |(row, value): &(Vec<u8>, Vec<u8>)| {
        let position = u32::from_be_bytes(parse_fixed("position", &row[prefix.len()..])?);
        let message: v1::Command = decode_framed("job step", value)?;
        Ok((position, parse("step", Some(message))?))
    };
    view.scan(&step_row(id, from), &end, limit)?
        .iter()
        .map(parse_row)
        .collect()
}

pub(crate) fn start(
    txn: &mut Txn<'_, '_>,
    config: &ClusterConfig,
    id: &str,
    kind: v1::JobKind,
    steps: &[Command],
) -> Result<(), CommandError> {
    check_label("id", id).map_err(not_allowed)?;
    let tenant = check(steps)?.ok_or_else(|| not_allowed("a job must belong to a tenant"))?;
    if get(txn.overlay, id)?.is_some() {
        return Ok(());
    }
    steps
        .iter()
        .try_for_each(|step| admit(txn, config, tenant, step))?;
    make_room(txn, tenant)?;

    let detail = format!("{id} {}", kind_name(kind));
    txn.record(AuditEvent::new(
        "start-job",
        Some(ObjectScope::for_tenant(tenant)),
        detail.as_str(),
    ));
    for (position, step) in (0..).zip(steps) {
        txn.overlay.put(
            step_row(id, position),
            encode_framed(&v1::Command::from(step)),
        );
        // A node or a gateway performs a task in its own name, so the study needs a record of the caller.
        match step.governance() {
            Some(GovernanceCommand::Task(study, job_task::Kind::Send(send))) => {
                let export = AccessEvent {
                    action: "export".to_owned(),
                    scopes: vec![study.clone()],
                    recipient: format!("ae/{}", send.peer),
                    ..AccessEvent::default()
                };
                txn.audit.record_access(txn.overlay, txn.context, &export)?;
            }
            Some(GovernanceCommand::Task(study, _)) => txn.record(AuditEvent::new(
                "start-job",
                Some(study.clone()),
                detail.as_str(),
            )),
            _ => {}
        }
    }
    let caller = txn.context.origin.authenticated_subject();
    let job = v1::Job {
        id: id.to_owned(),
        tenant: tenant.to_string(),
        kind: kind.into(),
        state: JobState::Running.into(),
        origin: Some(txn.context.origin.into()),
        requested_by: txn.context.requested_by.unwrap_or(&caller).to_owned(),
        approved_by: txn.context.requested_by.map(|_| caller),
        index: txn.context.index.0,
        started_millis: txn.context.time.0,
        updated_millis: txn.context.time.0,
        remaining: steps.len() as u64,
        ..v1::Job::default()
    };
    store(txn.overlay, &job);
    Ok(())
}

pub(crate) fn set_state(
    txn: &mut Txn<'_, '_>,
    tenant: &Tenant,
    id: &str,
    state: JobState,
) -> Result<(), CommandError> {
    let mut job = get(txn.overlay, id)?
        .filter(|job| job.tenant == tenant.as_str())
        .ok_or_else(|| Rejection::NotFound(format!("job {id}")))?;
    match (job.state(), state) {
        (current, _) if current == state => return Ok(()),
        (JobState::Running, JobState::Paused) => {}
        (JobState::Paused | JobState::Failed, JobState::Running) => {
            job.resumptions = job.resumptions.wrapping_add(1);
            job.cursor = 0;
            job.current = None;
            job.failures.clear();
        }
        (JobState::Running | JobState::Paused | JobState::Failed, JobState::Canceled) => {
            delete_prefix(txn.overlay, steps_prefix(id))?
        }
        (current, _) => {
            return Err(not_allowed(format!(
                "cannot change job {id} from {} to {}",
                state_name(current),
                state_name(state)
            ))
            .into());
        }
    }
    job.set_state(state);
    job.updated_millis = txn.context.time.0;
    store(txn.overlay, &job);
    txn.record(AuditEvent::new(
        "set-job-state",
        Some(ObjectScope::for_tenant(tenant)),
        format!("{id} {}", state_name(state)),
    ));
    Ok(())
}

pub(crate) fn pause_all(overlay: &mut Overlay<'_>) -> Result<(), Error> {
    for mut job in all(overlay)? {
        if job.state() == JobState::Running {
            job.set_state(JobState::Paused);
            store(overlay, &job);
        }
    }
    Ok(())
}

/// Returns the job and the step that `advance` names, unless the command is outdated.
pub(crate) fn next_step(
    view: &dyn View,
    advance: &v1::AdvanceJob,
) -> Result<Option<(v1::Job, Command)>, CommandError> {
    let Some(job) = get(view, &advance.id)?.filter(|job| job.state() == JobState::Running) else {
        return Ok(None);
    };
    let Some((_, step)) = steps(view, &job.id, job.cursor, 1)?
        .pop()
        .filter(|(position, _)| *position == advance.position)
    else {
        return Ok(None);
    };
    if advance.report.is_none() && job.approved_by.is_some() {
        approval::check_unchanged(view, &step, job.index, WallMillis(job.started_millis))?;
    }
    Ok(Some((job, step)))
}

/// Records the report in `advance`. Without a report, the caller has executed the step.
pub(crate) fn record_progress(
    overlay: &mut Overlay<'_>,
    now: WallMillis,
    mut job: v1::Job,
    advance: &v1::AdvanceJob,
) -> Result<(), Error> {
    let report = advance.report.clone().unwrap_or_else(|| v1::StepReport {
        finished: true,
        ..v1::StepReport::default()
    });
    let earlier = job.current.take().unwrap_or_default();
    if report.finished || report.done_instances > earlier.done_instances {
        job.updated_millis = now.0;
    }
    if report.finished {
        job.cursor = advance.position + 1;
        if report.error_code.is_empty() {
            overlay.delete(step_row(&job.id, advance.position));
            job.done += 1;
            job.remaining -= 1;
        } else if job.failures.len() < FAILURES_MAX {
            job.failures.push(report.clone());
        }
        if steps(overlay, &job.id, job.cursor, 1)?.is_empty() {
            job.set_state(if job.remaining == 0 {
                JobState::Succeeded
            } else {
                JobState::Failed
            });
        }
    }
    job.current = Some(report);
    store(overlay, &job);
    Ok(())
}

/// Rejects a job at its start if `step` is certain to fail, so that the caller can correct the request
/// or ask for approval.
fn admit(
    txn: &Txn<'_, '_>,
    config: &ClusterConfig,
    tenant: &Tenant,
    step: &Command,
) -> Result<(), CommandError> {
    match step.governance() {
        Some(GovernanceCommand::Task(study, job_task::Kind::Send(send))) => {
            if config
                .peers
                .get(&send.peer)
                .is_none_or(|peer| peer.tenant != *tenant)
            {
                return Err(not_allowed(format!(
                    "tenant {tenant} has no peer {:?}; see `pacsvault gateway peer list`",
                    send.peer
                ))
                .into());
            }
            if object_count(txn.overlay, study)? == 0 {
                return Err(Rejection::NotFound(study.to_string()).into());
            }
        }
        Some(
            GovernanceCommand::Task(..)
            | GovernanceCommand::Restore(_)
            | GovernanceCommand::Revert(..)
            | GovernanceCommand::RevertStudy(..),
        ) => {}
        Some(GovernanceCommand::StartJob { .. }) => {
            return Err(not_allowed("a job cannot start another job").into());
        }
        Some(
            GovernanceCommand::Expunge(_)
            | GovernanceCommand::Remove(Removal {
                mode: RemovalMode::Expunge(_),
                ..
            }),
        ) => approval::require(txn, "expunging data")?,
        _ => approval::check_approved(txn, tenant.as_str())?,
    }
    Ok(())
}

fn make_room(txn: &mut Txn<'_, '_>, tenant: &Tenant) -> Result<(), CommandError> {
    let mut jobs = all(txn.overlay)?;
    jobs.retain(|job| job.tenant == tenant.as_str());
    if jobs.len() < TENANT_JOBS_MAX {
        return Ok(());
    }
    let ended = jobs
        .iter()
        .filter(|job| !matches!(job.state(), JobState::Running | JobState::Paused));
    let oldest = ended.min_by_key(|job| (job.state() == JobState::Failed, job.updated_millis));
    let oldest = oldest.ok_or_else(|| {
        not_allowed("too many jobs have not ended; see `pacsvault cluster job list`")
    })?;
    txn.overlay.delete(Table::Job.key(&[oldest.id.as_bytes()]));
    Ok(delete_prefix(txn.overlay, steps_prefix(&oldest.id))?)
}

fn store(overlay: &mut Overlay<'_>, job: &v1::Job) {
    overlay.put(Table::Job.key(&[job.id.as_bytes()]), encode_framed(job));
    let running = Table::RunningJob.key(&[job.id.as_bytes()]);
    if job.state() == JobState::Running {
        overlay.put(running, Vec::new());
    } else {
        overlay.delete(running);
    }
}

fn steps_prefix(id: &str) -> Vec<u8> {
    Table::JobStep.key(&[id.as_bytes(), &[0]])
}

fn step_row(id: &str, position: u32) -> Vec<u8> {
    [&steps_prefix(id)[..], &position.to_be_bytes()].concat()
}
