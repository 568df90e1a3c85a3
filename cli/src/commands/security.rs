//! The `security check` and `security acknowledge` commands.

use std::{cmp::Reverse, fmt::Write as _, time::Duration};

use pacsvault_admin::security_check::{self, Component, Examination};
use pacsvault_cli_args::security::{Check, SecurityCommand, Severity};
use pacsvault_model::wire::v1;
use pacsvault_ports::peer::{ErrorCode, PeerExt, Target};
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Report, eprint_line, report_done},
};

/// A node may search a month of the audit log for the cause of a warning.
const ACKNOWLEDGE_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(context: &Context, command: SecurityCommand) -> Result<(), Failure> {
    match command {
        SecurityCommand::Check(args) => check(context, args).await,
        SecurityCommand::Acknowledge { code, subject } => {
            let request = v1::AcknowledgeWarningRequest {
                code: code.to_uppercase(),
                subject: subject.unwrap_or_default(),
            };
            acknowledge(context, request).await
        }
    }
}

async fn acknowledge(
    context: &Context,
    request: v1::AcknowledgeWarningRequest,
) -> Result<(), Failure> {
    let client = context.connect()?;
    let code = &request.code;
    let mut reporters = Vec::new();
    for node in client.admin().status().await.nodes {
        let Ok(status) = &node.status else {
            eprint_line(format!(
                "warning: node {} is unreachable, and keeps its warnings",
                node.name()
            ));
            continue;
        };
        if status
            .warnings
            .iter()
            .any(|warning| warning.code.as_str() == code)
        {
            reporters.push(node.name().to_owned());
            let target = Target {
                address: node.address,
                name: node.name,
            };
            let request = Box::new(request.clone());
            client
                .peer()
                .invoke(&target, request, ACKNOWLEDGE_TIMEOUT)
                .await?;
        }
    }
    if reporters.is_empty() {
        return Err(
            Failure::new(ErrorCode::NotFound, format!("no node reports {code}"))
                .with_hint("`pacsvault status` lists the warnings"),
        );
    }
    report_done(
        context.out,
        format!("Acknowledged {code} on {}.", reporters.join(", ")),
    )
}

async fn check(context: &Context, args: Check) -> Result<(), Failure> {
    let components = security_check::examine(&context.connect()?).await?;
    let report = CheckReport::new(&components, &args);
    context.out.print(&report);
    // This is not an error, because an accepted finding may have been resolved since.
    for name in args.accept.iter().filter(|name| !report.has_entry(name)) {
        eprint_line(format!(
            "warning: `--accept {name}` matches no finding and no component that was not examined"
        ));
    }
    let weak_count = report
        .findings
        .iter()
        .filter(|finding| !finding.is_accepted && finding.severity >= args.fail_on)
        .count();
    let missing_count = report
        .missing
        .iter()
        .filter(|missing| !missing.is_accepted)
        .count();
    if weak_count == 0 && missing_count == 0 {
        return Ok(());
    }
    let message = format!(
        "the security check failed (findings of severity {} or above: {weak_count}; components \
         not examined: {missing_count})",
        severity_name(args.fail_on)
    );
    Err(Failure::new(ErrorCode::WeakSettings, message)
        .with_hint("apply the remedies, or accept a risk with `--accept NAME`"))
}

struct CheckReport<'a> {
    /// The findings, most severe first.
    findings: Vec<Finding<'a>>,
    examined: Vec<String>,
    missing: Vec<MissingComponent<'a>>,
}

/// A weak setting and all components that have it.
struct Finding<'a> {
    setting: &'a v1::WeakSetting,
    severity: Severity,
    components: Vec<String>,
    is_accepted: bool,
}

struct MissingComponent<'a> {
    name: &'a str,
    reason: &'a str,
    remedy: &'a str,
    is_accepted: bool,
}

