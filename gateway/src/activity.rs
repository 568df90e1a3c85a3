//! The recent successes and failures of each remote system, for `pacsvault gateway peer show`, the health
//! checks and the process log.
//!
//! # Invariants
//!
//! - Each system has its own share of the records and of the log, so it cannot hide the failures of
//!   another one.
//! - The number of unknown callers is bounded, in total and for each network.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use pacsvault_model::{
    config::ClusterConfig,
    text::{list_text, shorten},
    wire::v1,
};
use pacsvault_ports::{
    client_network::client_network,
    peer::{ErrorCode, Warning},
};
use pacsvault_runtime::{log::PEERS_TARGET, wall_now};
use parking_lot::{Mutex, MutexGuard};

/// Opening an association. Its success does not show that the peer can do its work.
pub(crate) const ASSOCIATION: &str = "association";
/// Refusing only some presentation contexts, which is normal for a peer that proposes everything it
/// knows. It never makes a peer count as failing.
pub(crate) const NEGOTIATION: &str = "presentation context";

const FAILURES_MAX: usize = 20;
const NAME_BYTES_MAX: usize = 64;
const DETAIL_BYTES_MAX: usize = 600;
const UNKNOWN_CALLERS_MAX: usize = 100;
const UNKNOWN_CALLERS_PER_NETWORK_MAX: usize = 10;
/// A system logs a distinct failure once in this period. An unknown caller also keeps its record for
/// at least this long.
const LOG_PERIOD_MS: u64 = 60_000;
const LOG_LINES_MAX: u32 = 20;
/// A peer is failing if an operation has failed this often in a row, last within `FAILING_FOR_MS`. One
/// rejected association is enough, because a modality may not try again.
const FAILING_AFTER: u64 = 3;
const FAILING_FOR_MS: u64 = 30 * 60_000;
const NAMED_PEERS_MAX: usize = 10;

/// A peer, or an unknown caller with its address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RemoteSystem {
    name: String,
    unknown_address: Option<IpAddr>,
}

impl RemoteSystem {
    pub fn peer(ae_title: &str) -> Self {
        Self {
            name: ae_title.to_owned(),
            unknown_address: None,
        }
    }

    /// Returns the system that claims `name`.
    pub fn caller(config: &ClusterConfig, name: &str, address: IpAddr) -> Self {
        Self {
            name: shorten(name.to_owned(), NAME_BYTES_MAX),
            unknown_address: (!config.peers.contains_key(name)).then_some(address),
        }
    }

    /// Returns the system behind a connection that has not identified itself: the only peer with
    /// that source address, or else an unknown caller.
    pub fn at(config: &ClusterConfig, address: IpAddr) -> Self {
        let mut peers = config
            .peers
            .values()
            .filter(|peer| peer.source_addresses.contains(address));
        match (peers.next(), peers.next()) {
            (Some(only), None) => Self::peer(&only.ae_title),
            _ => Self::caller(config, "", address),
        }
    }
}

#[derive(Default)]
pub(crate) struct ActivityLog {
    records: Mutex<BTreeMap<RemoteSystem, Record>>,
    config: Mutex<Arc<ClusterConfig>>,
}

#[derive(Default)]
struct Record {
    seen_millis: u64,
    last_success: Option<v1::PeerEvent>,
    /// Oldest first.
    failures: Vec<v1::PeerEvent>,
    /// The number of consecutive failures of each operation, and the time of the last one.
    streaks: BTreeMap<&'static str, (u64, u64)>,
    log_period_start_millis: u64,
    logged_lines: u32,
}

impl ActivityLog {
    pub fn record_success(&self, system: &RemoteSystem, operation: &'static str) {
        let time_millis = wall_now().0;
        if let Some(record) = admit(&mut self.records(), system, time_millis) {
            record.streaks.remove(operation);
            if operation != ASSOCIATION {
                record.last_success = Some(v1::PeerEvent {
                    time_millis,
                    operation: operation.to_owned(),
                    ..Default::default()
                });
            }
        }
    }

