//! Derives what a gateway can do from the responses to its heartbeats.
//!
//! # Invariants
//!
//! - A capability requires a recent response. A gateway that has none is not ready.
//! - The age of a response is counted in heartbeat rounds and not in seconds. A gateway that was
//!   starved of CPU time therefore does not conclude that the cluster has disappeared.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use pacsvault_keys::Keyring;
use pacsvault_model::{
    ids::{LayoutVersion, VolumeId},
    layout::{Layout, NodeState, placement::Placer},
    text::list_text,
    wire::v1,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

/// The number of rounds for which a response counts as recent. With the default interval, this is
/// several times the duration of an election.
const RECENT_ROUNDS: u64 = 6;
/// The maximum number of nodes that one message names.
const NAMED_NODES_MAX: usize = 6;
/// The error code of [`check_transfers`].
pub(super) const TRANSFERS_LOST: ErrorCode = ErrorCode::NodesUnresponsive;

/// The capabilities of a gateway. An error states why a capability is missing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Readiness {
    pub store: Result<(), RequestError>,
    pub read: Result<(), RequestError>,
}

impl Readiness {
    /// Returns whether the gateway can do any useful work.
    pub fn is_ready(&self) -> bool {
        self.store.is_ok() || self.read.is_ok()
    }

    /// Describes the missing capabilities, if there are any.
    pub fn problem(&self) -> Option<String> {
        let describe = |action: &str, cause: &RequestError| {
            format!("cannot {action}: {} [{}]", cause.message, cause.code)
        };
        match (&self.store, &self.read) {
            (Ok(()), Ok(())) => None,
            (Err(cause), Ok(())) => Some(describe("store", cause)),
            (Ok(()), Err(cause)) => Some(describe("read", cause)),
            (Err(store), Err(read)) if store.code == read.code => {
                Some(describe("store or read", store))
            }
            (Err(store), Err(read)) => Some(format!(
                "{}; {}",
                describe("store", store),
                describe("read", read)
            )),
        }
    }

    pub(super) fn from_condition(condition: Result<(), RequestError>) -> Self {
        Self {
            store: condition.clone(),
            read: condition,
        }
    }

    /// Returns the capabilities that both values have. The causes in `self` take precedence.
    pub(super) fn and(self, other: Self) -> Self {
        Self {
            store: self.store.and(other.store),
            read: self.read.and(other.read),
        }
    }
}

impl fmt::Display for Readiness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.problem() {
            None => f.write_str("ready"),
            Some(problem) if self.is_ready() => write!(f, "ready, but {problem}"),
            Some(problem) => write!(f, "not ready: {problem}"),
        }
    }
}

/// The recent responses to a gateway's heartbeats.
#[derive(Default)]
pub(super) struct Responses {
    round: u64,
    /// The round of the latest response from each address.
    responders: BTreeMap<String, u64>,
    /// The last round in which a node that had a leader responded.
    leader_round: Option<u64>,
    /// The response of the most up-to-date replica.
    newest: v1::SendGatewayHeartbeatResponse,
    last_error: Option<RequestError>,
    /// Computing a placement is expensive, and its inputs rarely change.
    shard_access: Option<ShardAccess>,
}

struct ShardAccess {
    layout_version: LayoutVersion,
    unreachable: BTreeSet<VolumeId>,
    readiness: Readiness,
}

impl Responses {
    /// Starts the next round, and discards the responses that are no longer recent.
    pub fn start_round(&mut self) {
        self.round += 1;
        let oldest = self.round.saturating_sub(RECENT_ROUNDS);
        self.responders.retain(|_, round| *round >= oldest);
        self.leader_round.take_if(|round| *round < oldest);
    }

    pub fn record(
        &mut self,
        address: &str,
        result: Result<v1::SendGatewayHeartbeatResponse, RequestError>,
    ) {
        let response = match result {
            Ok(response) => response,
            Err(error) => {
                self.last_error = Some(error);
                return;
            }
        };
        self.responders.insert(address.to_owned(), self.round);
        if !response.has_leader {
            return;
        }
        // The log index can decrease when a cluster is recovered, which follows an outage.
        if self.leader_round.is_none() || response.applied_index >= self.newest.applied_index {
            self.newest = response;
        }
        self.leader_round = Some(self.round);
    }

