//! The `peer` commands, which manage the peer records and show what the gateways have observed.

use std::fs;

use pacsvault_cli_args::peer::{self as args, PeerSettings};
use pacsvault_client::{
    Client,
    peers::{self, System},
};
use pacsvault_model::{
    config::{Peer, Section},
    wire::v1::{self, GatewayTaskKind},
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use super::config::{update, value_text, warn_about_silent_gateways};
use crate::{
    context::Context,
    failure::Failure,
    output::{Output, Report, count_text, print_records, time_text},
};

pub async fn run(context: &Context, command: args::Peer) -> Result<(), Failure> {
    let client = context.connect()?;
    let out = context.out;
    match command {
        args::Peer::Add { name, settings } => {
            let values = collect_values(settings, Some(client.config().tenant.to_string()))?;
            update(out, &client, |draft| peers::add(draft, &name, &values)).await?;
        }
        args::Peer::Set { name, settings } => {
            let values = collect_values(settings, context.global.tenant.clone())?;
            update(out, &client, |draft| peers::set(draft, &name, &values)).await?;
        }
        args::Peer::Remove { name } => {
            update(out, &client, |draft| peers::remove(draft, &name)).await?;
        }
        args::Peer::List => print_list(out, &observe(&client, "").await?),
        args::Peer::Show { name } => {
            let systems = observe(&client, &name).await?;
            if systems.is_empty() {
                return Err(Failure::new(
                    ErrorCode::NotFound,
                    format!("{name} is not a peer, and has not called recently"),
                )
                .with_hint("AE titles are case-sensitive; see `pacsvault gateway peer list`"));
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
) -> Result<Vec<(String, Value)>, Failure> {
    if let Some((_, path)) = values.iter_mut().find(|(setting, _)| *setting == "tls_ca") {
        *path = fs::read_to_string(&path)
            .map_err(|error| Failure::file("read", path.as_ref(), &error))?;
    }
    values.extend(tenant.map(|tenant| ("tenant", tenant)));
    Ok(values
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value.into()))
        .collect())
}

async fn echo(out: Output, client: &Client, name: &str) -> Result<(), Failure> {
    let status = peers::ask_gateways(client, GatewayTaskKind::Echo, name).await?;
    warn_about_silent_gateways(&status);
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

async fn observe(client: &Client, name: &str) -> Result<Vec<System>, Failure> {
    let (systems, status) = peers::observe(client, name).await?;
    warn_about_silent_gateways(&status);
    Ok(systems)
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

impl Report for System {
    fn json(&self) -> Value {
        self.to_json()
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
