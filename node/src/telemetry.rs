//! Installs the Prometheus recorder, with histogram buckets, help text and labels that identify the
//! node.
//!
//! # Invariants
//!
//! - Every metric that a node exports is listed in [`table`].
//! - Memory use does not grow when the metrics are not scraped, provided that upkeep runs every
//!   [`UPKEEP_INTERVAL`].

pub mod health;
pub mod protection;
pub mod table;

use std::time::Duration;

use metrics::{counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram};
use metrics_exporter_prometheus::{BuildError, PrometheusBuilder, PrometheusHandle};
use table::{Kind, SECTIONS};

use crate::config::Config;

/// How often recorded durations must be folded into their histogram buckets. Until then, the
/// recorder keeps every sample in memory.
pub const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
/// The upper bounds of the histogram buckets, in seconds. They range from a local read to the
/// transfer of a large study.
const BUCKETS: [f64; 15] = [
    0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0,
];

/// Installs the global recorder, and labels every metric with this node's site and name.
///
/// # Errors
///
/// Fails if a recorder is already installed.
pub fn install(config: &Config) -> Result<PrometheusHandle, BuildError> {
    let builder = PrometheusBuilder::new().set_buckets(&BUCKETS)?;
    let builder = builder
        .add_global_label("site", config.site.as_str())
        .add_global_label("node", config.name.as_str());
    let handle = builder.install_recorder()?;
    register_metrics();
    Ok(handle)
}

/// Registers the help text of every metric. Unlabeled counters are initialized to 0, so that the
/// first event appears as an increase.
fn register_metrics() {
    for metric in SECTIONS.iter().flat_map(|section| section.metrics) {
        let is_unlabeled = metric.labels.is_empty();
        match metric.kind {
            Kind::Counter => {
                describe_counter!(metric.name, metric.help);
                if is_unlabeled {
                    counter!(metric.name).absolute(0);
                }
            }
            Kind::Gauge => describe_gauge!(metric.name, metric.help),
            Kind::Histogram => {
                describe_histogram!(metric.name, metric.help);
                if is_unlabeled {
                    // Requesting the handle registers the histogram.
                    drop(histogram!(metric.name));
                }
            }
        }
    }
    gauge!("pacsvault_node_info", "version" => env!("CARGO_PKG_VERSION")).set(1.0);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exported_metrics_have_buckets_and_help_text() {
        let recorder = PrometheusBuilder::new()
            .set_buckets(&BUCKETS)
            .expect("the bucket list is not empty")
            .build_recorder();
        let handle = recorder.handle();
        metrics::with_local_recorder(&recorder, || {
            register_metrics();
            histogram!("pacsvault_raft_log_sync_duration_seconds").record(Duration::from_millis(3));
        });
        handle.run_upkeep();
        let text = handle.render();
        assert!(
            text.contains("# TYPE pacsvault_raft_log_sync_duration_seconds histogram"),
            "{text}"
        );
        assert!(
            text.contains("pacsvault_raft_log_sync_duration_seconds_bucket{le=\"0.005\"} 1"),
            "{text}"
        );
        assert!(
            text.contains("pacsvault_repair_irreparable_total 0"),
            "{text}"
        );
        let metric_count = text
            .lines()
            .filter(|line| line.starts_with("# TYPE"))
            .count();
        assert_eq!(
            text.lines()
                .filter(|line| line.starts_with("# HELP"))
                .count(),
            metric_count
        );
    }
}
