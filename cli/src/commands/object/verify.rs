//! The `study verify` and `object verify` commands, which read every shard and report the remaining redundancy.
//!
//! **Invariants.** An object is reported as fully redundant only if each of its shards was read and verified in this
//! run, and the shards together meet its durability target. The exit code is 0 only if this holds for all objects.

use std::collections::BTreeMap;

use pacsvault_admin::redundancy::{ShardCounts, Summary, tolerated_failures};
use pacsvault_cli_args::Verify;
use pacsvault_coordinator::{ShardCheck, ShardFinding};
use pacsvault_model::{
    catalog::CommittedVersion,
    layout::{Failures, Layout, survival::covers},
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Report, counted, failures, table},
    resolve::object::{all_of, named},
};

/// Objects whose shards are asked for together: enough to keep all volumes busy, little to repeat.
const OBJECTS_AT_ONCE: usize = 64;

/// Re-reads every shard.
pub async fn run(context: &Context, args: Verify) -> Result<(), Failure> {
    let client = context.connect()?;
    let text = args.object;
    let found = match named(&text, &client.config().tenant)? {
        Ok(key) => vec![client.lookup(&key, None).await?],
        Err(scope) => all_of(&client, (&text, &scope)).await?,
    };
    let layout = client.layout().await?;
    let mut total: BTreeMap<(String, String), ShardCounts> = BTreeMap::new();
    let mut tally = Summary::default();
    let bar = context.out.bytes_bar(found.iter().map(|sealed| sealed.commit.size_bytes).sum());
    for chunk in found.chunks(OBJECTS_AT_ONCE) {
        for (sealed, checks) in client.verification().verify_objects(chunk).await? {
            let claims = tolerated_failures(&sealed, &checks, &layout);
            tally.add(&checks, &claims, &sealed.durability_target);
            for check in &checks {
                total.entry(place_of(check, &layout)).or_default().add(&check.finding);
            }
            let report = ObjectVerification { version: &sealed, checks: &checks, claims: &claims, layout: &layout };
            // The text format lists only the objects that have a problem.
            if context.out.json || !report.is_fully_redundant() {
                bar.suspend(|| context.out.print(&report));
            }
        }
        bar.inc(chunk.iter().map(|sealed| sealed.commit.size_bytes).sum());
    }
    bar.finish_and_clear();
    context.out.print(&VerificationSummary { objects: &tally, shards: &total });
    conclude(&tally)
}

fn summary_text(summary: &Summary) -> String {
    let mut text = format!("{} of {} fully redundant", summary.fully_redundant, counted(summary.objects, "object"));
    if summary.fully_redundant == summary.objects {
        return text + ": all shards were verified and the durability target is met";
    }
    for (count, what) in [
        (summary.unreachable, "with shards on unreachable volumes"),
        (summary.missing, "with missing shards awaiting repair"),
        (summary.corrupt, "with corrupt shards"),
        (summary.below_target, "with intact shards whose placement is below the durability target"),
        (summary.unreadable, "currently unreadable"),
    ] {
        if count > 0 {
            text.push_str(&format!("; {count} {what}"));
        }
    }
    text
}

/// Succeeds only if all objects are fully redundant.
fn conclude(summary: &Summary) -> Result<(), Failure> {
    if summary.fully_redundant == summary.objects {
        return Ok(());
    }
    let (damaged, unreadable) = (counted(summary.corrupt, "object"), summary.unreadable);
    if summary.corrupt > 0 {
        let text = format!("verification found corrupt shards in {damaged}; {unreadable} currently unreadable");
        let hint = "reads skip corrupt shards, and repair rebuilds them automatically; follow its progress with \
                    `pacsvault repair status`";
        return Err(Failure::failed(ErrorCode::CorruptionDetected, text).hint(hint));
    }
    let lacking = counted(summary.objects - summary.fully_redundant, "object");
    let text = match (summary.unreadable, summary.unreachable) {
        (0, 0) if summary.missing == 0 => {
            format!("verification found no corruption, but found {lacking} below the durability target")
        }
        (0, 0) => {
            format!("verification found no corruption, but found {lacking} with missing shards awaiting repair")
        }
        (0, _) => {
            format!(
                "cannot verify all shards of {lacking}: some volumes are unreachable; no corruption was found in \
                 the other shards"
            )
        }
        (_, _) => {
            format!("verification found too few available shards: {unreadable} of {lacking} currently unreadable")
        }
    };
    let hint = if summary.unreachable > 0 {
        "run `pacsvault status` to find the nodes and volumes that are down, and verify again after they recover"
    } else {
        "run `pacsvault repair status` to see the progress of repair and whether it is blocked"
    };
    Err(Failure::failed(ErrorCode::Degraded, text).hint(hint))
}

fn place_of(check: &ShardCheck, layout: &Layout) -> (String, String) {
    let unknown = || "unknown".to_owned();
    let site = check.site.as_ref().map_or_else(unknown, ToString::to_string);
    let node = check.node.and_then(|id| layout.nodes.get(&id)).map_or_else(unknown, |node| node.name.to_string());
    (site, node)
}

fn fault_text(finding: &ShardFinding) -> Option<String> {
    match finding {
        ShardFinding::Proven => None,
        ShardFinding::Missing => Some("missing, awaiting repair".to_owned()),
        ShardFinding::Away(why) => Some(format!("unreachable: {why}")),
        ShardFinding::Damaged(why) => Some(format!("CORRUPT: {why}")),
    }
}

fn survives_text(claims: &[Failures]) -> String {
    match claims {
        [] => "UNREADABLE".to_owned(),
        [Failures { sites: 0, nodes: 0 }] => "readable, but cannot tolerate another failure".to_owned(),
        claims => format!("failures tolerated: {}", failures(claims).join("; ")),
    }
}

