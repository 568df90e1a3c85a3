//! The `study verify` and `object verify` commands, which read every shard and report the remaining redundancy.
//!
//! **Invariants.** An object is reported as fully redundant only if each of its shards was read and verified in this
//! run, and the shards together meet its durability target. The exit code is 0 only if this holds for all objects.

use std::collections::BTreeMap;

use pacsvault_coordinator::{ShardCheck, ShardFinding};
use pacsvault_model::{
    catalog::CommittedVersion,
    layout::{
        DurabilityTarget, Failures, Layout,
        survival::{Held, covers, strongest, survives},
    },
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    args::Verify,
    context::Context,
    failure::Failure,
    output::{counted, failures, table},
    resolve::object::{all_of, named},
};

/// Objects whose shards are asked for together: enough to keep all volumes busy, little to repeat.
const OBJECTS_AT_ONCE: usize = 64;

#[derive(Default)]
struct Counts {
    proven: u64,
    missing: u64,
    away: u64,
    damaged: u64,
}

impl Counts {
    fn add(&mut self, finding: &ShardFinding) {
        match finding {
            ShardFinding::Proven => self.proven += 1,
            ShardFinding::Missing => self.missing += 1,
            ShardFinding::Away(_) => self.away += 1,
            ShardFinding::Damaged(_) => self.damaged += 1,
        }
    }
}

/// Objects by what was found of them. An object is counted in each line that is true of it.
#[derive(Default)]
struct Tally {
    objects: u64,
    whole: u64,
    damaged: u64,
    unreadable: u64,
    away: u64,
    degraded: u64,
    weak: u64,
}

impl Tally {
    /// `claims` is what the proven shards survive, `promised` what they should.
    fn add(&mut self, checks: &[ShardCheck], claims: &[Failures], promised: &DurabilityTarget) {
        let any = |of: fn(&ShardFinding) -> bool| u64::from(checks.iter().any(|check| of(&check.finding)));
        self.objects += 1;
        let (proven, kept) =
            (checks.iter().all(|check| check.finding == ShardFinding::Proven), covers(claims, promised));
        self.whole += u64::from(proven && kept);
        self.weak += u64::from(proven && !kept);
        self.damaged += any(|finding| matches!(finding, ShardFinding::Damaged(_)));
        self.away += any(|finding| matches!(finding, ShardFinding::Away(_)));
        self.degraded += any(|finding| *finding == ShardFinding::Missing);
        self.unreadable += u64::from(claims.is_empty());
    }

    fn value(&self) -> Value {
        json!({
            "objects": self.objects, "fully_redundant": self.whole, "corrupt": self.damaged, "unreadable": self.unreadable,
            "unreachable": self.away, "missing": self.degraded, "below_target": self.weak,
        })
    }

    fn words(&self) -> String {
        let mut text = format!("{} of {} fully redundant", self.whole, counted(self.objects, "object"));
        if self.whole == self.objects {
            return text + ": all shards were verified and the durability target is met";
        }
        for (count, what) in [
            (self.away, "with shards on unreachable volumes"),
            (self.degraded, "with missing shards awaiting repair"),
            (self.damaged, "with corrupt shards"),
            (self.weak, "with intact shards whose placement is below the durability target"),
            (self.unreadable, "currently unreadable"),
        ] {
            if count > 0 {
                text.push_str(&format!("; {count} {what}"));
            }
        }
        text
    }

