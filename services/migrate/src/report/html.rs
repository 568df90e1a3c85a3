//! Formats the report as one HTML page without scripts or external resources.
//!
//! A browser cannot display millions of rows, so long lists end with a reference to `report.json`.

use pacsvault_dicom::date_time::parse_date;
use pacsvault_security::Identity;

use super::summary::Summary;
use crate::outcome::{Status, StudyOutcome};

/// The most studies and findings in the table of one status.
const TABLE_LINES_MAX: usize = 20_000;
/// The most instances with each kind of finding that are shown for one study.
const INSTANCES_MAX: usize = 100;

/// Returns the part of the page that precedes the studies.
pub fn start(summary: &Summary, signer: &Identity) -> String {
    let caveats = summary.caveats();
    let class = if !summary.is_complete {
        "failed"
    } else if caveats.is_empty() {
        "passed"
    } else {
        "qualified"
    };
    let mut page = include_str!("head.html").to_owned();
    page += &format!(
        "<p class=\"verdict {class}\">{}</p>\n<dl>\n",
        summary.verdict()
    );
    for (name, value) in summary.facts() {
        page += &format!("<dt>{name}</dt><dd>{}</dd>\n", escape(&value));
    }
    page += &format!(
        "<dt>Signed by</dt><dd>{} {}</dd>\n</dl>\n\
         <p>This report compares the SOP Instance UIDs and the patient attributes that both \
         archives reported. It does not compare pixel data. To check that it is authentic, run \
         <code>pacsvault exchange migrate verify DIRECTORY --ca ca.pem</code>.</p>\n",
        signer.role,
        escape(&signer.name)
    );
    if !caveats.is_empty() {
        page += "<h2>Limits of this report</h2>\n\
                 <p>The source may have data that is not listed below. Compare the totals with \
                 the source's own database before you retire it.</p>\n";
        page += &list(&Vec::from_iter(caveats.iter().map(|text| escape(text))));
    }
    page
}

/// Formats one table for each status. The studies must be grouped by status.
#[derive(Default)]
pub struct StudyTables {
    status: Option<Status>,
    line_count: usize,
    omitted_count: u64,
}

impl StudyTables {
    /// Returns the next part of the page.
    pub fn add(&mut self, study: &StudyOutcome) -> String {
        let mut part = String::new();
        if self.status != Some(study.status) {
            part += &std::mem::take(self).table_end();
            part += &table_start(study.status);
            self.status = Some(study.status);
        }
        if self.line_count >= TABLE_LINES_MAX {
            self.omitted_count += 1;
            return part;
        }
        let findings = findings(study);
        self.line_count += 1 + findings.len();
        part += &format!(
            "<tr><td>{}</td><td><code>{}</code>{}</td><td>{} of {}</td></tr>\n",
            parse_date(&study.study_date).map_or("No date".to_owned(), |date| date.to_string()),
            escape(&study.study_uid),
            list(&findings),
            study
                .source_instances
                .saturating_sub(study.missing.len() as u64),
            study.source_instances
        );
        part
    }

    /// Returns the end of the page.
    pub fn finish(self) -> String {
        self.table_end() + "</body>\n</html>\n"
    }

    fn table_end(&self) -> String {
        match (self.status, self.omitted_count) {
            (None, _) => String::new(),
            (Some(_), 0) => "</table>\n".to_owned(),
            (Some(_), count) => {
                format!("</table>\n<p><code>report.json</code> lists {count} more.</p>\n")
            }
        }
    }
}

fn table_start(status: Status) -> String {
    let (title, meaning) = match status {
        Status::Incomplete => (
            "Incomplete",
            "The destination lacks instances, or the comparison was not possible.",
        ),
        Status::Different => (
            "Different",
            "The destination has every instance, but describes the study differently.",
        ),
        Status::Complete => (
            "Complete",
            "The destination has every instance that the source listed or sent.",
        ),
    };
    format!(
        "<h2>{title} studies</h2>\n<p>{meaning}</p>\n<table>\n\
         <thead><tr><th>Date</th><th>Study Instance UID</th><th>Instances</th></tr></thead>\n"
    )
}

/// Returns the findings as HTML.
fn findings(study: &StudyOutcome) -> Vec<String> {
    let mut findings = Vec::from_iter(study.problems.iter().map(|problem| escape(&problem.detail)));
    if !study.different_attributes.is_empty() {
        let names = escape(&study.different_attributes.join(", "));
        findings.push(format!("The archives have different values for {names}."));
    }
    for missing in study.missing.iter().take(INSTANCES_MAX) {
        findings.push(format!(
            "Instance <code>{}</code> is missing.<br><small>{} ({}).</small>",
            escape(&missing.instance_uid),
            missing.cause.reason.description(),
            escape(&missing.cause.detail)
        ));
    }
    for uid in study.extra_instances.iter().take(INSTANCES_MAX) {
        findings.push(format!(
            "Instance <code>{}</code> is only in the destination.",
            escape(uid)
        ));
    }
    for uid in study.vanished_instances.iter().take(INSTANCES_MAX) {
        findings.push(format!(
            "Instance <code>{}</code> was not copied, and the source no longer lists it.",
            escape(uid)
        ));
    }
    let counts = [
        study.missing.len(),
        study.extra_instances.len(),
        study.vanished_instances.len(),
    ];
    let omitted_count: usize = counts
        .iter()
        .map(|count| count.saturating_sub(INSTANCES_MAX))
        .sum();
    if omitted_count > 0 {
        findings.push(format!(
            "<code>report.json</code> lists {omitted_count} more."
        ));
    }
    for status in &study.store_warnings {
        findings.push(format!(
            "The destination accepted instances with the warning status {}.",
            escape(status)
        ));
    }
    if study.hidden_instances > 0 {
        findings.push(format!(
            "Rejected instances and rejection notes that the cluster hides: {}.",
            study.hidden_instances
        ));
    }
    findings
}

fn list(items: &[String]) -> String {
    if items.is_empty() {
        return String::new();
    }
    format!("<ul><li>{}</li></ul>", items.join("</li>\n<li>"))
}

/// Escapes the content of an element.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}
