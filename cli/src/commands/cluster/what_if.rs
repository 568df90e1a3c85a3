//! The `cluster what-if` command, which simulates failures without changing the cluster.
//!
//! # Invariants
//!
//! The command succeeds only if all stored data would remain readable.

use pacsvault_admin::retry;
use pacsvault_cli_args as args;
use pacsvault_model::{
    health::{
        FailureScenario, RedundancyMargin,
        report::{WhatIf as Prediction, WriteImpact},
    },
    layout::{Layout, plan::survival_text},
    receipt::single_provider_text,
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_view::{
    json,
    text::{labeled, volume_name},
};
use serde_json::Value;

use crate::{
    commands::shared::health::{data_amount_text, redundancy_lines, stripe_count_text},
    context::Context,
    failure::Failure,
    output::{Report, seconds_text, size_text},
    resolve,
};

pub async fn run(context: &Context, args: args::WhatIf) -> Result<(), Failure> {
    // Ignoring `--site` here would report on a smaller failure than the operator probably has in
    // mind.
    if let Some(site) = &context.global.site {
        return Err(Failure::usage(
            "--site names the site that this client runs in, and does not simulate a failure",
        )
        .with_hint(format!(
            "to simulate the loss of that site, use --lose-site {site}"
        )));
    }
    if args.sites.is_empty() && args.nodes.is_empty() && args.volumes.is_empty() {
        return Err(Failure::usage(
            "specify at least one failure to simulate with --lose-site, --lose-node or \
             --lose-volume",
        ));
    }
    let client = context.connect()?;
    let layout = client.layout().await?;
    let scenario = FailureScenario {
        sites: args
            .sites
            .iter()
            .map(|site| resolve::cluster::site(&layout, site))
            .collect::<Result<_, _>>()?,
        nodes: args
            .nodes
            .iter()
            .map(|node| Ok(resolve::cluster::node(&layout, node)?.id))
            .collect::<Result<_, Failure>>()?,
        volumes: args
            .volumes
            .iter()
            .map(|volume| Ok(resolve::cluster::volume(&layout, volume)?.id))
            .collect::<Result<_, Failure>>()?,
    };
    let prediction =
        retry::during_election(async || client.admin().what_if(scenario.clone()).await).await?;
    context.out.print(&Simulation {
        prediction: &prediction,
        layout: &layout,
    });
    check_readable(&prediction)
}

fn check_readable(prediction: &Prediction) -> Result<(), Failure> {
    if prediction.all_readable {
        return Ok(());
    }
    let unreadable = prediction
        .by_margin
        .0
        .get(&RedundancyMargin::Unreadable)
        .copied()
        .unwrap_or_default();
    let text = format!(
        "{} would be unreadable after this failure",
        data_amount_text(unreadable)
    );
    Err(Failure::new(ErrorCode::WouldBeUnreadable, text).with_hint(
        "this was only a simulation; `pacsvault cluster plan` shows which failures each profile \
         tolerates",
    ))
}

/// The predicted effects of a failure.
struct Simulation<'a> {
    prediction: &'a Prediction,
    layout: &'a Layout,
}

impl Report for Simulation<'_> {
    fn json(&self) -> Value {
        json::what_if(self.prediction, self.layout)
    }

    fn text(&self) -> String {
        let Self { prediction, layout } = *self;
        let lost_nodes: Vec<String> = prediction
            .nodes_lost
            .iter()
            .map(|node| layout.name_of(*node))
            .collect();
        let lost_nodes = if lost_nodes.is_empty() {
            "none".to_owned()
        } else {
            lost_nodes.join(", ")
        };
        let reads = if prediction.all_readable {
            "all data remains readable"
        } else {
            "some data becomes UNREADABLE"
        };
        let durability = [
            format!(
                "{} at or above the durability target",
                data_amount_text(prediction.meets_target)
            ),
            format!(
                "{} below the durability target",
                data_amount_text(prediction.below_target)
            ),
        ];
        let (remaining, total) = prediction.voters;
        let quorum = if prediction.quorum {
            "maintained"
        } else {
            "LOST"
        };

        let mut lines = vec![format!(
            "Simulated loss of {}:",
            loss_text(prediction, layout)
        )];
        lines.extend(labeled("nodes lost", [lost_nodes]));
        lines.extend(labeled("reads", [reads.to_owned()]));
        lines.extend(redundancy_lines(&prediction.by_margin));
        lines.extend(labeled("durability", durability));
        let providers = prediction.single_providers.iter();
        lines.extend(labeled(
            "provider",
            providers.map(|site| format!("for some data, {}", single_provider_text(site))),
        ));
        lines.extend(labeled(
            "quorum",
            [format!("{quorum} ({remaining} of {total} voters remain)")],
        ));
        lines.extend(labeled(
            "new writes",
            prediction.writes.iter().map(writes_text),
        ));
        lines.extend(labeled("rebuild", rebuild_lines(prediction)));
        lines.join("\n")
    }
}

