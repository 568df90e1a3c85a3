//! The `cluster` commands, which create a cluster, transfer its leadership and evaluate its fault
//! tolerance.

mod create;
mod eviction_webhook;
mod maintenance;
mod plan;
mod transfer_leader;
mod what_if;

use pacsvault_cli_args::Cluster;
use pacsvault_runtime::wall_now;
use serde_json::json;

use crate::{
    context::Context,
    failure::Failure,
    output::{print_records, report_done, report_dry_run, time_text},
};

pub async fn run(context: &Context, command: Cluster) -> Result<(), Failure> {
    match command {
        Cluster::TransferLeader { node } => transfer_leader::run(context, &node).await,
        Cluster::Create(args) => create::run(context, args).await,
        Cluster::Maintenance(args) => maintenance::run(context, args).await,
        Cluster::Plan(args) => plan::run(context, args).await,
        Cluster::ConfirmTime { yes } => confirm_time(context, yes).await,
        Cluster::WhatIf(args) => what_if::run(context, args).await,
        Cluster::EvictionWebhook(args) => eviction_webhook::run(context, args).await,
    }
}

async fn confirm_time(context: &Context, yes: bool) -> Result<(), Failure> {
    let client = context.connect()?;
    let now = wall_now();
    print_records(context.out, &["time"], [json!({"time": time_text(now.0)})]);
    if !yes {
        return report_dry_run(context.out);
    }
    client.admin().confirm_time(now).await?;
    report_done(
        context.out,
        "Confirmed. Cluster time follows the nodes' clocks if they agree with this time.",
    )
}
