//! Edits the records of DICOM and HL7 peers, and reports what the gateways have observed of them.

use std::collections::BTreeMap;

use pacsvault_model::{
    config::{Draft, Peer, Section},
    wire::{
        InvalidField,
        v1::{self, GatewayTaskKind},
    },
};
use pacsvault_ports::peer::RequestError;
use pacsvault_view::text::time_text;
use serde_json::{Value, json};

use crate::{client::Client, cluster_config, gateway_tasks};

/// The observations of all gateways about one system. Each event has the name of its gateway.
#[derive(Default)]
pub struct Activity {
    pub last_success: Option<(v1::PeerEvent, String)>,
    /// Newest first.
    pub failures: Vec<(v1::PeerEvent, String)>,
    pub is_failing: bool,
}

/// A peer or an unknown caller.
pub struct System {
    pub name: String,
    pub peer: Option<Peer>,
    pub unknown_address: String,
    pub activity: Activity,
}

impl System {
    pub fn state(&self) -> &'static str {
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

    pub fn settings(&self) -> impl Iterator<Item = (&'static str, Value)> {
        self.peer.iter().flat_map(|peer| {
            peer.fields()
                .into_iter()
                .map(|field| (field.name, peer.get(field.name)))
        })
    }

    /// Returns the output of `pacsvault gateway peer show --json`.
    pub fn to_json(&self) -> Value {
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
}

/// Adds a peer with the settings in `values`.
///
/// # Errors
/// Fails if the peer exists or a value is invalid.
pub fn add(
    draft: &mut Draft<'_>,
    name: &str,
    values: &[(String, Value)],
) -> Result<(), InvalidField> {
    if draft.base.peers.contains_key(name) {
        return Err(InvalidField::new(
            name,
            "the peer exists; change its settings instead",
        ));
    }
    set_values(draft, name, values)
}

/// Changes the settings of a peer. A null value restores the default.
///
/// # Errors
/// Fails if the peer does not exist or a value is invalid.
pub fn set(
    draft: &mut Draft<'_>,
    name: &str,
    values: &[(String, Value)],
) -> Result<(), InvalidField> {
    require_peer(draft, name)?;
    set_values(draft, name, values)
}

/// Removes a peer.
///
/// # Errors
/// Fails if the peer does not exist.
pub fn remove(draft: &mut Draft<'_>, name: &str) -> Result<(), InvalidField> {
    draft.remove_peer(name);
    require_peer(draft, name)
}

fn set_values(
    draft: &mut Draft<'_>,
    name: &str,
    values: &[(String, Value)],
) -> Result<(), InvalidField> {
    for (setting, value) in values {
        let key = format!("peers.{name}.{setting}");
        if value.is_null() {
            draft.unset(&key);
        } else {
            draft.set(&key, value)?;
        }
    }
    Ok(())
}

fn require_peer(draft: &Draft<'_>, name: &str) -> Result<(), InvalidField> {
    if draft.base.peers.contains_key(name) {
        return Ok(());
    }
    Err(InvalidField::new(
        name,
        "there is no such peer; see `pacsvault gateway peer list`",
    ))
}

/// Has every gateway perform a task that concerns the peer `name`.
///
/// # Errors
/// See [`gateway_tasks::run`].
pub async fn ask_gateways(
    client: &Client,
    kind: GatewayTaskKind,
    name: &str,
) -> Result<v1::GatewayTaskStatus, RequestError> {
    let task = v1::GatewayTask {
        kind: kind.into(),
        peer: name.to_owned(),
        ..Default::default()
    };
    gateway_tasks::run(client, task).await
}

/// Returns the systems with this name, or all systems if `name` is empty. Peers come first.
/// The status names the gateways that have not responded.
///
/// # Errors
/// Requires a role that may read the cluster configuration.
pub async fn observe(
    client: &Client,
    name: &str,
) -> Result<(Vec<System>, v1::GatewayTaskStatus), RequestError> {
    let peers = cluster_config::get(client).await?.peers;
    let mut activities: BTreeMap<(String, String), Activity> = peers
        .keys()
        .filter(|peer| name.is_empty() || *peer == name)
        .map(|peer| ((String::new(), peer.clone()), Activity::default()))
        .collect();
    let mut status = ask_gateways(client, GatewayTaskKind::Activity, name).await?;
    for result in std::mem::take(&mut status.results) {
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
    Ok((systems.collect(), status))
}
