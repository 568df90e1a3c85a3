//! The `cluster what-if` command, which simulates failures without changing the cluster.
//!
//! **Invariants.** Success only when every stored byte could still be read.

use pacsvault_admin::retry;
use pacsvault_cli_args as args;
use pacsvault_model::{
    health::{
        Loss, Tier,
        report::{WhatIf as Answer, WritesUnder},
    },
    layout::{Layout, plan::survival_text},
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_view::{
    json,
    text::{labeled, volume_name},
};
use serde_json::Value;

use crate::{
    commands::shared::health::{data_amount, stripes, tiers_words},
    context::Context,
    failure::Failure,
    output::{Report, size_text, span_text},
    resolve,
};

/// Asks and tells.
pub async fn run(context: &Context, args: args::WhatIf) -> Result<(), Failure> {
    // Ignoring `--site` here would report on a smaller failure than the operator probably has in mind.
    if let Some(site) = &context.global.site {
        return Err(Failure::usage("--site names the site that this client runs in, and does not simulate a failure")
            .hint(format!("to simulate the loss of that site, use --lose-site {site}")));
    }
    if args.sites.is_empty() && args.nodes.is_empty() && args.volumes.is_empty() {
        return Err(Failure::usage(
            "specify at least one failure to simulate with --lose-site, --lose-node or --lose-volume",
        ));
    }
    let client = context.connect()?;
    let layout = client.layout().await?;
    let loss = Loss {
        sites: args.sites.iter().map(|site| resolve::cluster::site(&layout, site)).collect::<Result<_, _>>()?,
        nodes: args
            .nodes
            .iter()
            .map(|node| Ok(resolve::cluster::node(&layout, node)?.id))
            .collect::<Result<_, Failure>>()?,
        volumes: args
            .volumes
            .iter()
            .map(|it| Ok(resolve::cluster::volume(&layout, it)?.id))
            .collect::<Result<_, Failure>>()?,
    };
    let answer = retry::during_election(async || client.admin().what_if(loss.clone()).await).await?;
    context.out.print(&Simulation { answer: &answer, layout: &layout });
    conclude(&answer)
}

fn conclude(answer: &Answer) -> Result<(), Failure> {
    if answer.all_readable {
        return Ok(());
    }
    let lost = answer.by_tier.0.get(&Tier::Unreadable).copied().unwrap_or_default();
    let text = format!("{} would be unreadable after this failure", data_amount(lost));
    Err(Failure::failed(ErrorCode::WouldBeUnreadable, text)
        .hint("this was only a simulation; `pacsvault cluster plan` shows which failures each profile tolerates"))
}

/// The predicted effects of a failure.
struct Simulation<'a> {
    answer: &'a Answer,
    layout: &'a Layout,
}

impl Report for Simulation<'_> {
    fn json(&self) -> Value {
        json::what_if(self.answer, self.layout)
    }

    fn text(&self) -> String {
        let Self { answer, layout } = *self;
        let lost_nodes: Vec<String> = answer.nodes_lost.iter().map(|node| layout.name_of(*node)).collect();
        let lost_nodes = if lost_nodes.is_empty() { "none".to_owned() } else { lost_nodes.join(", ") };
        let reads = if answer.all_readable { "all data remains readable" } else { "some data becomes UNREADABLE" };
        let durability = [
            format!("{} at or above the durability target", data_amount(answer.within_contract)),
            format!("{} below the durability target", data_amount(answer.below_contract)),
        ];
        let (remaining, total) = answer.voters;
        let quorum = if answer.quorum { "maintained" } else { "LOST" };

        let mut lines = vec![format!("Simulated loss of {}:", lost_words(answer, layout))];
        lines.extend(labeled("nodes lost", [lost_nodes]));
        lines.extend(labeled("reads", [reads.to_owned()]));
        lines.extend(tiers_words(&answer.by_tier));
        lines.extend(labeled("durability", durability));
        lines.extend(labeled("quorum", [format!("{quorum} ({remaining} of {total} voters remain)")]));
        lines.extend(labeled("new writes", answer.writes.iter().map(writes_words)));
        lines.extend(labeled("rebuild", repair_words(answer)));
        lines.join("\n")
    }
}