    /// Checks the access to the catalog. Reads also need a leader, because they are audited.
    pub fn check_catalog(&self) -> Result<(), RequestError> {
        if self.leader_round.is_some() {
            return Ok(());
        }
        if !self.responders.is_empty() {
            let text = "no reachable node has a leader; this site is isolated, or the cluster has \
                        lost its quorum";
            return Err(temporary(ErrorCode::NoLeader, text));
        }
        let Some(error) = &self.last_error else {
            return Err(temporary(
                ErrorCode::NodeUnreachable,
                "no node has responded yet",
            ));
        };
        let is_silent = matches!(error.code, ErrorCode::Timeout | ErrorCode::ConnectionLost);
        let code = if is_silent {
            ErrorCode::NodeUnreachable
        } else {
            error.code
        };
        Err(temporary(
            code,
            format!("cannot use any node: {}", error.message),
        ))
    }

    /// Compares the keyring with the generations that the catalog accepts and uses.
    pub fn check_keyring(&self, keyring: &Keyring) -> Readiness {
        let active = keyring.active_generation();
        let store = if active < self.newest.oldest_key_generation {
            let text = format!(
                "key generation {active} has been retired; install the current keyring on this gateway"
            );
            Err(temporary(ErrorCode::KeysUnavailable, text))
        } else {
            Ok(())
        };
        let in_use = self.newest.key_generations_in_use.iter().copied();
        Readiness {
            store,
            read: keyring
                .check_generations(in_use)
                .map_err(RequestError::from),
        }
    }

    /// Checks that the nodes that respond are sufficient for the default profile.
    pub fn check_shards(&mut self, layout: &Layout) -> Readiness {
        let is_unreachable = |volume: &VolumeId| {
            layout
                .node_of(*volume)
                .is_none_or(|node| !self.responders.contains_key(&node.address))
        };
        let unreachable: BTreeSet<VolumeId> = layout
            .volumes
            .keys()
            .copied()
            .filter(is_unreachable)
            .collect();
        self.shard_access.take_if(|cached| {
            cached.layout_version != layout.version || cached.unreachable != unreachable
        });
        let access = self.shard_access.get_or_insert_with(|| ShardAccess {
            layout_version: layout.version,
            readiness: assess_volumes(layout, &unreachable),
            unreachable,
        });
        access.readiness.clone()
    }
}

/// Returns the capabilities in an isolated site.
pub(super) fn check_isolation(serves_stale_reads: bool) -> Readiness {
    if !serves_stale_reads {
        let text = "this site is isolated, and its nodes no longer serve reads; their warnings \
                    state the reason";
        return Readiness::from_condition(Err(temporary(ErrorCode::SiteIsolated, text)));
    }
    let text = "this site is isolated, and the data that it serves may be out of date";
    Readiness {
        store: Err(temporary(ErrorCode::SiteIsolated, text)),
        read: Ok(()),
    }
}

/// Checks the probes with large messages, because a path can lose those and still carry heartbeats.
///
/// A probe also fails on a very slow link, so client operations that all succeed take precedence.
pub(super) fn check_transfers(layout: &Layout, evidence: &v1::ProcessEvidence) -> Readiness {
    let sending = assess_direction(layout, evidence, |transfer| transfer.sent);
    let receiving = assess_direction(layout, evidence, |transfer| transfer.received);
    let decide = |probed: Result<(), RequestError>, operations: Option<&v1::OperationEvidence>| {
        if probed.is_ok()
            || operations.is_some_and(|counts| counts.succeeded > 0 && counts.failed == 0)
        {
            return Ok(());
        }
        let text =
            "large messages to or from too many sites are lost; check the network path and its MTU";
        Err(temporary(TRANSFERS_LOST, text))
    };
    Readiness {
        store: decide(sending.store, evidence.stores.as_ref()),
        read: decide(receiving.read, evidence.reads.as_ref()),
    }
}

fn assess_direction(
    layout: &Layout,
    evidence: &v1::ProcessEvidence,
    direction: fn(&v1::TransferEvidence) -> Option<v1::TransferResult>,
) -> Readiness {
    let mut lossy_sites: BTreeSet<&str> = BTreeSet::new();
    for transfer in &evidence.transfers {
        if direction(transfer)
            .is_some_and(|result| result.impaired && result.throughput_bytes_per_s.is_none())
        {
            let partner = layout
                .nodes
                .values()
                .find(|node| node.name.as_str() == transfer.node);
            lossy_sites.extend(partner.map(|node| node.site.as_str()));
        }
    }
    if lossy_sites.is_empty() {
        return Readiness::from_condition(Ok(()));
    }
    let is_affected = |volume: &VolumeId| {
        layout
            .node_of(*volume)
            .is_some_and(|node| lossy_sites.contains(&node.site.as_str()))
    };
    let affected: BTreeSet<VolumeId> = layout.volumes.keys().copied().filter(is_affected).collect();
    assess_volumes(layout, &affected)
}

