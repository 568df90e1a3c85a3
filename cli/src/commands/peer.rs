//! The `peer` commands, which manage the peer records and show what the gateways have observed.

use std::{collections::BTreeMap, fs};

use pacsvault_cli_args::peer::{self as args, PeerSettings};
use pacsvault_client::{Client, cluster_config, gateway_tasks};
use pacsvault_model::{
    config::{Draft, Peer, Section},
    wire::{
        InvalidField,
        v1::{self, GatewayTaskKind},
    },
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use super::config::{update, value_text, warn_about_silent_gateways};
use crate::{
    context::Context,
    failure::Failure,
    output::{Output, Report, count_text, print_records, time_text},
};

/// The observations of all gateways about one system. Each event has the name of its gateway.
#[derive(Default)]
struct Activity {
    last_success: Option<(v1::PeerEvent, String)>,
    /// Newest first.
    failures: Vec<(v1::PeerEvent, String)>,
    is_failing: bool,
}

/// A peer or an unknown caller.
struct System {
    name: String,
    peer: Option<Peer>,
    unknown_address: String,
    activity: Activity,
}

pub async fn run(context: &Context, command: args::Peer) -> Result<(), Failure> {
    let client = context.connect()?;
    let out = context.out;
    match command {
        args::Peer::Add { name, settings } => {
            let values = collect_values(settings, Some(client.config().tenant.to_string()))?;
            update(out, &client, |draft| {
                if draft.base.peers.contains_key(&name) {
                    return Err(InvalidField::new(
                        &name,
                        "the peer exists; change it with `pacsvault peer set`",
                    ));
                }
                set_values(draft, &name, &values)
            })
            .await?;
        }
        args::Peer::Set { name, settings } => {
            let values = collect_values(settings, context.global.tenant.clone())?;
            update(out, &client, |draft| {
                require_peer(draft, &name)?;
                set_values(draft, &name, &values)
            })
            .await?;
        }
        args::Peer::Remove { name } => {
            update(out, &client, |draft| {
                draft.remove_peer(&name);
                require_peer(draft, &name)
            })
            .await?;
        }
        args::Peer::List => print_list(out, &observe(&client, "").await?),
        args::Peer::Show { name } => {
            let systems = observe(&client, &name).await?;
            if systems.is_empty() {
                return Err(Failure::new(
                    ErrorCode::NotFound,
                    format!("{name} is not a peer, and has not called recently"),
                )
                .with_hint("AE titles are case-sensitive; see `pacsvault peer list`"));
            }
            systems.iter().for_each(|system| out.print(system));
        }
        args::Peer::Echo { name } => echo(out, &client, &name).await?,
    }
    Ok(())
}

fn collect_values(
    PeerSettings(mut values): PeerSettings,
    tenant: Option<String>,
) -> Result<Vec<(&'static str, String)>, Failure> {
    if let Some((_, path)) = values.iter_mut().find(|(setting, _)| *setting == "tls_ca") {
        *path = fs::read_to_string(&path)
            .map_err(|error| Failure::file("read", path.as_ref(), &error))?;
    }
    values.extend(tenant.map(|tenant| ("tenant", tenant)));
    Ok(values)
}

fn set_values(
    draft: &mut Draft<'_>,
    name: &str,
    values: &[(&str, String)],
) -> Result<(), InvalidField> {
    for (setting, value) in values {
        draft.set(&format!("peers.{name}.{setting}"), &json!(value))?;
    }
    Ok(())
}

fn require_peer(draft: &Draft<'_>, name: &str) -> Result<(), InvalidField> {
    if draft.base.peers.contains_key(name) {
        return Ok(());
    }
    Err(InvalidField::new(
        name,
        "there is no such peer; see `pacsvault peer list`",
    ))
}

async fn ask_gateways(
    client: &Client,
    kind: GatewayTaskKind,
    name: &str,
) -> Result<v1::GatewayTaskStatus, Failure> {
    let task = v1::GatewayTask {
        kind: kind.into(),
        peer: name.to_owned(),
        ..Default::default()
    };
    let status = gateway_tasks::run(client, task).await?;
    warn_about_silent_gateways(&status);
    Ok(status)
}

async fn echo(out: Output, client: &Client, name: &str) -> Result<(), Failure> {
    let status = ask_gateways(client, GatewayTaskKind::Echo, name).await?;
    let rows = status.results.iter().map(|result| {
        let outcome = if result.error.is_empty() {
            "success"
        } else {
            "failure"
        };
        json!({"gateway": result.gateway, "result": outcome, "error": result.error})
    });
    print_records(out, &["gateway", "result", "error"], rows);
    let total = status.results.len() + status.silent_gateways.len();
    let succeeded = status
        .results
        .iter()
        .filter(|result| result.error.is_empty())
        .count();
    if succeeded == 0 || succeeded < total {
        return Err(Failure::new(
            ErrorCode::PeerFailing,
            format!("{succeeded} of {total} gateways have reached {name}"),
        ));
    }
    Ok(())
}

/// Returns the systems with this name, or all systems if `name` is empty. Peers come first.
async fn observe(client: &Client, name: &str) -> Result<Vec<System>, Failure> {
    let peers = cluster_config::get(client).await?.peers;
    let mut activities: BTreeMap<(String, String), Activity> = peers
        .keys()
        .filter(|peer| name.is_empty() || *peer == name)
        .map(|peer| ((String::new(), peer.clone()), Activity::default()))
        .collect();
    for result in ask_gateways(client, GatewayTaskKind::Activity, name)
        .await?
        .results
    {
        for observed in result.activity {
            if peers.contains_key(&observed.name) != observed.unknown_address.is_empty() {
                continue;
            }
            let with_gateway = |event| (event, result.gateway.clone());
            let total = activities
                .entry((observed.unknown_address, observed.name))
                .or_default();
            let successes = observed
                .last_success
                .map(with_gateway)
                .into_iter()
                .chain(total.last_success.take());
            total.last_success = successes.max_by_key(|(event, _)| event.time_millis);
            total
                .failures
                .extend(observed.failures.into_iter().map(with_gateway));
            total
                .failures
                .sort_by_key(|(event, _)| std::cmp::Reverse(event.time_millis));
            total.is_failing |= observed.failing;
        }
    }
    let systems = activities
        .into_iter()
        .map(|((unknown_address, name), activity)| System {
            peer: peers.get(&name).cloned(),
            name,
            unknown_address,
            activity,
        });
    Ok(systems.collect())
}

fn print_list(out: Output, systems: &[System]) {
    if out.json {
        return systems.iter().for_each(|system| out.print(system));
    }
    let rows = systems.iter().map(|system| {
        let report = system.json();
        let settings = &report["settings"];
        json!({
            "name": system.name,
            "state": report["state"],
            "tenant": settings["tenant"],
            "allow": value_text(&settings["allow"]),
            "source": settings.get("source_addresses").unwrap_or(&report["unknown_address"]),
            "address": settings["address"],
            "last_success": report["last_success"]["time"],
            "last_failure": report["failures"][0]["time"],
        })
    });
    print_records(
        out,
        &[
            "name",
            "state",
            "tenant",
            "allow",
            "source",
            "address",
            "last_success",
            "last_failure",
        ],
        rows,
    );
}

impl System {
    fn state(&self) -> &'static str {
        let activity = &self.activity;
        match (&activity.last_success, activity.failures.first()) {
            _ if self.peer.is_none() => "unknown",
            _ if activity.is_failing => "failing",
            (None, None) => "idle",
            (Some((success, _)), failure)
                if failure
                    .is_none_or(|(failure, _)| failure.time_millis <= success.time_millis) =>
            {
                "ok"
            }
            _ => "error",
        }
    }

    fn settings(&self) -> impl Iterator<Item = (&'static str, Value)> {
        self.peer.iter().flat_map(|peer| {
            peer.fields()
                .into_iter()
                .map(|field| (field.name, peer.get(field.name)))
        })
    }
}