fn loss_text(prediction: &Prediction, layout: &Layout) -> String {
    let sites = prediction
        .scenario
        .sites
        .iter()
        .map(|site| format!("site {site}"));
    let nodes = prediction
        .scenario
        .nodes
        .iter()
        .map(|node| format!("node {}", layout.name_of(*node)));
    let volumes = prediction
        .scenario
        .volumes
        .iter()
        .map(|volume| format!("volume {}", volume_name(layout, *volume)));
    sites
        .chain(nodes)
        .chain(volumes)
        .collect::<Vec<_>>()
        .join(", ")
}

fn writes_text(writes: &WriteImpact) -> String {
    let WriteImpact {
        profile, reason, ..
    } = writes;
    let survival = survival_text(&writes.durability);
    match (writes.durability.is_empty(), writes.meets_target) {
        (true, _) => format!("{profile}: REJECTED: {reason}"),
        (false, true) => format!("{profile}: fully redundant (would {survival})"),
        (false, false) => format!("{profile}: degraded (would {survival}): {reason}"),
    }
}

fn rebuild_lines(prediction: &Prediction) -> Vec<String> {
    let rebuild = prediction.rebuild;
    if rebuild.stripes == 0 {
        return vec!["nothing needs to be rebuilt, or nothing can be".to_owned()];
    }
    let rate = size_text(prediction.rate_bytes_per_s);
    let duration = prediction
        .repair_s
        .map(|seconds| format!("about {} at {rate}/s", seconds_text(seconds)));
    let duration = duration.unwrap_or_else(|| "duration unknown".to_owned());
    let mut lines = vec![
        format!(
            "{} in {}, {duration}",
            size_text(rebuild.shard_bytes),
            stripe_count_text(rebuild.stripes)
        ),
        format!(
            "{} urgent, {} transferred between sites",
            size_text(prediction.urgent_bytes),
            size_text(prediction.wan_bytes)
        ),
    ];
    if prediction.shortfall_bytes > 0 {
        lines.push(format!(
            "INCOMPLETE: the remaining disks have no space for at least {}",
            size_text(prediction.shortfall_bytes)
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use pacsvault_model::{
        health::{StripeTotals, TotalsByMargin},
        ids::NodeId,
        layout::Failures,
    };
    use serde_json::json;

    use super::*;
    use crate::resolve::cluster::tests::sample_layout;

    fn sample_prediction(all_readable: bool) -> Prediction {
        let totals = StripeTotals {
            stripes: 2,
            content_bytes: 2 << 20,
            shard_bytes: 1 << 20,
        };
        let margin = if all_readable {
            RedundancyMargin::Tolerates(0)
        } else {
            RedundancyMargin::Unreadable
        };
        let write_impact = |durability: Vec<Failures>| WriteImpact {
            profile: "standard".parse().expect("a name"),
            durability,
            meets_target: false,
            reason: "one site is left".to_owned(),
        };
        Prediction {
            scenario: FailureScenario {
                sites: vec!["east".parse().expect("a name")],
                nodes: vec![NodeId(3)],
                volumes: Vec::new(),
            },
            nodes_lost: vec![NodeId(1), NodeId(2), NodeId(3)],
            by_margin: TotalsByMargin([(margin, totals)].into()),
            all_readable,
            quorum: all_readable,
            voters: (1, 3),
            writes: vec![
                write_impact(Vec::new()),
                write_impact(vec![Failures { sites: 0, nodes: 1 }]),
            ],
            rebuild: totals,
            repair_s: Some(120),
            ..Prediction::default()
        }
    }

    #[test]
    fn simulation_fails_only_if_data_becomes_unreadable() {
        assert!(check_readable(&sample_prediction(true)).is_ok());
        let failure = check_readable(&sample_prediction(false)).expect_err("unreadable");
        assert_eq!(failure.code, ErrorCode::WouldBeUnreadable);
        assert!(
            failure.message.starts_with("2.0 MiB in 2 stripes"),
            "{}",
            failure.message
        );
    }

    #[test]
    fn text_and_json_describe_the_simulated_loss() {
        let layout = sample_layout();
        let text = Simulation {
            prediction: &sample_prediction(true),
            layout: &layout,
        }
        .text();
        for expected in [
            "site east, node west-1",
            "7, east-1, west-1",
            "all data remains readable",
            "REJECTED",
            "degraded",
            "2.0 min",
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
        let text = Simulation {
            prediction: &sample_prediction(false),
            layout: &layout,
        }
        .text();
        assert!(
            text.contains("UNREADABLE") && text.contains("LOST (1 of 3 voters remain)"),
            "{text}"
        );
        let value = Simulation {
            prediction: &sample_prediction(true),
            layout: &layout,
        }
        .json();
        assert_eq!(
            (&value["loss"]["nodes"][0], &value["writes"][0]["rejected"]),
            (&json!("west-1"), &json!(true))
        );
    }
}