fn totals_table(total: &BTreeMap<(String, String), ShardCounts>) -> String {
    let rows: Vec<Vec<String>> = total
        .iter()
        .map(|((site, node), counts)| {
            let numbers =
                [counts.verified, counts.missing, counts.unreachable, counts.corrupt].map(|count| count.to_string());
            [site.clone(), node.clone()].into_iter().chain(numbers).collect()
        })
        .collect();
    table(&["SITE", "NODE", "VERIFIED", "MISSING", "UNREACHABLE", "CORRUPT"], &rows)
}

/// The result of reading every shard of one object.
struct ObjectVerification<'a> {
    version: &'a CommittedVersion,
    checks: &'a [ShardCheck],
    /// The failures that the verified shards tolerate.
    claims: &'a [Failures],
    layout: &'a Layout,
}

impl ObjectVerification<'_> {
    fn is_fully_redundant(&self) -> bool {
        self.checks.iter().all(|check| check.finding == ShardFinding::Proven)
            && covers(self.claims, &self.version.durability_target)
    }
}

impl Report for ObjectVerification<'_> {
    fn json(&self) -> Value {
        let Self { version, checks, claims, layout } = *self;
        let mut sites: BTreeMap<String, ShardCounts> = BTreeMap::new();
        let mut faults = Vec::new();
        for check in checks {
            let (site, node) = place_of(check, layout);
            let (kind, why) = match &check.finding {
                ShardFinding::Proven => ("verified", ""),
                ShardFinding::Missing => ("missing", ""),
                ShardFinding::Away(why) => ("unreachable", why.as_str()),
                ShardFinding::Damaged(why) => ("corrupt", why.as_str()),
            };
            if check.finding != ShardFinding::Proven {
                faults.push(json!({
                    "stripe": check.stripe.0, "shard": check.shard.0, "volume": check.volume.to_string(), "node": node,
                    "site": site, "state": kind, "reason": why,
                }));
            }
            sites.entry(site).or_default().add(&check.finding);
        }
        let sites: Vec<Value> = sites
            .into_iter()
            .map(|(site, it)| {
                json!({
                    "site": site, "verified": it.verified, "missing": it.missing, "unreachable": it.unreachable,
                    "corrupt": it.corrupt,
                })
            })
            .collect();
        json!({
            "key": version.key().to_string(), "version": version.version.0,
            "fully_redundant": self.is_fully_redundant(),
            "readable": !claims.is_empty(), "survives": failures(claims), "shards": checks.len(), "sites": sites,
            "shard_errors": faults,
        })
    }

    fn text(&self) -> String {
        let Self { version, checks, claims, layout } = *self;
        let faults: Vec<_> = checks.iter().filter_map(|check| Some((check, fault_text(&check.finding)?))).collect();
        let total = checks.len();
        let verified = total - faults.len();
        let redundancy = survives_text(claims);
        let mut lines = vec![format!(
            "{} v{}: {verified} of {total} shards verified; {redundancy}",
            version.key(),
            version.version
        )];
        for (check, fault) in faults {
            let (site, node) = place_of(check, layout);
            lines.push(format!("  stripe {} shard {} on {node} ({site}): {fault}", check.stripe, check.shard));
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
        format!("{}\n{}", totals_table(self.shards), summary_text(self.objects))
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::{
        ids::{ShardIndex, StripeIndex, VolumeId},
        layout::DurabilityTarget,
    };

    use super::*;

    fn tally(findings: &[ShardFinding], survives: &str) -> Summary {
        let check = |finding: &ShardFinding| ShardCheck {
            stripe: StripeIndex(0),
            shard: ShardIndex(0),
            volume: VolumeId([1; 16]),
            node: None,
            site: None,
            finding: finding.clone(),
        };
        let checks: Vec<ShardCheck> = findings.iter().map(check).collect();
        let mut tally = Summary::default();
        let claims: Option<DurabilityTarget> = survives.parse().ok();
        let promised = "1 site".parse().expect("a contract");
        tally.add(&checks, claims.as_ref().map(DurabilityTarget::failures).unwrap_or_default(), &promised);
        tally
    }

    #[test]
    fn only_what_was_proven_is_called_whole() {
        let away = || ShardFinding::Away("no answer".to_owned());
        let whole = tally(&[ShardFinding::Proven, ShardFinding::Proven], "1 site");
        assert!(conclude(&whole).is_ok());
        assert!(summary_text(&whole).starts_with("1 of 1 object fully redundant: all shards were verified"));
        for (findings, survives, code, words) in [
            (vec![ShardFinding::Proven, away()], "no failure", ErrorCode::Degraded, "unreachable"),
            (vec![away(), away()], "", ErrorCode::Degraded, "currently unreadable"),
            (vec![ShardFinding::Proven, ShardFinding::Missing], "no failure", ErrorCode::Degraded, "awaiting repair"),
            (
                vec![ShardFinding::Proven, ShardFinding::Proven],
                "no failure",
                ErrorCode::Degraded,
                "below the durability target",
            ),
            (
                vec![away(), ShardFinding::Damaged("CRC".to_owned())],
                "no failure",
                ErrorCode::CorruptionDetected,
                "corrupt shards",
            ),
        ] {
            let tally = tally(&findings, survives);
            let failure = conclude(&tally).expect_err("not whole");
            assert_eq!(failure.code, code, "{findings:?}");
            assert!(failure.message.contains(words), "{}", failure.message);
            assert!(
                summary_text(&tally).starts_with("0 of 1 object fully redundant; 1 with")
                    && summary_text(&tally).contains(words),
                "{}",
                summary_text(&tally)
            );
        }
    }
}