impl Report for System {
    fn json(&self) -> Value {
        let event_json = |(event, gateway): &(v1::PeerEvent, String)| {
            json!({
                "time": time_text(event.time_millis),
                "gateway": gateway,
                "operation": event.operation,
                "detail": event.detail,
                "count": event.count.max(1),
            })
        };
        json!({
            "name": self.name,
            "state": self.state(),
            "unknown_address": self.peer.is_none().then_some(&self.unknown_address),
            "settings": Value::from_iter(self.settings()),
            "last_success": self.activity.last_success.as_ref().map(event_json),
            "failures": Value::from_iter(self.activity.failures.iter().map(event_json)),
        })
    }

    fn text(&self) -> String {
        let event_text = |(event, gateway): &(v1::PeerEvent, String)| {
            format!(
                "{}  {} on {gateway}",
                time_text(event.time_millis),
                event.operation
            )
        };
        let mut lines = vec![match self.peer {
            Some(_) => format!("Peer {}: {}", self.name, self.state()),
            None => format!("Unknown caller {} from {}", self.name, self.unknown_address),
        }];
        for (name, value) in self.settings() {
            if name == "tenant" || value != Peer::default().get(name) {
                lines.push(format!(
                    "  {name:<20}{}",
                    value_text(&value).lines().next().unwrap_or_default()
                ));
            }
        }
        let success = self.activity.last_success.as_ref().map(event_text);
        lines.push(format!(
            "\nLast success: {}",
            success
                .as_deref()
                .unwrap_or("none since the gateways started")
        ));
        if !self.activity.failures.is_empty() {
            lines.push("\nRecent failures:".to_owned());
        }
        for failure @ (event, _) in &self.activity.failures {
            lines.push(format!(
                "  {} ({})\n    {}",
                event_text(failure),
                count_text(event.count, "time"),
                event.detail
            ));
        }
        lines.join("\n")
    }
}