    /// Records and logs a failure. `cause` must not contain PHI.
    pub fn record_failure(&self, system: &RemoteSystem, operation: &'static str, cause: &str) {
        let now = wall_now().0;
        let error = shorten(cause.replace(char::is_control, " "), DETAIL_BYTES_MAX);
        let should_log = admit(&mut self.records(), system, now)
            .is_some_and(|record| record.add_failure(operation, &error, now));
        match system.unknown_address {
            _ if !should_log => {}
            None => {
                tracing::warn!(target: PEERS_TARGET, peer = system.name, %error, "{operation} failed")
            }
            Some(remote_addr) => {
                tracing::info!(peer = system.name, %remote_addr, %error, "{operation} failed")
            }
        }
    }

    /// Returns the activity under `name`, or a summary of every system if `name` is empty.
    pub fn report(&self, name: &str) -> Vec<v1::PeerActivity> {
        let failures_max = if name.is_empty() { 1 } else { FAILURES_MAX };
        self.records()
            .iter()
            .filter(|(system, _)| name.is_empty() || system.name == name)
            .map(|(system, record)| v1::PeerActivity {
                name: system.name.clone(),
                unknown_address: system
                    .unknown_address
                    .map(|address| address.to_string())
                    .unwrap_or_default(),
                last_success: record.last_success.clone(),
                failures: record.failures[record.failures.len().saturating_sub(failures_max)..]
                    .to_vec(),
                failing: record.is_failing(wall_now().0),
            })
            .collect()
    }

    /// Names the failing systems that are expected to work: the peers, and the callers that have worked before
    /// or have the address of a peer.
    pub fn warning(&self) -> Option<Warning> {
        let config = self.config.lock().clone();
        let records = self.records();
        let is_expected = |system: &RemoteSystem| {
            system.unknown_address.is_none_or(|address| {
                let mut peers = config.peers.values();
                let mut namesakes = records
                    .iter()
                    .filter(|(other, _)| other.name == system.name);
                namesakes.any(|(_, other)| other.last_success.is_some())
                    || !system.name.is_empty()
                        && peers.any(|peer| peer.source_addresses.contains(address))
            })
        };
        let failing: Vec<&str> = records
            .iter()
            .filter(|(system, record)| record.is_failing(wall_now().0) && is_expected(system))
            .map(|(system, _)| system.name.as_str())
            .collect();
        let action = format!(
            "see the cause with `pacsvault gateway peer show {}`",
            failing.first()?
        );
        let text = format!(
            "these systems are failing: {}",
            list_text(failing, NAMED_PEERS_MAX)
        );
        Some(Warning::new(ErrorCode::PeerFailing, text, action))
    }

    /// Forgets the unknown callers that have become peers. Of a removed peer, only the last success is kept.
    pub fn retain_peers(&self, config: &Arc<ClusterConfig>) {
        *self.config.lock() = config.clone();
        self.records().retain(|system, record| {
            let is_peer = config.peers.contains_key(&system.name);
            if !is_peer && system.unknown_address.is_none() {
                record.failures.clear();
                record.streaks.clear();
            }
            !is_peer || system.unknown_address.is_none()
        });
    }

    fn records(&self) -> MutexGuard<'_, BTreeMap<RemoteSystem, Record>> {
        self.records.lock()
    }
}

impl Record {
    /// Returns whether the failure should be logged.
    fn add_failure(&mut self, operation: &'static str, detail: &str, now: u64) -> bool {
        if operation != NEGOTIATION {
            let streak = self.streaks.entry(operation).or_default();
            *streak = (streak.0 + 1, now);
        }
        let position = self
            .failures
            .iter()
            .position(|event| event.operation == operation && event.detail == detail);
        let previous = position
            .map(|index| self.failures.remove(index))
            .unwrap_or_default();
        if self.failures.len() == FAILURES_MAX {
            self.failures.remove(0);
        }
        self.failures.push(v1::PeerEvent {
            time_millis: now,
            operation: operation.to_owned(),
            detail: detail.to_owned(),
            count: previous.count + 1,
        });
        if now.abs_diff(self.log_period_start_millis) >= LOG_PERIOD_MS {
            self.log_period_start_millis = now;
            self.logged_lines = 0;
        }
        let should_log = previous.time_millis < self.log_period_start_millis
            && self.logged_lines < LOG_LINES_MAX;
        self.logged_lines += u32::from(should_log);
        should_log
    }