fn lost_words(answer: &Answer, layout: &Layout) -> String {
    let sites = answer.loss.sites.iter().map(|site| format!("site {site}"));
    let nodes = answer.loss.nodes.iter().map(|node| format!("node {}", layout.name_of(*node)));
    let volumes = answer.loss.volumes.iter().map(|volume| format!("volume {}", volume_name(layout, *volume)));
    sites.chain(nodes).chain(volumes).collect::<Vec<_>>().join(", ")
}

fn writes_words(writes: &WritesUnder) -> String {
    let WritesUnder { profile, why, .. } = writes;
    let survival = survival_text(&writes.survives);
    match (writes.survives.is_empty(), writes.full) {
        (true, _) => format!("{profile}: REJECTED: {why}"),
        (false, true) => format!("{profile}: fully redundant (would {survival})"),
        (false, false) => format!("{profile}: degraded (would {survival}): {why}"),
    }
}

fn repair_words(answer: &Answer) -> Vec<String> {
    let rebuild = answer.rebuild_bytes;
    if rebuild.stripes == 0 {
        return vec!["nothing needs to be rebuilt, or nothing can be".to_owned()];
    }
    let rate = size_text(answer.rate_bytes_per_s);
    let duration = answer.repair_s.map(|seconds| format!("about {} at {rate}/s", span_text(seconds)));
    let duration = duration.unwrap_or_else(|| "duration unknown".to_owned());
    vec![
        format!("{} in {}, {duration}", size_text(rebuild.shard_bytes), stripes(rebuild.stripes)),
        format!("{} urgent, {} transferred between sites", size_text(answer.urgent_bytes), size_text(answer.wan_bytes)),
    ]
}

#[cfg(test)]
mod tests {
    use pacsvault_model::{
        health::{ByTier, Sums},
        ids::NodeId,
        layout::Failures,
    };
    use serde_json::json;

    use super::*;
    use crate::resolve::cluster::tests::layout;

    fn answer(all_readable: bool) -> Answer {
        let sums = Sums { stripes: 2, content_bytes: 2 << 20, shard_bytes: 1 << 20 };
        let tier = if all_readable { Tier::Distance(0) } else { Tier::Unreadable };
        let writes = |survives: Vec<Failures>, full| WritesUnder {
            profile: "standard".parse().expect("a name"),
            survives,
            full,
            why: "one site is left".to_owned(),
        };
        Answer {
            loss: Loss { sites: vec!["east".parse().expect("a name")], nodes: vec![NodeId(3)], volumes: Vec::new() },
            nodes_lost: vec![NodeId(1), NodeId(2), NodeId(3)],
            by_tier: ByTier([(tier, sums)].into()),
            all_readable,
            quorum: all_readable,
            voters: (1, 3),
            writes: vec![writes(Vec::new(), false), writes(vec![Failures { sites: 0, nodes: 1 }], false)],
            rebuild_bytes: sums,
            repair_s: Some(120),
            ..Answer::default()
        }
    }

    #[test]
    fn it_fails_only_when_something_could_not_be_read() {
        assert!(conclude(&answer(true)).is_ok());
        let failure = conclude(&answer(false)).expect_err("unreadable");
        assert_eq!(failure.code, ErrorCode::WouldBeUnreadable);
        assert!(failure.message.starts_with("2.0 MiB in 2 stripes"), "{}", failure.message);
    }

    #[test]
    fn words_and_json_tell_the_same() {
        let layout = layout();
        let text = Simulation { answer: &answer(true), layout: &layout }.text();
        for word in [
            "site east, node west-1",
            "7, east-1, west-1",
            "all data remains readable",
            "REJECTED",
            "degraded",
            "2.0 min",
        ] {
            assert!(text.contains(word), "{word}: {text}");
        }
        let text = Simulation { answer: &answer(false), layout: &layout }.text();
        assert!(text.contains("UNREADABLE") && text.contains("LOST (1 of 3 voters remain)"), "{text}");
        let value = Simulation { answer: &answer(true), layout: &layout }.json();
        assert_eq!((&value["loss"]["nodes"][0], &value["writes"][0]["rejected"]), (&json!("west-1"), &json!(true)));
    }
}
