//! A viewer, which opens studies and their priors, and checks them immediately.

use std::time::Duration;

use anyhow::Result;
use rand::{RngExt, seq::IndexedRandom};

use super::actor::Actor;
use crate::{
    check::study::{Reading, check_patient, check_reading},
    clients::archive::Archive,
    ledger::now_ms,
    record::{FindingKind, Operation, Study},
    site::{Site, Source},
};

const REST_MIN: Duration = Duration::from_secs(2);
/// How long a study may lack an acknowledged instance whose gateway has failed.
const VISIBILITY_DELAY_MAX_MS: u64 = 15_000;
/// The share of studies that are opened with DICOMweb, in a site that has it.
const WEB_SHARE: f64 = 0.7;

pub async fn open_studies(mut actor: Actor<'_>) -> Result<()> {
    let site = actor.site;
    let mut read_count = 0;
    // The viewer reads about as many instances as the modalities of its site store.
    while actor
        .rest(REST_MIN.max(actor.instance_interval * read_count))
        .await
    {
        let Some(study) = actor.choose_study(|_| true)? else {
            continue;
        };
        let web = site
            .web
            .as_ref()
            .filter(|_| actor.rng.random_bool(WEB_SHARE));
        let archive = web.unwrap_or(&site.dimse);
        let priors = find_priors(site, archive, &study).await?;
        read_count = 0;
        for study in [&study].into_iter().chain(priors.choose(&mut actor.rng)) {
            if actor.is_running() {
                let reading = open(site, Source::Retrieval(archive), study).await?;
                read_count += u32::try_from(reading.instances.len())?;
            }
        }
    }
    Ok(())
}

/// Retrieves and checks a study. The report decides later whether a stale answer was allowed.
pub async fn open(site: &Site<'_>, source: Source<'_>, study: &Study) -> Result<Reading> {
    let visible_until_ms = now_ms().saturating_sub(VISIBILITY_DELAY_MAX_MS);
    let reading = site.read_study(source, study).await?;
    let history = site.ledger.history()?;
    let mut discrepancies = check_reading(&history, study, &reading);
    discrepancies.retain(|found| {
        found.kind != FindingKind::Lost
            || !history.was_arriving(study, &found.subject, visible_until_ms, reading.began)
    });
    drop(history);
    for mut discrepancy in discrepancies {
        if discrepancy.is_stale {
            discrepancy.kind = FindingKind::StaleRead;
        }
        site.record_finding(discrepancy)?;
    }
    Ok(reading)
}

/// Searches for the other studies of a patient. The search index is allowed to lag.
async fn find_priors(site: &Site<'_>, archive: &Archive, current: &Study) -> Result<Vec<Study>> {
    let began = site.ledger.history()?.position;
    let search = archive.find_studies(&current.patient);
    let matches = site.perform(Operation::Find, search).await?;
    let history = site.ledger.history()?;
    let mut priors = Vec::new();
    for observed in matches.unwrap_or_default() {
        let Some(study) = history
            .studies
            .iter()
            .rfind(|study| study.uid == observed.uid)
        else {
            continue;
        };
        if let Some(discrepancy) = check_patient(&history, study, &observed, began)
            && !discrepancy.is_stale
        {
            site.record_finding(discrepancy)?;
        }
        if study.uid != current.uid {
            priors.push(study.clone());
        }
    }
    Ok(priors)
}
