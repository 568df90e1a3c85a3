//! Requests the health report, and formats the parts that `health` and `status` both print.

use std::time::Duration;

use pacsvault_client::Client;
use pacsvault_health::unreachable_report;
use pacsvault_model::wire::v1::{
    GatewayHealth, Headline, HealthCheck, HealthReport, HealthStatus, LinkHealth,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use pacsvault_view::health::status_name;

use crate::{
    failure::Failure,
    output::{format_table, seconds_text, time_text},
};

/// The time after which the cluster is reported as unreachable. Monitoring systems commonly stop a
/// check command after 10 seconds.
const REPORT_TIMEOUT: Duration = Duration::from_secs(8);

pub const GATEWAY_HEADERS: [&str; 8] = [
    "GATEWAY",
    "SITE",
    "HEALTH",
    "READY",
    "HEARTBEAT",
    "VERSION",
    "KEYRING",
    "CERTIFICATE EXPIRES",
];
const LINK_HEADERS: [&str; 4] = ["LINK", "HEALTH", "ROUND TRIP", "THROUGHPUT"];

/// Returns the report of any node, or a critical report if no node provides one.
///
/// # Errors
/// Fails if the request is denied, which is no evidence of the cluster's health.
pub async fn fetch(client: &Client) -> Result<HealthReport, RequestError> {
    match tokio::time::timeout(REPORT_TIMEOUT, client.admin().check_health()).await {
        Ok(Ok(report)) => Ok(report),
        Ok(Err(error)) if error.is_denial() => Err(error),
        Ok(Err(error)) => Ok(unreachable_report(&error)),
        Err(_) => {
            let message = format!(
                "no node returned a health report within {} s (endpoints: {})",
                REPORT_TIMEOUT.as_secs(),
                client.config().endpoints.join(", ")
            );
            let error = RequestError::new(Class::Retry, ErrorCode::Unavailable, message);
            Ok(unreachable_report(&error))
        }
    }
}

/// Fails unless the health is OK.
pub fn ensure_ok(report: &HealthReport) -> Result<(), Failure> {
    if report.status() == HealthStatus::Ok {
        return Ok(());
    }
    let message = format!(
        "the health of the cluster is {}",
        status_label(report.status())
    );
    Err(Failure::new(ErrorCode::Unhealthy, message)
        .with_hint("run `pacsvault health` for the causes and the next steps"))
}

/// Summarizes the report in one line: the status, the cause and the effect.
pub fn headline(report: &HealthReport) -> String {
    let Headline { cause, effect, .. } = report.headline.clone().unwrap_or_default();
    let mut text = format!("{}: {cause} {effect}", status_label(report.status()));
    if !report.maintenance.is_empty() {
        text += &format!(" (in maintenance: {})", report.maintenance.join(", "));
    }
    text
}

pub fn check_names(checks: &[&HealthCheck]) -> String {
    let names: Vec<&str> = checks.iter().map(|check| check.name.as_str()).collect();
    names.join(", ")
}

pub fn status_label(status: HealthStatus) -> String {
    status_name(status).to_uppercase()
}

/// Formats the answer to a question for which there may be no evidence.
pub fn answer_text(answer: Option<bool>) -> &'static str {
    match answer {
        Some(true) => "yes",
        Some(false) => "NO",
        None => "unknown",
    }
}

/// Returns the tables of the gateways and the links. Each table is preceded by an empty line and
/// followed by the problems of its rows. An empty table is omitted.
pub fn topology_lines(report: &HealthReport) -> Vec<String> {
    let mut lines = Vec::new();
    if !report.gateways.is_empty() {
        let rows: Vec<_> = report.gateways.iter().map(gateway_row).collect();
        lines.push(String::new());
        lines.push(format_table(&GATEWAY_HEADERS, &rows));
    }
    for gateway in &report.gateways {
        if !gateway.problem.is_empty() {
            lines.push(format!("{}: {}", gateway.name, gateway.problem));
        }
    }
    if !report.links.is_empty() {
        let rows: Vec<_> = report.links.iter().map(link_row).collect();
        lines.push(String::new());
        lines.push(format_table(&LINK_HEADERS, &rows));
    }
    for link in &report.links {
        if !link.problem.is_empty() {
            lines.push(format!("{}: {}", link_name(link), link.problem));
        }
    }
    lines
}

