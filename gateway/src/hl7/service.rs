//! Authorizes a message, and commits its changes on behalf of its sender.

use pacsvault_authz::dimse::{Operation, allows};
use pacsvault_model::config::{ClusterConfig, Peer, Right};
use pacsvault_model::wire::v1::{self, change_patient_request};
use pacsvault_ports::{
    auth_failures::{self, Interface, Reason},
    peer::Class,
    trace_context::{Actor, TraceContext},
};

use super::{
    adt::{self, Change, Defaults, Event},
    error::MessageError,
    message::{Message, msh},
};
use crate::{activity::RemoteSystem, gateway::Gateway, peer_binding::Connection};

/// The result of a message, as the metric reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Applied,
    /// The message repeats what is known.
    Unchanged,
    /// The event does not change patients.
    Ignored,
    /// The message is malformed, or exceeds a limit.
    Invalid,
    Denied,
    /// The cluster or the gateway was unavailable or overloaded.
    Failed,
}

impl Outcome {
    pub const ALL: [Self; 6] = [
        Self::Applied,
        Self::Unchanged,
        Self::Ignored,
        Self::Invalid,
        Self::Denied,
        Self::Failed,
    ];

    pub(super) fn of_error(error: &MessageError) -> Self {
        match error {
            MessageError::Invalid(_) => Self::Invalid,
            MessageError::UnknownSender | MessageError::NotAllowed(_) => Self::Denied,
            MessageError::Memory(_) => Self::Failed,
            MessageError::Cluster(cause) | MessageError::Incomplete { cause, .. } => {
                match cause.class {
                    _ if cause.is_denial() => Self::Denied,
                    Class::Reject | Class::NotFound => Self::Invalid,
                    Class::Retry
                    | Class::Unknown
                    | Class::Exhausted
                    | Class::Corrupt
                    | Class::Bug => Self::Failed,
                }
            }
        }
    }

    /// Returns the counter of the messages with this result.
    pub fn counter(self) -> metrics::Counter {
        let result = match self {
            Self::Applied => "applied",
            Self::Unchanged => "unchanged",
            Self::Ignored => "ignored",
            Self::Invalid => "invalid",
            Self::Denied => "denied",
            Self::Failed => "failed",
        };
        metrics::counter!("pacsvault_gateway_hl7_messages_total", "result" => result)
    }
}

/// Returns the peers that may send HL7 messages on `connection`.
pub fn permitted_peers<'a>(
    config: &'a ClusterConfig,
    connection: &Connection,
) -> impl Iterator<Item = &'a Peer> {
    config.peers.values().filter(|peer| {
        !peer.allow.is_empty()
            && peer.hl7_application.is_some()
            && connection.check(peer).is_ok()
            && (connection.is_tls || !peer.require_tls)
    })
}

/// Processes one message. The current configuration applies, because a connection can stay open for
/// months. Sets `sender` once the message has identified it.
pub async fn process(
    gateway: &Gateway,
    connection: &Connection,
    bytes: &[u8],
    sender: &mut RemoteSystem,
) -> Result<Outcome, MessageError> {
    let message = Message::parse(bytes)?;
    let config = gateway.config();
    let peer = identify_sender(&config, connection, &message).inspect_err(|_| {
        let application = message
            .header_component(msh::SENDING_APPLICATION, 1)
            .escape_ascii()
            .to_string();
        *sender = RemoteSystem::caller(&config, &application, connection.address);
    })?;
    *sender = RemoteSystem::peer(&peer.ae_title);
    let Some(event) = adt::event(&message)? else {
        return Ok(Outcome::Ignored);
    };
    let subject = format!("ae/{}", peer.ae_title);
    let (operation, right) = match event {
        Event::Update => (Operation::UpdatePatient, Right::Update),
        Event::Merge | Event::Unmerge => (Operation::MergePatients, Right::Merge),
    };
    if !allows(&peer.allow, operation) {
        let address = Some(connection.address);
        auth_failures::report(Interface::Hl7, Reason::NotAllowed, address, &subject);
        return Err(MessageError::NotAllowed(right.as_str()));
    }
    let defaults = Defaults {
        issuer: peer.default_issuer(),
        charset: &peer.hl7_charset,
    };
    let may_update = allows(&peer.allow, Operation::UpdatePatient);
    let requests = adt::changes(&message, event, defaults)?
        .iter()
        .filter(|change| may_update || change.merge_into.is_some())
        .map(|change| build_request(peer, &message, event, change))
        .collect();
    let actor = Actor {
        client: subject,
        client_endpoint: connection.endpoint(),
        ..Actor::default()
    };
    TraceContext::current()
        .with_actor(Some(actor))
        .attach(commit(gateway, requests))
        .await
}

fn identify_sender<'a>(
    config: &'a ClusterConfig,
    connection: &Connection,
    message: &Message<'_>,
) -> Result<&'a Peer, MessageError> {
    let application = message.header_component(msh::SENDING_APPLICATION, 1);
    let facility = message.header_component(msh::SENDING_FACILITY, 1);
    let mut matches = permitted_peers(config, connection).filter(|peer| {
        let expected_facility = peer.hl7_facility.as_ref();
        peer.hl7_application.as_deref().map(str::as_bytes) == Some(application)
            && expected_facility.is_none_or(|expected| expected.as_bytes() == facility)
    });
    // Peers can differ in their tenant and their issuer, so the gateway must not guess.
    if let (Some(only), None) = (matches.next(), matches.next()) {
        return Ok(only);
    }
    auth_failures::report(
        Interface::Hl7,
        Reason::UnknownIdentity,
        Some(connection.address),
        &String::from_utf8_lossy(application),
    );
    Err(MessageError::UnknownSender)
}

