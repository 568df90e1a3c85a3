//! Receives the heartbeats of gateways, and changes the catalog's registry on their behalf.
//!
//! # Invariants
//!
//! - A heartbeat is filed under the certificate that sent it.
//! - The number and the size of the stored heartbeats are bounded. Unregistered gateways cannot
//!   displace a registered one.
//! - A heartbeat enters the Raft log only if it changes the registry.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pacsvault_catalog::{gateways, hosts, key_rotation};
use pacsvault_model::{
    catalog::{self, Command, gateways::GatewayName},
    ids::SiteName,
    wire::{
        parse_optional_text, required,
        v1::{self, RegistrationChange},
    },
};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Class, ErrorCode, Principal, RequestError, check_outcomes},
};
use parking_lot::{Mutex, MutexGuard};
use prost::Message;

use crate::slots::ReplicaSlot;

/// The maximum encoded size of a heartbeat.
const HEARTBEAT_BYTES_MAX: usize = 16 << 10;
/// How long the heartbeat of an unregistered gateway is kept.
const UNREGISTERED_LIFETIME: Duration = Duration::from_secs(20);

/// The latest heartbeat that this node has received from each gateway.
pub(crate) struct GatewayHeartbeats {
    env: SharedEnv,
    replica: Arc<ReplicaSlot>,
    latest: Mutex<BTreeMap<GatewayName, Received>>,
}

struct Received {
    /// The monotonic time of arrival.
    at: Duration,
    heartbeat: v1::GatewayHeartbeat,
}

impl GatewayHeartbeats {
    pub(crate) fn new(env: SharedEnv, replica: Arc<ReplicaSlot>) -> Self {
        Self {
            env,
            replica,
            latest: Mutex::default(),
        }
    }

    pub(crate) async fn receive(
        &self,
        caller: &Principal,
        request: v1::SendGatewayHeartbeatRequest,
    ) -> Result<v1::SendGatewayHeartbeatResponse, RequestError> {
        let change = request.change();
        let mut heartbeat = required("heartbeat", request.heartbeat).map_err(invalid)?;
        let (name, site) = identify(caller, &mut heartbeat)?;
        let replica = self.replica.require()?;
        let status = replica.status();
        let view = replica.view();
        let registration = gateways::running(view.as_ref(), &name).map_err(unreadable)?;
        let site_text = site.as_ref().map_or("", SiteName::as_str);
        let in_use = key_rotation::key_usage(view.as_ref()).map_err(unreadable)?;
        let response = v1::SendGatewayHeartbeatResponse {
            is_registered: registration
                .as_ref()
                .is_some_and(|registration| registration.site == site_text),
            has_leader: status.current_leader().is_some() && status.stalled.is_none(),
            applied_index: status.applied.0,
            oldest_key_generation: key_rotation::oldest_generation(view.as_ref())
                .map_err(unreadable)?,
            key_generations_in_use: in_use.into_keys().collect(),
            ..Default::default()
        };
        let command = match change {
            RegistrationChange::Unspecified => {
                self.store(name, heartbeat)?;
                None
            }
            RegistrationChange::Register => {
                (!response.is_registered).then_some(Command::RegisterGateway { name, site })
            }
            RegistrationChange::Deregister => {
                self.latest().remove(&name);
                registration.map(|_| Command::ForgetGateway(name))
            }
        };
        if let Some(command) = command {
            check_outcomes(&replica.propose_own(vec![command]).await?)?;
        }
        Ok(response)
    }

    /// Returns this node's heartbeats, and the part of its catalog against which they are checked.
    pub(crate) fn evidence(&self) -> Result<v1::GatewayEvidence, RequestError> {
        let replica = self.replica.require()?;
        let applied_index = replica.status().applied.0;
        let view = replica.view();
        let registry = gateways::all(view.as_ref()).map_err(unreadable)?;
        let in_use = key_rotation::key_usage(view.as_ref()).map_err(unreadable)?;
        let now = self.env.now().0;
        let to_message = |received: &Received| v1::ReceivedHeartbeat {
            age_millis: u64::try_from(now.saturating_sub(received.at).as_millis())
                .unwrap_or(u64::MAX),
            heartbeat: Some(received.heartbeat.clone()),
        };
        let heartbeats = self.latest().values().map(to_message).collect();
        Ok(v1::GatewayEvidence {
            applied_index,
            registrations: registry.into_values().collect(),
            heartbeats,
            oldest_key_generation: key_rotation::oldest_generation(view.as_ref())
                .map_err(unreadable)?,
            key_generations_in_use: in_use.into_keys().collect(),
            client_key_generations: hosts::client_key_generations(view.as_ref(), &replica.policy())
                .map_err(unreadable)?
                .into_iter()
                .collect(),
        })
    }

    fn store(
        &self,
        name: GatewayName,
        heartbeat: v1::GatewayHeartbeat,
    ) -> Result<(), RequestError> {
        let now = self.env.now().0;
        let received = Received { at: now, heartbeat };
        if let Some(previous) = self.latest().get_mut(&name) {
            *previous = received;
            return Ok(());
        }
        let registry =
            gateways::all(self.replica.require()?.view().as_ref()).map_err(unreadable)?;
        let mut latest = self.latest();
        latest.retain(|other, received| {
            registry.contains_key(other) || now.saturating_sub(received.at) < UNREGISTERED_LIFETIME
        });
        if registry.contains_key(&name) || name.fits_among(latest.keys()) {
            latest.insert(name, received);
        }
        Ok(())
    }

    fn latest(&self) -> MutexGuard<'_, BTreeMap<GatewayName, Received>> {
        self.latest.lock()
    }
}

/// Validates a heartbeat, and replaces the instance name in it with the gateway's full name.
fn identify(
    caller: &Principal,
    heartbeat: &mut v1::GatewayHeartbeat,
) -> Result<(GatewayName, Option<SiteName>), RequestError> {
    let Principal::Gateway(certificate) = caller else {
        return Err(invalid("the caller is not a gateway"));
    };
    if heartbeat.encoded_len() > HEARTBEAT_BYTES_MAX {
        return Err(invalid(format!(
            "it is larger than {HEARTBEAT_BYTES_MAX} bytes"
        )));
    }
    let evidence = required("evidence", heartbeat.evidence.as_mut()).map_err(invalid)?;
    let name = GatewayName::new(certificate, &evidence.name).map_err(invalid)?;
    evidence.name = name.to_string();
    Ok((
        name,
        parse_optional_text("site", &evidence.site).map_err(invalid)?,
    ))
}

fn invalid(cause: impl std::fmt::Display) -> RequestError {
    let text = format!("cannot accept the gateway heartbeat: {cause}");
    RequestError::new(Class::Reject, ErrorCode::InvalidArgument, text)
}

fn unreadable(error: catalog::Error) -> RequestError {
    let text = format!("cannot read the catalog on this node: {error}");
    RequestError::new(Class::Retry, ErrorCode::Unavailable, text)
}