impl<'a> CheckReport<'a> {
    fn new(components: &'a [Component], args: &Check) -> Self {
        let mut report = Self {
            findings: Vec::new(),
            examined: Vec::new(),
            missing: Vec::new(),
        };
        for component in components {
            match &component.examination {
                Examination::Complete(settings) => {
                    let label = match &component.instance {
                        Some(instance) => format!("{} ({instance})", component.name),
                        None => component.name.clone(),
                    };
                    for setting in settings {
                        report.add_finding(setting, &label, args);
                    }
                    report.examined.push(label);
                }
                Examination::Missing { reason, remedy } => report.missing.push(MissingComponent {
                    name: &component.name,
                    reason,
                    remedy,
                    is_accepted: args.accept.contains(&component.name),
                }),
            }
        }
        report
            .findings
            .sort_by_key(|finding| Reverse(finding.severity));
        report
    }

    /// Returns whether `name` is the check of a finding or the name of a missing component.
    fn has_entry(&self, name: &str) -> bool {
        let mut findings = self.findings.iter();
        findings.any(|finding| finding.setting.check == name)
            || self.missing.iter().any(|missing| missing.name == name)
    }

    fn add_finding(&mut self, setting: &'a v1::WeakSetting, component: &str, args: &Check) {
        let mut findings = self.findings.iter_mut();
        if let Some(finding) = findings.find(|finding| finding.setting == setting) {
            finding.components.push(component.to_owned());
            return;
        }
        let severity = match setting.severity() {
            v1::Severity::Low => Severity::Low,
            v1::Severity::Medium => Severity::Medium,
            v1::Severity::High | v1::Severity::Unspecified => Severity::High,
        };
        self.findings.push(Finding {
            setting,
            severity,
            components: vec![component.to_owned()],
            is_accepted: args.accept.contains(&setting.check),
        });
    }
}

impl Report for CheckReport<'_> {
    fn json(&self) -> Value {
        let findings = self.findings.iter().map(|finding| {
            json!({
                "check": finding.setting.check,
                "severity": severity_name(finding.severity),
                "components": finding.components,
                "problem": finding.setting.problem,
                "remedy": finding.setting.remedy,
                "accepted": finding.is_accepted,
            })
        });
        let missing = self.missing.iter().map(|missing| {
            json!({
                "component": missing.name,
                "reason": missing.reason,
                "remedy": missing.remedy,
                "accepted": missing.is_accepted,
            })
        });
        json!({
            "findings": Value::from_iter(findings),
            "examined": self.examined,
            "not_examined": Value::from_iter(missing),
        })
    }

    fn text(&self) -> String {
        let mut text = String::new();
        let mut add_entry = |heading: String, is_accepted: bool, problem: &str, remedy: &str| {
            let suffix = if is_accepted { " (accepted)" } else { "" };
            // A gateway chooses this text, so it must not be able to imitate further entries.
            let [heading, problem, remedy] =
                [heading.as_str(), problem, remedy].map(|line| line.replace('\n', " "));
            // Writing to a string cannot fail.
            let _ = writeln!(
                text,
                "{heading}{suffix}\n  problem: {problem}\n  remedy:  {remedy}\n"
            );
        };
        for finding in &self.findings {
            let setting = finding.setting;
            let heading = format!(
                "[{}] {}: {}",
                severity_name(finding.severity),
                setting.check,
                finding.components.join(", ")
            );
            add_entry(
                heading,
                finding.is_accepted,
                &setting.problem,
                &setting.remedy,
            );
        }
        for missing in &self.missing {
            let heading = format!("[not examined] {}", missing.name);
            add_entry(heading, missing.is_accepted, missing.reason, missing.remedy);
        }
        if self.findings.is_empty() {
            text.push_str("The examined components have no weak settings.\n");
        }
        let examined = self.examined.join(", ").replace('\n', " ");
        format!("{text}Examined: {examined}")
    }
}

fn severity_name(severity: Severity) -> &'static str {
    match severity {
        Severity::Low => "low",
        Severity::Medium => "medium",
        Severity::High => "high",
    }
}