fn build_request(
    peer: &Peer,
    message: &Message<'_>,
    event: Event,
    change: &Change,
) -> v1::ChangePatientRequest {
    let control_id = message.printable_control_id();
    let trigger = message
        .header_component(msh::MESSAGE_TYPE, 2)
        .escape_ascii();
    let kind = match &change.merge_into {
        Some(survivor) if event == Event::Unmerge => {
            change_patient_request::Change::UnmergeFrom(survivor.exact_label())
        }
        Some(survivor) => change_patient_request::Change::MergeInto(survivor.exact_label()),
        None => change_patient_request::Change::Update(true),
    };
    v1::ChangePatientRequest {
        tenant: peer.tenant.to_string(),
        patient: change.patient.exact_label(),
        change: Some(kind),
        demographics: change.demographics.iter().map(Into::into).collect(),
        reason: format!("HL7 {trigger} message {control_id}"),
        request_id: request_id(&peer.ae_title, message, change),
        ..Default::default()
    }
}

/// Returns an identifier by which the cluster recognizes a retransmission. It covers the content of
/// the change, because senders reuse control IDs after a restart. It does not cover the whole
/// message, because a retransmission can have a new timestamp.
fn request_id(ae_title: &str, message: &Message<'_>, change: &Change) -> String {
    let mut hasher = blake3::Hasher::new();
    let mut add = |bytes: &[u8]| {
        hasher.update(&(bytes.len() as u64).to_le_bytes());
        hasher.update(bytes);
    };
    add(ae_title.as_bytes());
    add(message.header_component(msh::MESSAGE_TYPE, 2));
    add(message.header_field(msh::CONTROL_ID));
    let survivor = change.merge_into.as_ref().map(|id| id.exact_label());
    add(survivor.unwrap_or_default().as_bytes());
    for attribute in &change.demographics {
        add(&attribute.tag.to_le_bytes());
        add(attribute.value.as_bytes());
    }
    hasher.finalize().to_hex().to_string()
}

/// Makes the changes in order. Each change is atomic, but the list is not, so the cluster first
/// validates all changes that follow the first one.
async fn commit(
    gateway: &Gateway,
    requests: Vec<v1::ChangePatientRequest>,
) -> Result<Outcome, MessageError> {
    let patients = gateway.client.patients();
    for request in requests.iter().skip(1) {
        let dry_run = v1::ChangePatientRequest {
            dry_run: true,
            ..request.clone()
        };
        patients
            .change(dry_run)
            .await
            .map_err(MessageError::Cluster)?;
    }
    let mut outcome = Outcome::Unchanged;
    for (applied_count, request) in requests.into_iter().enumerate() {
        match patients.change(request).await {
            Ok(response) if response.changed => outcome = Outcome::Applied,
            Ok(_) => {}
            Err(cause) if applied_count == 0 => return Err(MessageError::Cluster(cause)),
            Err(cause) => {
                return Err(MessageError::Incomplete {
                    applied_count,
                    cause,
                });
            }
        }
    }
    Ok(outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTINGS: &str = r#"
        [peers.NORTH]
        hl7_application = "HIS"
        hl7_facility = "N"
        source_addresses = ["10.0.0.1", "10.0.0.3"]
        allow = ["update"]

        [peers.SOUTH]
        hl7_application = "HIS"
        source_addresses = ["10.0.0.2", "10.0.0.3"]
        allow = ["update"]

        [peers.ENCRYPTED]
        hl7_application = "HIS"
        source_addresses = ["10.0.0.4"]
        require_tls = true
        allow = ["update"]

        [peers.HIS]
        source_addresses = ["10.0.0.5"]
        allow = ["store"]
    "#;

    #[test]
    fn sender_must_match_exactly_one_peer() {
        let document =
            pacsvault_runtime::environment::read_toml(SETTINGS, |_| None).expect("valid TOML");
        let config = ClusterConfig::from_document(&document).expect("the configuration is valid");
        for (host, sender, expected) in [
            (1, "HIS^1.2^ISO|N", Some("NORTH")),
            (1, "HIS|S", None),
            (1, "LAB|N", None),
            (2, "HIS|N", Some("SOUTH")),
            (3, "HIS|N", None),
            (4, "HIS|N", None),
            (5, "HIS|N", None),
        ] {
            let connection = Connection {
                address: [10, 0, 0, host].into(),
                is_tls: false,
                certificate: None,
            };
            let header = format!("MSH|^~\\&|{sender}");
            let message = Message::parse(header.as_bytes()).expect("the header is valid");
            let found = identify_sender(&config, &connection, &message).ok();
            let ae_title = found.map(|peer| peer.ae_title.as_str());
            assert_eq!(ae_title, expected, "{host} {sender}");
        }
    }
}