    /// Success only when all are whole.
    fn conclude(&self) -> Result<(), Failure> {
        if self.whole == self.objects {
            return Ok(());
        }
        let (damaged, unreadable) = (counted(self.damaged, "object"), self.unreadable);
        if self.damaged > 0 {
            let text = format!("verification found corrupt shards in {damaged}; {unreadable} currently unreadable");
            let hint = "reads skip corrupt shards, and repair rebuilds them automatically; follow its progress with \
                        `pacsvault repair status`";
            return Err(Failure::failed(ErrorCode::CorruptionDetected, text).hint(hint));
        }
        let lacking = counted(self.objects - self.whole, "object");
        let text = match (self.unreadable, self.away) {
            (0, 0) if self.degraded == 0 => {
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
        let hint = if self.away > 0 {
            "run `pacsvault status` to find the nodes and volumes that are down, and verify again after they recover"
        } else {
            "run `pacsvault repair status` to see the progress of repair and whether it is blocked"
        };
        Err(Failure::failed(ErrorCode::Degraded, text).hint(hint))
    }
}

/// Re-reads every shard.
pub async fn run(context: &Context, args: Verify) -> Result<(), Failure> {
    let client = context.connect()?;
    let text = args.object;
    let found = match named(&text, &client.config().tenant)? {
        Ok(key) => vec![client.lookup(&key, None).await?],
        Err(scope) => all_of(&client, (&text, &scope)).await?,
    };
    let layout = client.layout().await?;
    let mut total: BTreeMap<(String, String), Counts> = BTreeMap::new();
    let mut tally = Tally::default();
    let bar = context.out.bytes_bar(found.iter().map(|sealed| sealed.commit.size_bytes).sum());
    for chunk in found.chunks(OBJECTS_AT_ONCE) {
        for (sealed, checks) in client.verification().verify_objects(chunk).await? {
            let claims = claims(&sealed, &checks, &layout);
            tally.add(&checks, &claims, &sealed.durability_target);
            for check in &checks {
                total.entry(place_of(check, &layout)).or_default().add(&check.finding);
            }
            if context.out.json {
                context.out.value(&verify_value(&sealed, &checks, &claims, &layout));
            } else {
                bar.suspend(|| tell(context, (&sealed, &checks), &claims, &layout));
            }
        }
        bar.inc(chunk.iter().map(|sealed| sealed.commit.size_bytes).sum());
    }
    bar.finish_and_clear();
    if context.out.json {
        context.out.value(&json!({ "summary": tally.value() }));
    } else {
        context.out.say(totals_table(&total));
        context.out.say(tally.words());
    }
    tally.conclude()
}

/// What is not good about one object.
fn tell(context: &Context, (sealed, checks): (&CommittedVersion, &[ShardCheck]), claims: &[Failures], layout: &Layout) {
    let faults: Vec<_> = checks.iter().filter_map(|check| Some((check, fault_text(&check.finding)?))).collect();
    if faults.is_empty() && covers(claims, &sealed.durability_target) {
        return;
    }
    let (all, now) = (checks.len(), survives_text(claims));
    let proven = all - faults.len();
    context.out.say(format!("{} v{}: {proven} of {all} shards verified; {now}", sealed.key(), sealed.version));
    for (check, what) in faults {
        let (site, node) = place_of(check, layout);
        context.out.say(format!("  stripe {} shard {} on {node} ({site}): {what}", check.stripe, check.shard));
    }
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

fn totals_table(total: &BTreeMap<(String, String), Counts>) -> String {
    let rows: Vec<Vec<String>> = total
        .iter()
        .map(|((site, node), counts)| {
            let numbers = [counts.proven, counts.missing, counts.away, counts.damaged].map(|count| count.to_string());
            [site.clone(), node.clone()].into_iter().chain(numbers).collect()
        })
        .collect();
    table(&["SITE", "NODE", "VERIFIED", "MISSING", "UNREACHABLE", "CORRUPT"], &rows)
}

fn verify_value(sealed: &CommittedVersion, checks: &[ShardCheck], claims: &[Failures], layout: &Layout) -> Value {
    let mut sites: BTreeMap<String, Counts> = BTreeMap::new();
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
            json!({"site": site, "verified": it.proven, "missing": it.missing, "unreachable": it.away, "corrupt": it.damaged})
        })
        .collect();
    json!({
        "key": sealed.key().to_string(), "version": sealed.version.0, "fully_redundant": faults.is_empty() && covers(claims, &sealed.durability_target),
        "readable": !claims.is_empty(), "survives": failures(claims), "shards": checks.len(), "sites": sites,
        "shard_errors": faults,
    })
}

/// What every stripe survives with the shards that were proven; empty when it cannot be read.
fn claims(sealed: &CommittedVersion, checks: &[ShardCheck], layout: &Layout) -> Vec<Failures> {
    let k = sealed.commit.code.data();
    let proven = |stripe: u32| {
        let of_stripe = checks.iter().filter(move |check| check.stripe.0 == stripe);
        let proven = of_stripe.filter(|check| check.finding == ShardFinding::Proven);
        proven.map(|check| Held { shard: check.shard, volume: check.volume }).collect::<Vec<Held>>()
    };
    let stripes: Vec<Vec<Held>> = sealed.commit.stripes.iter().zip(0..).map(|(_, stripe)| proven(stripe)).collect();
    let mut claims: Vec<Failures> = stripes.iter().flat_map(|held| strongest(held, k, layout)).collect();
    claims.sort_unstable_by(|a, b| b.cmp(a));
    claims.dedup();
    claims.retain(|claim| stripes.iter().all(|held| survives(held, k, &DurabilityTarget::one(*claim), layout).is_ok()));
    claims
}

#[cfg(test)]
mod tests {
    use pacsvault_model::ids::{ShardIndex, StripeIndex, VolumeId};

    use super::*;

    fn tally(findings: &[ShardFinding], survives: &str) -> Tally {
        let check = |finding: &ShardFinding| ShardCheck {
            stripe: StripeIndex(0),
            shard: ShardIndex(0),
            volume: VolumeId([1; 16]),
            node: None,
            site: None,
            finding: finding.clone(),
        };
        let checks: Vec<ShardCheck> = findings.iter().map(check).collect();
        let mut tally = Tally::default();
        let claims: Option<DurabilityTarget> = survives.parse().ok();
        let promised = "1 site".parse().expect("a contract");
        tally.add(&checks, claims.as_ref().map(DurabilityTarget::failures).unwrap_or_default(), &promised);
        tally
    }

    #[test]
    fn only_what_was_proven_is_called_whole() {
        let away = || ShardFinding::Away("no answer".to_owned());
        let whole = tally(&[ShardFinding::Proven, ShardFinding::Proven], "1 site");
        assert!(whole.conclude().is_ok());
        assert!(whole.words().starts_with("1 of 1 object fully redundant: all shards were verified"));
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
            let failure = tally.conclude().expect_err("not whole");
            assert_eq!(failure.code, code, "{findings:?}");
            assert!(failure.message.contains(words), "{}", failure.message);
            assert!(
                tally.words().starts_with("0 of 1 object fully redundant; 1 with") && tally.words().contains(words),
                "{}",
                tally.words()
            );
        }
    }
}
