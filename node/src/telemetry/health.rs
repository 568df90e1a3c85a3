//! Exports the health report as metrics.
//!
//! # Invariants
//!
//! - The series come from a report that was completed at most `CACHE_TTL` ago. They bypass the
//!   global recorder, which never removes a series and would keep exporting an old result.
//! - A scrape waits at most `REPORT_TIMEOUT` for the report. It then omits the series.
//! - A node that follows a leader exports nothing. An evaluation queries every node, so the number
//!   of requests would otherwise grow with the square of the cluster size.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use metrics::{describe_gauge, gauge};
use metrics_exporter_prometheus::PrometheusBuilder;
use pacsvault_model::codes::ErrorCode;
use pacsvault_model::wire::v1::{GatewayHealth, HealthReport, HealthStatus, LinkHealth};
use pacsvault_ports::peer::RequestError;
use pacsvault_service::Node;
use tokio::{sync::Mutex, time::timeout};

use super::table::HEALTH_SECTION;
use crate::config::Config;

/// Half of the default scrape timeout of Prometheus.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Scrapes are not authenticated, so this limits the rate at which they cause evaluations.
const CACHE_TTL: Duration = Duration::from_secs(2);

/// Runs the health checks for scrapes of this node.
pub struct HealthExporter {
    site_name: String,
    node_name: String,
    cache: Mutex<Option<(Instant, String)>>,
}

impl HealthExporter {
    pub fn new(config: &Config) -> Self {
        Self {
            site_name: config.site.to_string(),
            node_name: config.name.to_string(),
            cache: Mutex::default(),
        }
    }

    /// Returns the health metrics of `node` in the Prometheus text format.
    pub async fn scrape(&self, node: &Node) -> String {
        let follows_leader = node.replica().is_some_and(|replica| {
            let status = replica.status();
            status
                .current_leader()
                .is_some_and(|leader| leader != status.node)
        });
        if follows_leader {
            return String::new();
        }
        self.export(node.health().report()).await
    }

    async fn export(
        &self,
        evaluation: impl Future<Output = Result<HealthReport, RequestError>>,
    ) -> String {
        let refresh = async {
            let mut cache = self.cache.lock().await;
            if let Some((rendered_at, text)) = cache.as_ref()
                && rendered_at.elapsed() < CACHE_TTL
            {
                return text.clone();
            }
            // The evaluation fails on a node that has not joined a cluster.
            let text = evaluation
                .await
                .map(|report| self.render(&report))
                .unwrap_or_default();
            *cache = Some((Instant::now(), text.clone()));
            text
        };
        timeout(REPORT_TIMEOUT, refresh).await.unwrap_or_default()
    }

    fn render(&self, report: &HealthReport) -> String {
        let recorder = PrometheusBuilder::new()
            .add_global_label("site", self.site_name.as_str())
            .add_global_label("node", self.node_name.as_str())
            .build_recorder();
        metrics::with_local_recorder(&recorder, || record_report(report));
        recorder.handle().render()
    }
}

fn record_report(report: &HealthReport) {
    for metric in HEALTH_SECTION.metrics {
        describe_gauge!(metric.name, metric.help);
    }
    gauge!("pacsvault_health_status").set(status_value(report.status()));
    for check in &report.checks {
        let runbook = Path::new(&check.runbook).file_stem().unwrap_or_default();
        let labels = [
            ("check", check.name.clone()),
            ("runbook", runbook.display().to_string()),
        ];
        gauge!("pacsvault_health_check_status", &labels).set(status_value(check.status()));
    }
    gauge!("pacsvault_health_survives_site_loss").set(answer_value(report.survives_site_loss));
    for site in &report.sites {
        let labels = [("client_site", site.site.clone())];
        gauge!("pacsvault_health_site_can_store", &labels).set(answer_value(site.can_store));
        gauge!("pacsvault_health_site_can_read", &labels).set(answer_value(site.can_read));
    }
    for code in ErrorCode::ALL.iter().filter(|code| code.is_work_item()) {
        let code = code.to_string();
        let is_listed = report.work_items.iter().any(|item| item.code == code);
        gauge!("pacsvault_health_work_item", "code" => code).set(u8::from(is_listed));
    }
    report.links.iter().for_each(record_link);
    report.gateways.iter().for_each(record_gateway);
}

fn record_link(link: &LinkHealth) {
    let labels = [
        ("from_site", link.from_site.clone()),
        ("to_site", link.to_site.clone()),
    ];
    gauge!("pacsvault_health_link_status", &labels).set(status_value(link.status()));
    if let Some(micros) = link.round_trip_micros {
        gauge!("pacsvault_health_link_round_trip_seconds", &labels)
            .set(Duration::from_micros(micros));
    }
    if let Some(bytes_per_s) = link.throughput_bytes_per_s {
        gauge!("pacsvault_health_link_throughput_bytes_per_second", &labels)
            .set(bytes_per_s as f64);
    }
}

fn record_gateway(gateway: &GatewayHealth) {
    let labels = [("gateway", gateway.name.clone())];
    gauge!("pacsvault_health_gateway_status", &labels).set(status_value(gateway.status()));
    gauge!("pacsvault_health_gateway_ready", &labels).set(answer_value(Some(gateway.ready)));
    if let Some(age_millis) = gateway.heartbeat_age_millis {
        gauge!("pacsvault_health_gateway_heartbeat_age_seconds", &labels)
            .set(Duration::from_millis(age_millis));
    }
}

/// The values increase with the severity, so that `max` selects the worst result.
fn status_value(status: HealthStatus) -> f64 {
    match status {
        HealthStatus::Ok => 0.0,
        HealthStatus::Unspecified | HealthStatus::Unknown => 1.0,
        HealthStatus::Warning => 2.0,
        HealthStatus::Critical => 3.0,
    }
}

fn answer_value(answer: Option<bool>) -> f64 {
    f64::from(u8::from(answer == Some(true)))
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    fn exporter() -> HealthExporter {
        HealthExporter {
            site_name: "a".to_owned(),
            node_name: "a1".to_owned(),
            cache: Mutex::default(),
        }
    }

    #[test]
    fn removed_gateway_is_no_longer_exported() {
        let exporter = exporter();
        let mut report = HealthReport::default();
        report.gateways.push(GatewayHealth {
            name: "east".to_owned(),
            status: HealthStatus::Critical.into(),
            heartbeat_age_millis: Some(90_000),
            ..GatewayHealth::default()
        });
        let text = exporter.render(&report);
        let labels = r#"{site="a",node="a1",gateway="east"}"#;
        for (name, value) in [("status", 3), ("ready", 0), ("heartbeat_age_seconds", 90)] {
            let series = format!("pacsvault_health_gateway_{name}{labels} {value}\n");
            assert!(text.contains(&series), "{text}");
        }
        report.gateways.clear();
        assert!(!exporter.render(&report).contains(labels));
    }

    #[tokio::test]
    async fn stalled_evaluation_does_not_export_the_previous_result() {
        let exporter = exporter();
        let healthy = HealthReport {
            status: HealthStatus::Ok.into(),
            ..HealthReport::default()
        };
        let text = exporter.export(ready(Ok(healthy))).await;
        assert!(text.contains(r#"pacsvault_health_status{site="a",node="a1"} 0"#));
        tokio::time::sleep(CACHE_TTL).await;
        assert_eq!(exporter.export(pending()).await, "");
    }
}