    fn is_failing(&self, now: u64) -> bool {
        self.streaks
            .iter()
            .any(|(operation, (count, last_millis))| {
                (*count >= FAILING_AFTER || *operation == ASSOCIATION)
                    && now.abs_diff(*last_millis) < FAILING_FOR_MS
            })
    }
}

/// Returns the record of `system`, or `None` if there are too many recent unknown callers.
fn admit<'a>(
    records: &'a mut BTreeMap<RemoteSystem, Record>,
    system: &RemoteSystem,
    now: u64,
) -> Option<&'a mut Record> {
    if let Some(address) = system.unknown_address
        && !records.contains_key(system)
    {
        for (network, limit) in [
            (
                Some(client_network(address)),
                UNKNOWN_CALLERS_PER_NETWORK_MAX,
            ),
            (None, UNKNOWN_CALLERS_MAX),
        ] {
            let is_counted =
                |other: IpAddr| network.is_none_or(|network| client_network(other) == network);
            let callers = records
                .iter()
                .filter(|(other, _)| other.unknown_address.is_some_and(is_counted));
            if callers.clone().count() >= limit {
                let idle =
                    callers.filter(|(_, record)| now.abs_diff(record.seen_millis) >= LOG_PERIOD_MS);
                let oldest = idle.min_by_key(|(_, record)| record.seen_millis)?.0.clone();
                records.remove(&oldest);
            }
        }
    }
    let record = records.entry(system.clone()).or_default();
    record.seen_millis = now;
    Some(record)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_unknown_callers_displaces_no_other_system() {
        let mut records = BTreeMap::new();
        let caller = |network, host| RemoteSystem {
            name: "X".to_owned(),
            unknown_address: Some([0x2001, network, 0, 0, 0, 0, 0, host].into()),
        };
        let mut is_admitted = |system, now| admit(&mut records, &system, now).is_some();
        let same_network = (0..1_000)
            .filter(|host| is_admitted(caller(0, *host), 0))
            .count();
        assert_eq!(same_network, UNKNOWN_CALLERS_PER_NETWORK_MAX);
        let others = (1..1_000)
            .filter(|network| is_admitted(caller(*network, 0), 0))
            .count();
        assert_eq!(same_network + others, UNKNOWN_CALLERS_MAX);
        assert!(is_admitted(RemoteSystem::peer("CT1"), 0));
        assert!(is_admitted(caller(0, 1_000), LOG_PERIOD_MS));
        assert_eq!(records.len(), UNKNOWN_CALLERS_MAX + 1);
    }

    #[test]
    fn repeated_failure_is_logged_once_per_period() {
        let mut record = Record::default();
        let logged =
            [1, 1, 2].map(|period| record.add_failure("C-STORE", "cause", period * LOG_PERIOD_MS));
        assert_eq!(logged, [true, false, true]);
        assert_eq!(record.failures[0].count, 3);
        assert!(!record.is_failing(2 * LOG_PERIOD_MS + FAILING_FOR_MS));
    }

    #[test]
    fn peer_is_failing_until_the_same_operation_succeeds() {
        let log = ActivityLog::default();
        let peer = RemoteSystem::peer("CT1");
        for _ in 0..FAILING_AFTER {
            assert!(log.warning().is_none());
            log.record_failure(&peer, NEGOTIATION, "cause");
            log.record_failure(&peer, "C-STORE", "cause");
            log.record_success(&peer, "C-ECHO");
        }
        assert!(log.warning().is_some());
        log.record_success(&peer, "C-STORE");
        assert!(log.warning().is_none());
    }

    #[test]
    fn rejected_caller_is_reported_only_if_it_has_worked() {
        let config = Arc::new(ClusterConfig::default());
        let caller = |last| RemoteSystem::caller(&config, "CT1", [10, 0, 0, last].into());
        for earlier in [
            None,
            Some(RemoteSystem::peer("CT1")),
            Some(caller(1)),
            Some(caller(2)),
        ] {
            let log = ActivityLog::default();
            earlier
                .iter()
                .for_each(|system| log.record_success(system, "C-STORE"));
            log.retain_peers(&config);
            log.record_failure(&caller(1), ASSOCIATION, "cause");
            assert_eq!(log.warning().is_some(), earlier.is_some(), "{earlier:?}");
        }
    }
}
