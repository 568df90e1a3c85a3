//! A modality, which sends each instance once and then requests storage commitment.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use futures::{StreamExt, TryStreamExt, channel::mpsc};
use rand::RngExt;

use super::actor::Actor;
use crate::{
    check::study::Discrepancy,
    clients::modality::{NO_SUCH_INSTANCE, RESOURCE_LIMITATION, Transfer},
    exam::Exam,
    instance::Instance,
    record::{FindingKind, Operation, Outcome, Study},
    site::Site,
};

const RETURNING_PATIENT_SHARE: f64 = 0.4;
/// The number of commitment requests in progress. One more can wait, and further ones are skipped.
const COMMITMENTS_MAX: usize = 8;
/// Limits the idle time after a failure, because it counts toward the pause.
const FAILURE_DELAY_MAX: Duration = Duration::from_secs(1);

struct SentStudy<'a> {
    study: Study,
    transfer: Transfer<'a>,
    acknowledged: Vec<String>,
}

/// Runs one of the `modality_count` modalities of a site.
pub async fn acquire_studies(mut actor: Actor<'_>, modality_count: u32) -> Result<()> {
    let site = actor.site;
    let interval = actor.instance_interval * modality_count;
    let (mut sender, receiver) = mpsc::channel(0);
    let acquisition = async move {
        while actor.is_running() {
            let sent = send_study(&mut actor, interval).await?;
            if !sent.acknowledged.is_empty()
                && let Err(full) = sender.try_send(sent)
            {
                full.into_inner().transfer.release().await;
            }
        }
        Ok(())
    };
    let commitment = receiver
        .map(Ok)
        .try_for_each_concurrent(COMMITMENTS_MAX, |sent| commit(site, sent));
    futures::try_join!(acquisition, commitment).map(drop)
}

async fn send_study<'a>(actor: &mut Actor<'a>, interval: Duration) -> Result<SentStudy<'a>> {
    let site = actor.site;
    let exam = Exam::choose(&mut actor.rng);
    let patient = if actor.rng.random_bool(RETURNING_PATIENT_SHARE) {
        actor.choose_patient()?
    } else {
        None
    };
    let study = actor.new_study(exam, actor.scale, patient)?;
    let mut transfer = site.modality.transfer();
    let mut acknowledged = Vec::new();
    for number in 1..=study.instance_count {
        let started_at = Instant::now();
        let image = Instance::image(&study, number);
        let operation = Operation::Store(image.to_record(&study));
        let answer = site.perform(operation, transfer.store(&image)).await?;
        let mut delay = interval.saturating_sub(started_at.elapsed());
        match answer {
            Ok(()) => acknowledged.push(image.uid),
            Err(_) => delay = delay.min(FAILURE_DELAY_MAX),
        }
        if !actor.wait(delay).await {
            break;
        }
    }
    Ok(SentStudy {
        study,
        transfer,
        acknowledged,
    })
}

async fn commit(site: &Site<'_>, sent: SentStudy<'_>) -> Result<()> {
    let study = &sent.study;
    let mut failures = Vec::new();
    let request = async {
        failures = sent.transfer.commit(study, &sent.acknowledged).await?;
        // The archive does not commit an instance that was rejected in the meantime.
        let history = site.ledger.history()?;
        let required = history.required_instances(study, history.position);
        failures.retain(|(uid, _)| required.contains(&uid));
        if let Some((_, reason)) = failures
            .iter()
            .find(|(_, reason)| *reason != RESOURCE_LIMITATION)
        {
            bail!(
                "{} instances were not committed, with reason {reason:04X}",
                failures.len()
            );
        }
        Ok(if failures.is_empty() {
            Outcome::Ok
        } else {
            Outcome::Refused
        })
    };
    let operation = Operation::Commit {
        study: study.uid.clone(),
    };
    site.perform_with(operation, request, Outcome::clone)
        .await?
        .ok();
    for (uid, reason) in failures {
        if reason == NO_SUCH_INSTANCE {
            let detail = "storage commitment reported that the instance does not exist";
            site.record_finding(Discrepancy::new(FindingKind::Lost, &uid, detail))?;
        }
    }
    Ok(())
}
