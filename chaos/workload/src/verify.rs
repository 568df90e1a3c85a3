//! Reads everything that the cluster has acknowledged, and records what is lost or wrong.
//!
//! Errors and outdated answers are retried for a limited time, because the search index can lag and
//! a site may just have reconnected. An answer that was never correct is a finding immediately.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::Result;
use futures::{StreamExt, TryStreamExt, future::try_join_all, stream};
use indicatif::ProgressBar;

use crate::{
    check::study::{Discrepancy, check_reading},
    clients::s3,
    config::Config,
    ledger::{Ledger, now_ms},
    record::{FindingKind, Record, Study, Verification},
    site::{Site, Source},
};

const CONCURRENT_STUDIES: usize = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// After this many failed reads in a row, the rest of a site's reads fail without an attempt. Each
/// could otherwise take as long as the timeout.
const CONSECUTIVE_FAILURES_MAX: usize = 12;

pub struct VerifyOptions {
    /// The sites through which to read. An empty list selects all of them.
    pub sites: Vec<String>,
    pub label: String,
    pub retry_for: Duration,
}

struct Verifier<'a> {
    site: &'a Site<'a>,
    retry_for: Duration,
    /// The distinct findings of all sites.
    findings: &'a RefCell<BTreeSet<(FindingKind, String)>>,
    consecutive_failures: Cell<usize>,
}

/// Appends a verification and its findings to the ledger. A run may be active at the same time.
pub async fn verify(
    config: &Config,
    ledger: &Ledger,
    options: VerifyOptions,
    progress: &ProgressBar,
) -> Result<()> {
    config.check_sites(&options.sites)?;
    let mut sites = Site::all(config, ledger)?;
    sites.retain(|site| {
        options.sites.is_empty() || options.sites.iter().any(|name| name == site.name)
    });
    let start_ms = now_ms();
    let instances = ledger.history()?.acknowledged_instances;
    let studies = Vec::from_iter(ledger.history()?.stored_studies().cloned());
    let total = studies.len() * sites.len();
    let on_study = || {
        progress.inc(1);
        progress.set_message(format!(
            "Verifying: {} of {total} reads",
            progress.position()
        ));
    };
    let findings = RefCell::default();
    let verifiers = sites.iter().map(|site| Verifier {
        site,
        retry_for: options.retry_for,
        findings: &findings,
        consecutive_failures: Cell::new(0),
    });
    try_join_all(verifiers.map(|verifier| verifier.run(&studies, &on_study))).await?;
    ledger.append(Record::Verification(Verification {
        label: options.label,
        start_ms,
        end_ms: now_ms(),
        sites: sites.iter().map(|site| site.name.to_owned()).collect(),
        instances,
        findings: findings.into_inner().len(),
    }))?;
    ledger.sync().await
}

impl Verifier<'_> {
    async fn run(self, studies: &[Study], on_study: &dyn Fn()) -> Result<()> {
        let site = self.site;
        stream::iter(studies)
            .map(|study| self.verify_study(study))
            .buffer_unordered(CONCURRENT_STUDIES)
            .map_ok(|()| on_study())
            .try_collect::<()>()
            .await?;
        site.dimse.close().await;
        if let Some(bucket) = &site.bucket {
            let keys = s3::keys(&site.ledger.history()?.test_id);
            for key in &keys {
                // The linearizability check validates the value.
                let attempt = async || {
                    let error = site.read_key(bucket, key).await?.err();
                    Ok(Vec::from_iter(error.map(|error| unreadable(key, &error))))
                };
                self.settle("S3", key, attempt).await?;
            }
        }
        Ok(())
    }

    async fn verify_study(&self, study: &Study) -> Result<()> {
        let site = self.site;
        for (method, source) in [
            ("C-GET", Source::Retrieval(&site.dimse)),
            ("C-FIND", Source::Search(&site.dimse)),
        ] {
            let attempt = async || {
                let reading = site.read_study(source, study).await?;
                let mut found = check_reading(&*site.ledger.history()?, study, &reading);
                found.extend(reading.error.map(|error| unreadable(&study.uid, &error)));
                Ok(found)
            };
            self.settle(method, &study.uid, attempt).await?;
        }
        Ok(())
    }

    /// Repeats a read until its result is final, and records the discrepancies that remain.
    async fn settle(
        &self,
        method: &str,
        subject: &str,
        attempt: impl AsyncFn() -> Result<Vec<Discrepancy>>,
    ) -> Result<()> {
        let is_error = |found: &Discrepancy| found.kind == FindingKind::Unreadable;
        let started_at = Instant::now();
        let mut found = vec![unreadable(
            subject,
            "not attempted, because the site fails every read",
        )];
        while self.consecutive_failures.get() < CONSECUTIVE_FAILURES_MAX {
            found = attempt().await?;
            let can_improve =
                !found.is_empty() && found.iter().all(|found| found.is_stale || is_error(found));
            // After the first finding, further waiting cannot change the verdict.
            if !can_improve
                || !self.findings.borrow().is_empty()
                || started_at.elapsed() >= self.retry_for
            {
                break;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let has_failed = found.iter().any(is_error);
        self.consecutive_failures
            .update(|count| if has_failed { count + 1 } else { 0 });
        for mut discrepancy in found {
            let key = (discrepancy.kind, discrepancy.subject.clone());
            self.findings.borrow_mut().insert(key);
            discrepancy.detail = format!("{method}: {}", discrepancy.detail);
            self.site.record_finding(discrepancy)?;
        }
        Ok(())
    }
}

fn unreadable(subject: &str, error: &str) -> Discrepancy {
    Discrepancy::new(FindingKind::Unreadable, subject, error)
}
