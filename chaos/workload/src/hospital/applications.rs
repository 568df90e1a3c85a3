//! The actors that use neither DICOM nor HL7: gRPC and S3 applications, and a health monitor.

use std::time::{Duration, Instant};

use anyhow::Result;
use rand::RngExt;

use super::{actor::Actor, viewer};
use crate::{
    check::health::SAMPLE_INTERVAL_MS,
    clients::{
        health,
        s3::{self, Version},
    },
    exam::Exam,
    instance::Instance,
    ledger::millis,
    record::{HealthSample, HealthStatus, Operation, Outcome, Record},
    site::{Source, unique_id},
};

const GRPC_INTERVAL: Duration = Duration::from_secs(10);
/// The gRPC application stores a few small images, as a post-processing service does.
const GRPC_SCALE: f64 = 0.003;
const S3_INTERVAL: Duration = Duration::from_secs(1);

pub async fn use_grpc(mut actor: Actor<'_>) -> Result<()> {
    let site = actor.site;
    while let Some(client) = &site.grpc
        && actor.rest(GRPC_INTERVAL).await
    {
        let patient = actor.choose_patient()?;
        let study = actor.new_study(Exam::Radiograph, GRPC_SCALE, patient)?;
        let mut is_stored = false;
        for number in (1..=study.instance_count).take_while(|_| actor.is_running()) {
            let image = Instance::image(&study, number);
            let operation = Operation::GrpcStore(image.to_record(&study));
            is_stored |= site.perform(operation, client.store(&image)).await?.is_ok();
        }
        if is_stored {
            viewer::open(site, Source::Grpc(client), &study).await?;
        }
    }
    Ok(())
}

pub async fn use_s3(mut actor: Actor<'_>) -> Result<()> {
    let site = actor.site;
    let keys = s3::keys(&site.ledger.history()?.test_id);
    let value_of = |version: &Option<Version>| Some(version.as_ref()?.value.clone());
    while let Some(bucket) = &site.bucket
        && actor.rest(S3_INTERVAL).await
    {
        let key = &keys[actor.rng.random_range(..keys.len())];
        let operation = Operation::S3Get { key: key.clone() };
        let head = site.perform_with(operation, bucket.head(key), |version| {
            Outcome::Value(value_of(version))
        });
        // The rest gives another site the chance to write first.
        if let Ok(version) = head.await?
            && actor.rest(S3_INTERVAL).await
        {
            let value = unique_id();
            let operation = Operation::S3Put {
                key: key.clone(),
                expected: value_of(&version),
                value: value.clone(),
            };
            let put = bucket.put(key, version.as_ref(), &value);
            if site
                .perform_with(operation, put, Outcome::clone)
                .await?
                .is_ok()
            {
                site.read_key(bucket, key).await?.ok();
            }
        }
    }
    Ok(())
}

pub async fn monitor_health(mut actor: Actor<'_>) -> Result<()> {
    let site = actor.site;
    let command = &site.endpoints.health_command;
    let mut delay_ms = 0;
    while !command.is_empty() && actor.wait(Duration::from_millis(delay_ms)).await {
        let started_at = Instant::now();
        let answer = health::query(command, &actor.config.dir).await;
        let (status, checks) = answer.unwrap_or((HealthStatus::NoAnswer, Vec::new()));
        let duration_ms = millis(started_at.elapsed());
        site.ledger.append(Record::Health(HealthSample {
            site: site.name.to_owned(),
            duration_ms,
            status,
            checks,
        }))?;
        delay_ms = SAMPLE_INTERVAL_MS.saturating_sub(duration_ms);
    }
    Ok(())
}
