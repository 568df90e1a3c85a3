//! What is written from the table of metrics, and whether alerts and dashboards agree with it.
//!
//! **Invariants.** Every metric that an alert or a dashboard names is in the table; that the table tells the truth is shown by
//! `tests/tests/integration/metrics.rs` with running nodes. Every alert has its page and its test.

use std::{
    collections::BTreeSet,
    fmt::Write,
    fs,
    path::{Path, PathBuf},
};

use anyhow::bail;

use crate::{dashboards, prerequisites, tools};

#[path = "../../gateway/src/ops/table.rs"]
mod gateway;
#[path = "../../node/src/telemetry/table.rs"]
mod table;

const DIR: &str = "deploy/observability";
const GATEWAYS: &str = "What `pacsvault-gateway` tells at its `ops_listen`, without `site` and `node`. `peer` is the AE title of a listed \
    peer, and `other` of everybody else. No bucket, object or key pair is named.";

/// The files that are not written by hand.
fn generated() -> anyhow::Result<Vec<(PathBuf, String)>> {
    let dir = tools::root().join(DIR).join("dashboards");
    let mut files: Vec<_> = dashboards::files().into_iter().map(|(name, text)| (dir.join(name), text)).collect();
    files.push((tools::root().join("docs/metrics.md"), page()?));
    Ok(files)
}

/// Writes them.
pub fn write() -> anyhow::Result<()> {
    tools::write_all(&generated()?)
}

fn page() -> anyhow::Result<String> {
    let mut page = "<!-- Written by `cargo xtask fix` from node/src/telemetry/table.rs and gateway/src/ops/table.rs. -->\n# Metrics\n\n\
        What a node tells under `/metrics` of its operations port. All have the labels `site` and `node`, which say who tells it. \
        [Gateways](#gateways) tell others. \
        Counters count since the process started; histograms (`_bucket`, `_sum`, `_count`) are of seconds. Nothing of a patient is in \
        them. Alerts, dashboards and how to scrape: [deploy/observability](../deploy/observability/README.md).\n"
        .to_owned();
    let of_gateways = Vec::from_iter(of_gateways());
    let sections = table::SECTIONS.iter().map(|section| (section.title, section.note, section.metrics));
    for (title, note, metrics) in sections.chain([("Gateways", GATEWAYS, &of_gateways[..])]) {
        let note = if note.is_empty() { String::new() } else { format!("{note}\n\n") };
        write!(page, "\n## {title}\n\n{note}| metric | type | labels | meaning |\n|---|---|---|---|\n")?;
        for table::Metric { name, kind, labels, help } in metrics {
            let labels = labels.iter().map(|label| format!("`{label}`")).collect::<Vec<_>>().join(", ");
            writeln!(page, "| `{name}` | {} | {labels} | {help} |", kind.as_str())?;
        }
    }
    Ok(page)
}

fn of_gateways() -> impl Iterator<Item = table::Metric> {
    gateway::METRICS.iter().map(|&(name, labels, help)| {
        let kind = match name.rsplit('_').next() {
            Some("total") => table::Kind::Counter,
            Some("seconds") => table::Kind::Histogram,
            _ => table::Kind::Gauge,
        };
        table::Metric { name, kind, labels, help }
    })
}

/// All checks. Writes nothing.
pub fn check() -> anyhow::Result<()> {
    tools::up_to_date(&generated()?)?;
    let dir = tools::root().join(DIR);
    let alerts = fs::read_to_string(dir.join("alerts.yml"))?;
    let mut texts = vec![("alerts.yml".to_owned(), alerts.clone())];
    texts.extend(dashboards::files());
    let unknown: Vec<String> = texts
        .iter()
        .flat_map(|(file, text)| named(text).into_iter().map(move |name| (file, name)))
        .filter(|(_, name)| !is_told(name))
        .map(|(file, name)| format!("{file}: {name}"))
        .collect();
    if !unknown.is_empty() {
        bail!(
            "nobody tells these metrics (node/src/telemetry/table.rs, gateway/src/ops/table.rs):\n  {}",
            unknown.join("\n  ")
        );
    }
    let count = pages_and_tests(&alerts, &fs::read_to_string(dir.join("alerts_test.yml"))?)?;
    println!(
        "observability: {count} alerts, each with its page and its test; all metrics that they and the dashboards name exist"
    );
    promtool(&dir)
}

/// Words that begin as our metrics do.
fn named(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("pacsvault_")).collect()
}

fn is_told(name: &str) -> bool {
    let of_gateways = Vec::from_iter(of_gateways());
    table::SECTIONS.iter().flat_map(|section| section.metrics).chain(&of_gateways).any(|metric| match metric.kind {
        table::Kind::Histogram => {
            name.strip_prefix(metric.name).is_some_and(|rest| matches!(rest, "_bucket" | "_sum" | "_count"))
        }
        table::Kind::Counter | table::Kind::Gauge => metric.name == name,
    })
}

/// Number of alerts, if each has a page that exists and a test that sees it come.
fn pages_and_tests(alerts: &str, tests: &str) -> anyhow::Result<usize> {
    let values = |key: &str| -> Vec<String> {
        alerts.lines().filter_map(|line| Some(line.trim().strip_prefix(key)?.trim().to_owned())).collect()
    };
    let (names, pages) = (values("- alert:"), values("runbook_url:"));
    if names.len() != pages.len() {
        bail!("alerts.yml: {} alerts, but {} runbook_url", names.len(), pages.len());
    }
    for (name, page) in names.iter().zip(&pages) {
        if !tools::root().join(page).is_file() {
            bail!("alerts.yml: {name} leads to {page}, which is not there");
        }
        if !tests.contains(&format!("alertname=\"{name}\"")) && !tests.contains(&format!("alertname: {name}\n")) {
            bail!("alerts_test.yml: no test sees {name} come");
        }
    }
    Ok(names.len())
}

fn promtool(dir: &Path) -> anyhow::Result<()> {
    if !prerequisites::PROMTOOL.provide_or_skip("the tests of the alerting rules")? {
        return Ok(());
    }
    for arguments in
        [["check", "config", "prometheus.yml"], ["check", "rules", "alerts.yml"], ["test", "rules", "alerts_test.yml"]]
    {
        tools::output(tools::command("promtool").args(arguments).current_dir(dir))?;
    }
    println!("observability: promtool has nothing against the rules, and their tests pass");
    Ok(())
}