pub fn gateway_row(gateway: &GatewayHealth) -> Vec<String> {
    let heartbeat = gateway
        .heartbeat_age_millis
        .map(|age_millis| format!("{} ago", seconds_text(age_millis / 1_000)));
    let generation = gateway.keyring_generation.map(|number| number.to_string());
    vec![
        gateway.name.clone(),
        or_dash(Some(gateway.site.clone())),
        status_label(gateway.status()),
        answer_text(Some(gateway.ready)).to_owned(),
        or_dash(heartbeat),
        or_dash(Some(gateway.binary_version.clone())),
        or_dash(generation),
        or_dash(gateway.certificate_expiry_millis.map(time_text)),
    ]
}

fn link_row(link: &LinkHealth) -> Vec<String> {
    let round_trip = link
        .round_trip_micros
        .map(|micros| format!("{:.1} ms", micros as f64 / 1e3));
    let throughput = link
        .throughput_bytes_per_s
        .map(|bytes_per_s| format!("{:.1} Mbit/s", bytes_per_s as f64 * 8.0 / 1e6));
    vec![
        link_name(link),
        status_label(link.status()),
        or_dash(round_trip),
        or_dash(throughput),
    ]
}

fn link_name(link: &LinkHealth) -> String {
    format!("{} -> {}", link.from_site, link.to_site)
}

fn or_dash(text: Option<String>) -> String {
    text.filter(|text| !text.is_empty())
        .unwrap_or_else(|| "-".to_owned())
}

#[cfg(test)]
pub mod tests {
    use pacsvault_model::wire::v1::SiteHealth;

    use super::*;

    /// Returns a report with a slow link and a gateway that sends no heartbeats.
    pub fn sample_report() -> HealthReport {
        let failing = HealthCheck {
            name: "links".to_owned(),
            status: HealthStatus::Warning.into(),
            summary: "A link is slow.".to_owned(),
            details: vec!["east to west carries 10 Mbit/s".to_owned()],
            impact: "Writes are slow.".to_owned(),
            next_step: "Check the network.".to_owned(),
            runbook: "docs/runbooks/slow-link.md".to_owned(),
            caused_by: String::new(),
        };
        let consequence = HealthCheck {
            name: "site-writes".to_owned(),
            summary: "Site east cannot store.".to_owned(),
            caused_by: failing.name.clone(),
            ..failing.clone()
        };
        let passing = HealthCheck {
            name: "quorum".to_owned(),
            status: HealthStatus::Ok.into(),
            ..HealthCheck::default()
        };
        HealthReport {
            status: HealthStatus::Warning.into(),
            evaluated_by: "east-1".to_owned(),
            headline: Some(Headline {
                cause: failing.summary.clone(),
                effect: "All studies are readable.".to_owned(),
                next_step: failing.next_step.clone(),
            }),
            checks: vec![failing, consequence, passing],
            sites: vec![SiteHealth {
                site: "east".to_owned(),
                can_store: Some(false),
                can_read: None,
            }],
            survives_site_loss: Some(true),
            links: vec![LinkHealth {
                from_site: "east".to_owned(),
                to_site: "west".to_owned(),
                status: HealthStatus::Warning.into(),
                round_trip_micros: Some(12_300),
                throughput_bytes_per_s: Some(1_250_000),
                problem: "the link is slow".to_owned(),
            }],
            gateways: vec![GatewayHealth {
                name: "radiology".to_owned(),
                problem: "no heartbeat".to_owned(),
                ..GatewayHealth::default()
            }],
            ..HealthReport::default()
        }
    }

    #[test]
    fn topology_shows_measurements_and_problems() {
        let text = topology_lines(&sample_report()).join("\n");
        for expected in [
            "east -> west  WARNING  12.3 ms     10.0 Mbit/s",
            "east -> west: the link is slow",
            "radiology  -     UNKNOWN  NO",
            "radiology: no heartbeat",
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
    }
}
