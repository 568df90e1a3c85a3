//! The weak security settings that gateways have reported to this node.
//!
//! The cluster cannot connect to gateways, so each gateway reports to every node periodically. The
//! reports are kept only in memory: they describe running processes, and they must not let a
//! gateway grow the Raft log.
//!
//! # Invariants
//!
//! - A report is filed under the certificate that sent it, so a gateway cannot replace the report
//!   of a gateway that has another certificate.
//! - The number and the size of the reports are bounded. If a report is discarded for that reason,
//!   responses are marked as incomplete until the report would have expired.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_model::wire::v1;
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use parking_lot::Mutex;

/// How long a report is kept. Gateways report every 30 seconds.
const REPORT_LIFETIME: Duration = Duration::from_secs(180);

/// The maximum total length of the text in a report.
const REPORT_BYTES_MAX: usize = 16 << 10;

const SETTINGS_MAX: usize = 64;

/// The maximum number of reports. Together, they fit into one response.
const REPORTS_MAX: usize = 192;

const REPORTS_PER_CERTIFICATE_MAX: usize = 48;

/// The recent reports of gateways.
#[derive(Default)]
pub struct GatewayReports(Mutex<Reports>);

#[derive(Default)]
struct Reports {
    /// The reports by certificate subject and instance name.
    by_gateway: BTreeMap<(String, String), Report>,
    /// The monotonic time at which a report was last discarded because of a limit.
    discarded_at: Option<Duration>,
}

struct Report {
    received_at: Duration,
    settings: Vec<v1::WeakSetting>,
}

impl GatewayReports {
    pub fn insert(
        &self,
        subject: String,
        request: v1::ReportGatewaySettingsRequest,
        now: Duration,
    ) -> Result<(), RequestError> {
        let mut reports = self.0.lock();
        if text_bytes(&request) > REPORT_BYTES_MAX || request.settings.len() > SETTINGS_MAX {
            reports.discarded_at = Some(now);
            let message = format!(
                "cannot record the settings of {subject}: a report is limited to {SETTINGS_MAX} \
                 settings and {REPORT_BYTES_MAX} bytes"
            );
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::InvalidArgument,
                message,
            ));
        }
        reports
            .by_gateway
            .retain(|_, report| is_recent(report.received_at, now));
        let same_certificate_count = reports
            .by_gateway
            .keys()
            .filter(|(other, _)| *other == subject)
            .count();
        let is_full = reports.by_gateway.len() >= REPORTS_MAX
            || same_certificate_count >= REPORTS_PER_CERTIFICATE_MAX;
        let key = (subject, request.instance);
        if is_full && !reports.by_gateway.contains_key(&key) {
            reports.discarded_at = Some(now);
            return Ok(());
        }
        let report = Report {
            received_at: now,
            settings: request.settings,
        };
        reports.by_gateway.insert(key, report);
        Ok(())
    }

    /// Returns the reports that have not expired. The response has no node settings.
    pub fn recent(&self, now: Duration) -> v1::GetWeakSettingsResponse {
        let reports = self.0.lock();
        let gateways = reports
            .by_gateway
            .iter()
            .filter(|(_, report)| is_recent(report.received_at, now))
            .map(|((subject, instance), report)| {
                let age = now.saturating_sub(report.received_at);
                v1::GatewaySettings {
                    subject: subject.clone(),
                    instance: instance.clone(),
                    age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
                    settings: report.settings.clone(),
                }
            });
        v1::GetWeakSettingsResponse {
            node_settings: Vec::new(),
            gateways: gateways.collect(),
            incomplete: reports
                .discarded_at
                .is_some_and(|discarded_at| is_recent(discarded_at, now)),
        }
    }
}

fn text_bytes(request: &v1::ReportGatewaySettingsRequest) -> usize {
    let settings = request.settings.iter();
    let setting_bytes: usize = settings
        .map(|setting| setting.check.len() + setting.problem.len() + setting.remedy.len())
        .sum();
    request.instance.len() + setting_bytes
}

fn is_recent(time: Duration, now: Duration) -> bool {
    now.saturating_sub(time) < REPORT_LIFETIME
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(reports: &GatewayReports, subject: &str, instance: &str, setting_count: usize) {
        let request = v1::ReportGatewaySettingsRequest {
            instance: instance.to_owned(),
            settings: vec![v1::WeakSetting::default(); setting_count],
        };
        let result = reports.insert(subject.to_owned(), request, Duration::ZERO);
        assert_eq!(result.is_ok(), setting_count <= SETTINGS_MAX);
    }

    #[test]
    fn report_replaces_only_that_of_the_same_certificate_and_instance() {
        let reports = GatewayReports::default();
        report(&reports, "gateway/east", "host:104", 2);
        report(&reports, "gateway/east", "host:104", 1);
        report(&reports, "gateway/west", "host:104", 0);
        let gateways = reports.recent(Duration::ZERO).gateways;
        let counts: Vec<usize> = gateways.iter().map(|entry| entry.settings.len()).collect();
        assert_eq!(counts, [1, 0]);
    }

    #[test]
    fn report_of_a_stopped_gateway_expires() {
        let reports = GatewayReports::default();
        report(&reports, "gateway/east", "host:104", 1);
        assert_eq!(reports.recent(REPORT_LIFETIME).gateways, []);
    }

    /// A compromised gateway invents instance names to fill the node's memory, or to hide the
    /// reports of other gateways.
    #[test]
    fn flood_of_reports_is_bounded_and_visible() {
        let reports = GatewayReports::default();
        for instance in 0..2 * REPORTS_MAX {
            report(&reports, "gateway/stolen", &instance.to_string(), 0);
        }
        report(&reports, "gateway/stolen", "0", SETTINGS_MAX + 1);
        report(&reports, "gateway/east", "host:104", 1);
        let response = reports.recent(Duration::ZERO);
        assert_eq!(response.gateways.len(), REPORTS_PER_CERTIFICATE_MAX + 1);
        assert!(response.incomplete);
    }
}
