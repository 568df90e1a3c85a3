//! The actors that act on stored studies: they resend them, reject images, and change patients.

use std::time::Duration;

use anyhow::Result;
use rand::{RngExt, seq::IndexedRandom};

use super::{actor::Actor, viewer};
use crate::{
    clients::hl7,
    instance::{self, Instance},
    record::{Operation, Study},
    site::Source,
};

const RESEND_INTERVAL: Duration = Duration::from_secs(20);
/// The number of new instances for each one that is sent again.
const NEW_INSTANCES_PER_RESEND: u32 = 8;
const REJECTION_INTERVAL: Duration = Duration::from_secs(15);
const PATIENT_CHANGE_INTERVAL: Duration = Duration::from_secs(6);
const MERGE_SHARE: f64 = 0.4;
/// Without a limit, one patient attracts most studies and has dozens of unrelated names.
const CHANGES_PER_PATIENT_MAX: usize = 6;

/// Sends the studies of other sites again, with their original demographics and rejected images.
pub async fn resend_studies(mut actor: Actor<'_>) -> Result<()> {
    let site = actor.site;
    let is_only_site = actor.config.sites.len() == 1;
    let mut rest = Duration::ZERO;
    while actor.rest(rest.max(RESEND_INTERVAL)).await {
        let Some(study) = actor.choose_study(|study| is_only_site || study.site != site.name)?
        else {
            continue;
        };
        // Sending a lost instance again would hide the loss, so find out which ones are present.
        let reading = viewer::open(site, Source::Retrieval(&site.dimse), &study).await?;
        let mut transfer = site.modality.transfer();
        rest = Duration::ZERO;
        for number in 1..=study.instance_count {
            let uid = instance::image_uid(&study, number);
            let is_present = reading.instances.iter().any(|seen| seen.uid == uid);
            let is_rejected = site
                .ledger
                .history()?
                .instance(&study, &uid)
                .is_some_and(|sent| sent.rejection.is_some());
            if actor.is_running() && (is_present || is_rejected) {
                let image = Instance::image(&study, number);
                let operation = if is_present {
                    Operation::Resend { instance: uid }
                } else {
                    Operation::ResendRejected { instance: uid }
                };
                if site
                    .perform(operation, transfer.store(&image))
                    .await?
                    .is_err()
                {
                    break;
                }
                rest += actor.instance_interval * NEW_INSTANCES_PER_RESEND;
            }
        }
        transfer.release().await;
    }
    Ok(())
}

pub async fn reject_images(mut actor: Actor<'_>) -> Result<()> {
    let site = actor.site;
    while actor.rest(REJECTION_INTERVAL).await {
        if let Some(study) = actor.choose_study(|_| true)?
            && let Some(instance) = choose_image(&mut actor, &study)?
        {
            let note = Instance::rejection_note(&study, &instance);
            let operation = Operation::Reject {
                study: study.uid,
                instance,
            };
            let mut transfer = site.modality.transfer();
            site.perform(operation, transfer.store(&note)).await?.ok();
            transfer.release().await;
        }
    }
    Ok(())
}

pub async fn change_patients(mut actor: Actor<'_>) -> Result<()> {
    let site = actor.site;
    while let Some(address) = &site.endpoints.hl7
        && actor.rest(PATIENT_CHANGE_INTERVAL).await
    {
        let Some(mut patient) = actor.choose_patient()? else {
            continue;
        };
        if site.ledger.history()?.change_count(&patient) >= CHANGES_PER_PATIENT_MAX {
            continue;
        }
        let mut source = None;
        let operation = if actor.rng.random_bool(MERGE_SHARE)
            && let Some(other) = actor.choose_patient()?
            && other.id != patient.id
            && !site.ledger.history()?.is_merge_target(&other)
        {
            source = Some(other.id.clone());
            Operation::Merge {
                source: other.id,
                patient: patient.clone(),
            }
        } else {
            patient.name = actor.new_name();
            Operation::Update {
                patient: patient.clone(),
            }
        };
        let request = hl7::send(actor.config, address, &patient, source.as_deref());
        site.perform(operation, request).await?.ok();
    }
    Ok(())
}

/// Chooses a visible image other than the first, so that the study remains retrievable.
fn choose_image(actor: &mut Actor<'_>, study: &Study) -> Result<Option<String>> {
    let history = actor.site.ledger.history()?;
    let visible = history.required_instances(study, history.position);
    let candidates = visible.get(1..).unwrap_or_default();
    Ok(candidates.choose(&mut actor.rng).copied().cloned())
}
