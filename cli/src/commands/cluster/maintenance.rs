//! The `cluster maintenance` command, which edits the setting `healing.maintenance`.

use pacsvault_cli_args::Maintenance;
use pacsvault_client::{Client, cluster_config};
use pacsvault_model::{
    config::{ClusterConfig, MaintenanceTarget, MaintenanceWindow},
    ids::WallMillis,
    layout::NodeState,
};
use pacsvault_runtime::wall_now;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{eprint_line, print_records, time_text},
};

const SETTING: &str = "healing.maintenance";

pub async fn run(context: &Context, args: Maintenance) -> Result<(), Failure> {
    let client = context.connect()?;
    let mut config = cluster_config::get(&client).await?;
    for target in &args.targets {
        if !args.end {
            check_exists(&client, target).await?;
        } else if open_windows(&config).all(|window| window.target != *target) {
            return Err(Failure::usage(format!("{target} is not in maintenance")));
        }
    }
    if !args.targets.is_empty() {
        let until = WallMillis(wall_now().0 + args.duration.as_secs().max(1) * 1_000);
        let started = args.targets.iter().filter(|_| !args.end);
        let started = Vec::from_iter(started.map(|target| MaintenanceWindow {
            target: target.clone(),
            until,
        }));
        let plan = cluster_config::update(&client, |draft| {
            let windows = open_windows(draft.base)
                .filter(|window| !args.targets.contains(&window.target))
                .chain(&started);
            let value = Value::from_iter(windows.map(ToString::to_string));
            if value == json!([]) {
                draft.unset(SETTING);
                return Ok(());
            }
            draft.set(SETTING, &value).map(drop)
        });
        config = plan.await?.new;
    }
    let rows = Vec::from_iter(open_windows(&config).map(
        |window| json!({"target": window.target.to_string(), "until": time_text(window.until.0)}),
    ));
    if rows.is_empty() {
        eprint_line("Nothing is in maintenance.");
    } else {
        print_records(context.out, &["target", "until"], rows);
    }
    Ok(())
}

fn open_windows(config: &ClusterConfig) -> impl Iterator<Item = &MaintenanceWindow> {
    config.healing.open_windows(wall_now())
}

async fn check_exists(client: &Client, target: &MaintenanceTarget) -> Result<(), Failure> {
    let layout = client.coordinator().linearizable_layout().await?;
    let mut nodes = layout.nodes.values();
    if nodes.any(|node| node.state != NodeState::Removed && target.covers_node(node)) {
        return Ok(());
    }
    let gateways = client.admin().check_health().await?.gateways;
    if gateways
        .iter()
        .any(|gateway| target.covers_gateway(&gateway.name, &gateway.site))
    {
        return Ok(());
    }
    Err(Failure::usage(format!("the cluster has no {target}"))
        .with_hint("see `pacsvault status` and `pacsvault gateway list`"))
}
