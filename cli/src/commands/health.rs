//! The `health` command, which prints the results of the cluster's health checks.
//!
//! The first line of the output and the exit code follow the conventions of Nagios plugins, so that
//! a monitoring system can run the command without a wrapper.

use std::time::{Duration, Instant};

use pacsvault_cli_args::Health;
use pacsvault_model::wire::v1::{HealthCheck, HealthReport, HealthStatus, SiteHealth};
use pacsvault_view::{
    health::{self, Problems},
    text::labeled,
};
use serde_json::Value;

use super::shared::health_report::{
    self, answer_text, check_names, headline, status_label, topology_lines,
};
use crate::{
    context::Context,
    failure::{ExitStatus, Failure},
    output::{Report, eprint_line, format_table},
};

/// The delay between two evaluations with `--wait`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub async fn run(context: &Context, args: Health) -> Result<(), Failure> {
    let report = final_report(context, &args)
        .await
        .map_err(|failure| Failure {
            exit: ExitStatus::Unknown,
            ..failure
        })?;
    context.out.print(&HealthOutput {
        report: &report,
        lists_all: args.all,
    });
    let exit = match report.status() {
        HealthStatus::Ok => return Ok(()),
        HealthStatus::Warning => ExitStatus::HealthWarning,
        HealthStatus::Critical => ExitStatus::HealthCritical,
        HealthStatus::Unspecified | HealthStatus::Unknown => ExitStatus::Unknown,
    };
    // The report has already given the next steps.
    health_report::ensure_ok(&report).map_err(|failure| Failure {
        exit,
        hint: None,
        ..failure
    })
}

/// Returns the first report or, with `--wait`, the report that ends the wait.
async fn final_report(context: &Context, args: &Health) -> Result<HealthReport, Failure> {
    let client = context.connect()?;
    let started_at = Instant::now();
    let mut last_headline = String::new();
    loop {
        let report = health_report::fetch(&client).await?;
        let remaining = args.timeout.saturating_sub(started_at.elapsed());
        if !args.wait || report.status() == HealthStatus::Ok || remaining.is_zero() {
            return Ok(report);
        }
        let current_headline = headline(&report);
        if !context.out.json && current_headline != last_headline {
            eprint_line(format!("Waiting, because the health is {current_headline}"));
        }
        last_headline = current_headline;
        tokio::time::sleep(POLL_INTERVAL.min(remaining)).await;
    }
}

struct HealthOutput<'a> {
    report: &'a HealthReport,
    lists_all: bool,
}

impl Report for HealthOutput<'_> {
    fn json(&self) -> Value {
        health::json(self.report)
    }

    fn text(&self) -> String {
        let report = self.report;
        let mut lines = vec![headline(report)];
        let next_step = report.headline.iter().map(|headline| &headline.next_step);
        lines.extend(
            next_step
                .filter(|step| !step.is_empty())
                .map(|step| format!("Next step: {step}")),
        );
        lines.push(String::new());
        if !report.sites.is_empty() {
            let rows: Vec<_> = report.sites.iter().map(site_row).collect();
            lines.push(format_table(&["SITE", "CAN STORE", "CAN READ"], &rows));
            lines.push(String::new());
        }
        if !report.evaluated_by.is_empty() {
            lines.push(format!("Evaluated by node {}", report.evaluated_by));
        }
        let problems = Problems::from_report(report);
        lines.extend(problems.primary.into_iter().flat_map(failing_check_lines));
        if !problems.unevaluated.is_empty() {
            let names = check_names(&problems.unevaluated);
            lines.push(format!(
                "\n[UNKNOWN] These checks could not be evaluated: {names}"
            ));
        }
        if !report.work_items.is_empty() {
            lines.push("\nWork list of the PACS administrator:".to_owned());
        }
        for item in &report.work_items {
            lines.push(format!(
                "  {} {} [{}]",
                item.message, item.action, item.code
            ));
        }
        if self.lists_all {
            let rows: Vec<_> = report.checks.iter().map(check_row).collect();
            lines.push(String::new());
            lines.push(format_table(&["CHECK", "RESULT", "SUMMARY"], &rows));
            lines.extend(topology_lines(report));
        }
        lines.join("\n")
    }
}

fn site_row(site: &SiteHealth) -> Vec<String> {
    vec![
        site.site.clone(),
        answer_text(site.can_store).to_owned(),
        answer_text(site.can_read).to_owned(),
    ]
}

fn check_row(check: &HealthCheck) -> Vec<String> {
    vec![
        check.name.clone(),
        status_label(check.status()),
        check.summary.clone(),
    ]
}

fn failing_check_lines(check: &HealthCheck) -> Vec<String> {
    if !check.caused_by.is_empty() {
        return labeled("leads to", [format!("{}: {}", check.name, check.summary)]);
    }
    let status = status_label(check.status());
    let mut lines = vec![format!("\n[{status}] {}: {}", check.name, check.summary)];
    lines.extend(labeled("also", check.details.iter().cloned()));
    lines.extend(labeled("impact", [check.impact.clone()]));
    lines.extend(labeled("next step", [check.next_step.clone()]));
    lines.extend(labeled("runbook", [check.runbook.clone()]));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::shared::health_report::tests::sample_report;

    fn sample_text(lists_all: bool) -> String {
        HealthOutput {
            report: &sample_report(),
            lists_all,
        }
        .text()
    }

    #[test]
    fn failing_check_is_printed_with_its_guidance() {
        let expected = "\
WARNING: A link is slow. All studies are readable.
Next step: Check the network.

SITE  CAN STORE  CAN READ
east  NO         unknown

Evaluated by node east-1

[WARNING] links: A link is slow.
  also:        east to west carries 10 Mbit/s
  impact:      Writes are slow.
  next step:   Check the network.
  runbook:     docs/runbooks/slow-link.md
  leads to:    site-writes: Site east cannot store.";
        assert_eq!(sample_text(false), expected);
    }

    #[test]
    fn passing_checks_are_listed_on_request() {
        assert!(sample_text(true).contains("quorum       OK"));
    }
}
