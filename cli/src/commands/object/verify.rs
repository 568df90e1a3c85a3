//! The `study verify` and `object verify` commands, which read every shard and report the remaining
//! redundancy.
//!
//! # Invariants
//!
//! An object is reported as fully redundant only if each of its shards was read and verified in
//! this run, and the shards together meet its durability target. The exit code is 0 only if this is
//! true for all objects.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_admin::redundancy::{ShardCounts, Summary, tolerated_failures};
use pacsvault_cli_args::Verify;
use pacsvault_coordinator::{PackFindings, ShardCheck, ShardFinding};
use pacsvault_model::{
    catalog::CommittedVersion,
    layout::{Failures, Layout, survival::covers},
    pack::is_member,
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Report, count_text, failures, format_table},
    resolve::object::{Selection, list_nonempty, parse_selection},
};

/// The number of objects whose shards are verified together. A batch is large enough to keep all
/// volumes busy, and small enough to be cheap to retry.
const VERIFY_BATCH_SIZE: usize = 64;

pub async fn run(context: &Context, args: Verify) -> Result<(), Failure> {
    let client = context.connect()?;
    let text = args.object;
    let versions = match parse_selection(&text, &client.config().tenant)? {
        Selection::Object(key) => vec![client.lookup(&key, None).await?],
        Selection::Collection(scope) => list_nonempty(&client, &text, &scope).await?,
    };
    let layout = client.layout().await?;
    let mut shard_counts: BTreeMap<(String, String), ShardCounts> = BTreeMap::new();
    let mut summary = Summary::default();
    let mut pack_findings = PackFindings::default();
    let mut counted_pack_shards = BTreeSet::new();
    let bar = context.out.bytes_bar(
        versions
            .iter()
            .map(|version| version.commit.size_bytes)
            .sum(),
    );
    for batch in versions.chunks(VERIFY_BATCH_SIZE) {
        for (version, checks) in client
            .verification()
            .verify_objects(batch, &mut pack_findings)
            .await?
        {
            let tolerated = tolerated_failures(&version, &checks, &layout);
            summary.add(&checks, &tolerated, &version.durability_target);
            for check in &checks {
                if is_member(&version.commit)
                    && !counted_pack_shards.insert(check.shard_id(&version))
                {
                    continue;
                }
                shard_counts
                    .entry(shard_location(check, &layout))
                    .or_default()
                    .add(&check.finding);
            }
            let report = ObjectVerification {
                version: &version,
                checks: &checks,
                tolerated: &tolerated,
                layout: &layout,
            };
            // The text format lists only the objects that have a problem.
            if context.out.json || !report.is_fully_redundant() {
                bar.suspend(|| context.out.print(&report));
            }
        }
        bar.inc(batch.iter().map(|version| version.commit.size_bytes).sum());
    }
    bar.finish_and_clear();
    context.out.print(&VerificationSummary {
        objects: &summary,
        shards: &shard_counts,
    });
    check_fully_redundant(&summary)
}

fn summary_text(summary: &Summary) -> String {
    let mut text = format!(
        "{} of {} fully redundant",
        summary.fully_redundant,
        count_text(summary.objects, "object")
    );
    if summary.fully_redundant == summary.objects {
        return text + ": all shards were verified and the durability target is met";
    }
    for (count, label) in [
        (summary.unreachable, "with shards on unreachable volumes"),
        (summary.missing, "with missing shards awaiting repair"),
        (summary.corrupt, "with corrupt shards"),
        (
            summary.below_target,
            "with intact shards whose placement is below the durability target",
        ),
        (summary.unreadable, "currently unreadable"),
    ] {
        if count > 0 {
            text.push_str(&format!("; {count} {label}"));
        }
    }
    text
}

/// Succeeds only if all objects are fully redundant.
fn check_fully_redundant(summary: &Summary) -> Result<(), Failure> {
    if summary.fully_redundant == summary.objects {
        return Ok(());
    }
    let corrupt = count_text(summary.corrupt, "object");
    let unreadable = summary.unreadable;
    if summary.corrupt > 0 {
        let text = format!(
            "verification found corrupt shards in {corrupt}; {unreadable} currently unreadable"
        );
        let hint = "reads skip corrupt shards, and repair rebuilds them automatically; follow its \
                    progress with `pacsvault storage repair status`";
        return Err(Failure::new(ErrorCode::ShardCorrupt, text).with_hint(hint));
    }
    let degraded = count_text(summary.objects - summary.fully_redundant, "object");
    let text = match (summary.unreadable, summary.unreachable) {
        (0, 0) if summary.missing == 0 => {
            format!(
                "verification found no corruption, but found {degraded} below the durability \
                 target"
            )
        }
        (0, 0) => {
            format!(
                "verification found no corruption, but found {degraded} with missing shards \
                 awaiting repair"
            )
        }
        (0, _) => {
            format!(
                "cannot verify all shards of {degraded}: some volumes are unreachable; no \
                 corruption was found in the other shards"
            )
        }
        (_, _) => {
            format!(
                "verification found too few available shards: {unreadable} of {degraded} \
                 currently unreadable"
            )
        }
    };
    let hint = if summary.unreachable > 0 {
        "run `pacsvault status` to find the nodes and volumes that are down, and verify again \
         after they recover"
    } else {
        "run `pacsvault storage repair status` to see the progress of repair and whether it is blocked"
    };
    Err(Failure::new(ErrorCode::Degraded, text).with_hint(hint))
}

