//! Checks that every endpoint works and serves the same test tenant, before a run starts.
//!
//! Nothing is written until every site has shown a tenant without other patients. Each site then
//! stores a probe study, which the other interfaces must return. The HL7 probe is harmless in a
//! wrong tenant, because the archive discards an update for an unknown patient.
//!
//! Probe requests are not recorded, so a configuration error does not affect the verdict.

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;

use super::actor::{Actor, PATIENT_ID_PREFIX};
use crate::{
    clients::{health, hl7},
    exam::Exam,
    instance::{Instance, Observation},
    record::Study,
    site::{Site, Source, unique_id},
};

/// Results in the smallest study, which has two images.
const PROBE_SCALE: f64 = 0.0;

/// Takes one actor for each site.
pub async fn check(mut actors: Vec<Actor<'_>>) -> Result<()> {
    for Actor { site, .. } in &actors {
        let result = site.dimse.has_only_patients(PATIENT_ID_PREFIX).await;
        ensure!(
            result.with_context(|| failure(site, "dicom"))?,
            "refusing to run: the tenant in site {} has patients whose ID does not begin with \
             {PATIENT_ID_PREFIX}; move the peer to an empty test tenant",
            site.name
        );
    }
    let first = actors[0].site;
    try_join_all(actors.iter_mut().map(|actor| check_site(actor, first))).await?;
    Ok(())
}

async fn check_site(actor: &mut Actor<'_>, first: &Site<'_>) -> Result<()> {
    let site = actor.site;
    let study = actor.new_study(Exam::Ct, PROBE_SCALE, None)?;
    site.ledger.sync().await?;
    let result = store_probe(site, &study).await;
    result.with_context(|| failure(site, "dicom"))?;
    let sources = [
        ("dicom", Some(Source::Retrieval(&first.dimse))),
        ("web", site.web.as_ref().map(Source::Retrieval)),
        ("grpc", site.grpc.as_ref().map(Source::Grpc)),
    ];
    for (setting, source) in sources {
        if let Some(source) = source {
            let result = read_probe(source, &study).await;
            result.with_context(|| failure(site, setting))?;
        }
    }
    if let Some(address) = &site.endpoints.hl7 {
        let result = update_probe(actor, address, &study).await;
        result.with_context(|| failure(site, "hl7"))?;
    }
    if let Some(bucket) = &site.bucket {
        let test_id = site.ledger.history()?.test_id.clone();
        let key = format!("workload-{test_id}/probe-{}", unique_id());
        let result = bucket.put(&key, None, "probe").await;
        result.with_context(|| failure(site, "s3"))?;
    }
    if !site.endpoints.health_command.is_empty() {
        let result = health::query(&site.endpoints.health_command, &actor.config.dir).await;
        result.with_context(|| failure(site, "health_command"))?;
    }
    Ok(())
}

/// Stores two images, and rejects the second.
async fn store_probe(site: &Site<'_>, study: &Study) -> Result<()> {
    let kept = Instance::image(study, 1);
    let rejected = Instance::image(study, 2);
    let mut transfer = site.modality.transfer();
    transfer.store(&kept).await.context("C-STORE failed")?;
    transfer.store(&rejected).await.context("C-STORE failed")?;
    let result = transfer.commit(study, &[kept.uid]).await;
    result.context("storage commitment failed (the peer needs `commit`, and no address)")?;
    let note = Instance::rejection_note(study, &rejected.uid);
    let mut transfer = site.modality.transfer();
    let result = transfer.store(&note).await;
    transfer.release().await;
    result.context("a rejection note failed (the peer needs `reject`, the gateway `reconciler`)")
}

async fn read_probe(source: Source<'_>, study: &Study) -> Result<Observation> {
    const ABSENT: &str = "cannot read the probe study (all endpoints must serve the same tenant)";
    let mut received = Vec::new();
    source.read(study, &mut received).await.context(ABSENT)?;
    ensure!(
        received.len() <= 1,
        "a rejected image is visible; dicom.expose_quality_rejections must be false"
    );
    received.pop().context(ABSENT)
}

async fn update_probe(actor: &mut Actor<'_>, address: &str, study: &Study) -> Result<()> {
    let mut patient = study.patient.clone();
    patient.name = actor.new_name();
    hl7::send(actor.config, address, &patient, None).await?;
    let observed = read_probe(Source::Retrieval(&actor.site.dimse), study).await?;
    ensure!(
        observed.patient == patient,
        "an update had no effect; check that the HL7 peer belongs to the test tenant"
    );
    Ok(())
}

fn failure(site: &Site<'_>, setting: &str) -> String {
    format!("cannot use sites.{}.{setting}", site.name)
}
