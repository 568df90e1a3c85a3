//! The presentation of the health report. This module does not evaluate any check.
//!
//! # Invariants
//!
//! - A status that is missing, or that this version does not know, is never presented as OK.

use pacsvault_model::{
    samples::PERIOD_S,
    wire::v1::{
        GatewayHealth, HealthCheck, HealthReport, HealthStatus, LinkHealth, Samples, SiteHealth,
        Warning,
    },
};
use serde_json::{Value, json};

use crate::text::time_text;

/// Returns the name of a status in JSON output.
pub fn status_name(status: HealthStatus) -> &'static str {
    match status {
        HealthStatus::Ok => "ok",
        HealthStatus::Unspecified | HealthStatus::Unknown => "unknown",
        HealthStatus::Warning => "warning",
        HealthStatus::Critical => "critical",
    }
}

/// The checks that do not pass, in the order of the report.
///
/// One failure, such as a missing leader, can prevent the evaluation of most other checks. Those
/// checks are then only named, so that they do not obscure the cause.
pub struct Problems<'a> {
    /// The checks that found a problem or, if there are none, those that could not be evaluated.
    pub primary: Vec<&'a HealthCheck>,
    /// The remaining checks that could not be evaluated.
    pub unevaluated: Vec<&'a HealthCheck>,
}

impl<'a> Problems<'a> {
    pub fn from_report(report: &'a HealthReport) -> Self {
        let (mut primary, mut unevaluated): (Vec<_>, Vec<_>) = report
            .checks
            .iter()
            .filter(|check| check.status() != HealthStatus::Ok)
            .partition(|check| check.status() >= HealthStatus::Warning);
        if primary.is_empty() {
            primary.append(&mut unevaluated);
        }
        Self {
            primary,
            unevaluated,
        }
    }
}

/// Returns the output of `pacsvault health --json`.
pub fn json(report: &HealthReport) -> Value {
    let headline = report.headline.clone().unwrap_or_default();
    let work_item =
        |item: &Warning| json!({"code": item.code, "message": item.message, "action": item.action});
    let amounts = |samples: &Option<Samples>| samples.clone().unwrap_or_default().amounts;
    json!({
        "status": status_name(report.status()),
        "cause": headline.cause,
        "effect": headline.effect,
        "next_step": non_empty(&headline.next_step),
        "work_items": Value::from_iter(report.work_items.iter().map(work_item)),
        "activity": {
            "period_s": PERIOD_S,
            "stores": amounts(&report.stores),
            "reads": amounts(&report.reads),
            "repaired_bytes": amounts(&report.repaired_bytes),
        },
        "evaluated_by": non_empty(&report.evaluated_by),
        "maintenance": report.maintenance,
        "survives_site_loss": report.survives_site_loss,
        "sites": Value::from_iter(report.sites.iter().map(site_json)),
        "checks": Value::from_iter(report.checks.iter().map(check_json)),
        "links": Value::from_iter(report.links.iter().map(link_json)),
        "gateways": Value::from_iter(report.gateways.iter().map(gateway_json)),
    })
}

fn site_json(site: &SiteHealth) -> Value {
    json!({
        "site": site.site,
        "can_store": site.can_store,
        "can_read": site.can_read,
    })
}

fn check_json(check: &HealthCheck) -> Value {
    json!({
        "name": check.name,
        "status": status_name(check.status()),
        "summary": check.summary,
        "details": check.details,
        "impact": non_empty(&check.impact),
        "next_step": non_empty(&check.next_step),
        "runbook": check.runbook,
        "caused_by": non_empty(&check.caused_by),
    })
}

fn link_json(link: &LinkHealth) -> Value {
    json!({
        "from_site": link.from_site,
        "to_site": link.to_site,
        "status": status_name(link.status()),
        "round_trip_us": link.round_trip_micros,
        "throughput_bytes_per_s": link.throughput_bytes_per_s,
        "problem": non_empty(&link.problem),
    })
}

/// Returns the JSON form of one gateway.
pub fn gateway_json(gateway: &GatewayHealth) -> Value {
    json!({
        "name": gateway.name,
        "site": non_empty(&gateway.site),
        "status": status_name(gateway.status()),
        "ready": gateway.ready,
        "version": non_empty(&gateway.binary_version),
        "keyring_generation": gateway.keyring_generation,
        "certificate_expires": gateway.certificate_expiry_millis.map(time_text),
        "heartbeat_age_ms": gateway.heartbeat_age_millis,
        "problem": non_empty(&gateway.problem),
    })
}

fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}