/// Returns the names of the site and the node that store the checked shard.
fn shard_location(check: &ShardCheck, layout: &Layout) -> (String, String) {
    let unknown = || "unknown".to_owned();
    let site = check
        .site
        .as_ref()
        .map_or_else(unknown, ToString::to_string);
    let node = check
        .node
        .and_then(|id| layout.nodes.get(&id))
        .map_or_else(unknown, |node| node.name.to_string());
    (site, node)
}

fn shard_error_text(finding: &ShardFinding) -> Option<String> {
    match finding {
        ShardFinding::Verified => None,
        ShardFinding::Missing => Some("missing, awaiting repair".to_owned()),
        ShardFinding::Unreachable(reason) => Some(format!("unreachable: {reason}")),
        ShardFinding::Corrupt(reason) => Some(format!("CORRUPT: {reason}")),
    }
}

fn tolerance_text(tolerated: &[Failures]) -> String {
    match tolerated {
        [] => "UNREADABLE".to_owned(),
        [Failures { sites: 0, nodes: 0 }] => {
            "readable, but cannot tolerate another failure".to_owned()
        }
        tolerated => format!("failures tolerated: {}", failures(tolerated).join("; ")),
    }
}

fn totals_table(shard_counts: &BTreeMap<(String, String), ShardCounts>) -> String {
    let rows: Vec<Vec<String>> = shard_counts
        .iter()
        .map(|((site, node), counts)| {
            let numbers = [
                counts.verified,
                counts.missing,
                counts.unreachable,
                counts.corrupt,
            ]
            .map(|count| count.to_string());
            [site.clone(), node.clone()]
                .into_iter()
                .chain(numbers)
                .collect()
        })
        .collect();
    format_table(
        &[
            "SITE",
            "NODE",
            "VERIFIED",
            "MISSING",
            "UNREACHABLE",
            "CORRUPT",
        ],
        &rows,
    )
}

/// The result of reading every shard of one object.
struct ObjectVerification<'a> {
    version: &'a CommittedVersion,
    checks: &'a [ShardCheck],
    /// The failures that the verified shards tolerate.
    tolerated: &'a [Failures],
    layout: &'a Layout,
}

impl ObjectVerification<'_> {
    fn is_fully_redundant(&self) -> bool {
        self.checks
            .iter()
            .all(|check| check.finding == ShardFinding::Verified)
            && covers(self.tolerated, &self.version.durability_target)
    }
}

impl Report for ObjectVerification<'_> {
    fn json(&self) -> Value {
        let Self {
            version,
            checks,
            tolerated,
            layout,
        } = *self;
        let mut sites: BTreeMap<String, ShardCounts> = BTreeMap::new();
        let mut shard_errors = Vec::new();
        for check in checks {
            let (site, node) = shard_location(check, layout);
            let (kind, reason) = match &check.finding {
                ShardFinding::Verified => ("verified", ""),
                ShardFinding::Missing => ("missing", ""),
                ShardFinding::Unreachable(reason) => ("unreachable", reason.as_str()),
                ShardFinding::Corrupt(reason) => ("corrupt", reason.as_str()),
            };
            if check.finding != ShardFinding::Verified {
                shard_errors.push(json!({
                    "stripe": check.stripe.0, "shard": check.shard.0, "volume": check.volume.to_string(), "node": node,
                    "site": site, "state": kind, "reason": reason,
                }));
            }
            sites.entry(site).or_default().add(&check.finding);
        }
        let sites: Vec<Value> = sites
            .into_iter()
            .map(|(site, counts)| {
                json!({
                    "site": site, "verified": counts.verified, "missing": counts.missing, "unreachable": counts.unreachable,
                    "corrupt": counts.corrupt,
                })
            })
            .collect();
        json!({
            "key": version.key().to_string(), "version": version.version.0,
            "fully_redundant": self.is_fully_redundant(),
            "readable": !tolerated.is_empty(), "survives": failures(tolerated), "shards": checks.len(), "sites": sites,
            "shard_errors": shard_errors,
        })
    }

    fn text(&self) -> String {
        let Self {
            version,
            checks,
            tolerated,
            layout,
        } = *self;
        let shard_errors: Vec<_> = checks
            .iter()
            .filter_map(|check| Some((check, shard_error_text(&check.finding)?)))
            .collect();
        let total = checks.len();
        let verified = total - shard_errors.len();
        let redundancy = tolerance_text(tolerated);
        let mut lines = vec![format!(
            "{} v{}: {verified} of {total} shards verified; {redundancy}",
            version.key(),
            version.version
        )];
        for (check, error_text) in shard_errors {
            let (site, node) = shard_location(check, layout);
            lines.push(format!(
                "  stripe {} shard {} on {node} ({site}): {error_text}",
                check.stripe, check.shard
            ));
        }
        lines.join("\n")
    }
}