fn assess_volumes(layout: &Layout, unreachable: &BTreeSet<VolumeId>) -> Readiness {
    let Some(profile) = layout.profiles.get(&layout.default_profile) else {
        let error = temporary(ErrorCode::Unavailable, "the cluster has no default profile");
        return Readiness::from_condition(Err(error));
    };
    let mut sites = BTreeSet::new();
    let mut reachable_sites = BTreeSet::new();
    let mut silent_nodes = BTreeSet::new();
    for volume in layout.volumes.keys() {
        let Some(node) = layout
            .node_of(*volume)
            .filter(|node| node.state != NodeState::Removed)
        else {
            continue;
        };
        sites.insert(&node.site);
        if unreachable.contains(volume) {
            silent_nodes.insert(node.name.as_str());
        } else {
            reachable_sites.insert(&node.site);
        }
    }
    let silence = || {
        let names = list_text(&silent_nodes, NAMED_NODES_MAX);
        temporary(
            ErrorCode::NodeUnreachable,
            format!("too few nodes respond; no response from {names}"),
        )
    };
    let store = match Placer::new(layout, profile, unreachable) {
        Ok(_) => Ok(()),
        Err(_) => match Placer::new(layout, profile, &BTreeSet::new()) {
            Ok(_) => Err(silence()),
            Err(error) => Err(temporary(
                ErrorCode::InsufficientRedundancy,
                error.to_string(),
            )),
        },
    };
    // This is an upper bound for evenly placed stripes, so that a gateway stays ready while it can
    // read some of the data.
    let reachable_shards =
        reachable_sites.len() * profile.code.total().div_ceil(sites.len().max(1));
    let can_read = reachable_shards >= usize::from(profile.code.data_u8());
    Readiness {
        store,
        read: if can_read { Ok(()) } else { Err(silence()) },
    }
}

/// Returns an error after which a sender should keep its data and try again.
pub(super) fn temporary(code: ErrorCode, message: impl Into<String>) -> RequestError {
    RequestError::new(Class::Retry, code, message.into())
}

#[cfg(test)]
mod tests {
    use pacsvault_model::layout::testing;

    use super::*;

    fn run_rounds(responses: &mut Responses, count: u64, has_leader: bool) -> Option<ErrorCode> {
        for _ in 0..count {
            responses.start_round();
            let response = v1::SendGatewayHeartbeatResponse {
                has_leader,
                ..Default::default()
            };
            responses.record("a1", Ok(response));
        }
        responses.check_catalog().err().map(|error| error.code)
    }

    #[test]
    fn only_a_lasting_lack_of_a_leader_ends_readiness() {
        let mut responses = Responses::default();
        assert_eq!(
            run_rounds(&mut responses, 0, true),
            Some(ErrorCode::NodeUnreachable)
        );
        assert_eq!(run_rounds(&mut responses, 1, true), None);
        assert_eq!(run_rounds(&mut responses, RECENT_ROUNDS, false), None);
        assert_eq!(
            run_rounds(&mut responses, 1, false),
            Some(ErrorCode::NoLeader)
        );
        assert_eq!(run_rounds(&mut responses, 1, true), None);
    }

    #[test]
    fn lost_large_messages_end_readiness_unless_clients_succeed() {
        let mut layout = testing::cluster(&[2, 2, 2], 1);
        let profile = testing::profile("4+2", "1 site");
        layout
            .profiles
            .insert(layout.default_profile.clone(), profile);
        let lost = Some(v1::TransferResult {
            impaired: true,
            ..Default::default()
        });
        let mut evidence = v1::ProcessEvidence::default();
        assert!(check_transfers(&layout, &evidence).is_ready());
        for node in layout.nodes.values() {
            evidence.transfers.push(v1::TransferEvidence {
                node: node.name.to_string(),
                sent: lost,
                received: lost,
                ..Default::default()
            });
        }
        assert!(!check_transfers(&layout, &evidence).is_ready());
        evidence.stores = Some(v1::OperationEvidence {
            succeeded: 1,
            ..Default::default()
        });
        assert!(check_transfers(&layout, &evidence).is_ready());
    }

    #[test]
    fn one_capability_is_sufficient() {
        let readiness = Readiness {
            store: Err(temporary(ErrorCode::NoLeader, "isolated")),
            read: Ok(()),
        };
        assert_eq!(
            readiness.to_string(),
            "ready, but cannot store: isolated [PV-NO-LEADER]"
        );
    }
}