struct VerificationSummary<'a> {
    objects: &'a Summary,
    /// The shard counts by site and node.
    shards: &'a BTreeMap<(String, String), ShardCounts>,
}

impl Report for VerificationSummary<'_> {
    fn json(&self) -> Value {
        let summary = self.objects;
        json!({"summary": {
            "objects": summary.objects, "fully_redundant": summary.fully_redundant, "corrupt": summary.corrupt,
            "unreadable": summary.unreadable, "unreachable": summary.unreachable, "missing": summary.missing,
            "below_target": summary.below_target,
        }})
    }

    fn text(&self) -> String {
        format!(
            "{}\n{}",
            totals_table(self.shards),
            summary_text(self.objects)
        )
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::{
        ids::{ShardIndex, StripeIndex, VolumeId},
        layout::DurabilityTarget,
    };

    use super::*;

    fn summarize(findings: &[ShardFinding], tolerated_text: &str) -> Summary {
        let check = |finding: &ShardFinding| ShardCheck {
            stripe: StripeIndex(0),
            shard: ShardIndex(0),
            volume: VolumeId([1; 16]),
            node: None,
            site: None,
            finding: finding.clone(),
        };
        let checks: Vec<ShardCheck> = findings.iter().map(check).collect();
        let mut summary = Summary::default();
        let tolerated: Option<DurabilityTarget> = tolerated_text.parse().ok();
        let target = "1 site".parse().expect("a valid durability target");
        summary.add(
            &checks,
            tolerated
                .as_ref()
                .map(DurabilityTarget::failures)
                .unwrap_or_default(),
            &target,
        );
        summary
    }

    #[test]
    fn object_with_verified_shards_that_meets_its_target_is_fully_redundant() {
        let healthy = summarize(&[ShardFinding::Verified, ShardFinding::Verified], "1 site");
        assert!(check_fully_redundant(&healthy).is_ok());
        assert!(
            summary_text(&healthy)
                .starts_with("1 of 1 object fully redundant: all shards were verified")
        );
    }

    #[test]
    fn failure_describes_why_an_object_is_not_fully_redundant() {
        let unreachable = || ShardFinding::Unreachable("no response".to_owned());
        for (findings, tolerated_text, code, expected) in [
            (
                vec![ShardFinding::Verified, unreachable()],
                "no failure",
                ErrorCode::Degraded,
                "unreachable",
            ),
            (
                vec![unreachable(), unreachable()],
                "",
                ErrorCode::Degraded,
                "currently unreadable",
            ),
            (
                vec![ShardFinding::Verified, ShardFinding::Missing],
                "no failure",
                ErrorCode::Degraded,
                "awaiting repair",
            ),
            (
                vec![ShardFinding::Verified, ShardFinding::Verified],
                "no failure",
                ErrorCode::Degraded,
                "below the durability target",
            ),
            (
                vec![unreachable(), ShardFinding::Corrupt("CRC".to_owned())],
                "no failure",
                ErrorCode::ShardCorrupt,
                "corrupt shards",
            ),
        ] {
            let summary = summarize(&findings, tolerated_text);
            let failure = check_fully_redundant(&summary).expect_err("not fully redundant");
            assert_eq!(failure.code, code, "{findings:?}");
            assert!(failure.message.contains(expected), "{}", failure.message);
            assert!(
                summary_text(&summary).starts_with("0 of 1 object fully redundant; 1 with")
                    && summary_text(&summary).contains(expected),
                "{}",
                summary_text(&summary)
            );
        }
    }
}
