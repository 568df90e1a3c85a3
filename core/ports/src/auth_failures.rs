//! Counts failed authentications, so that the audit log can record them without letting an
//! unauthenticated client fill it.
//!
//! Identical failures share a counter. A counter is due for a record at its first failure, each
//! time its total has grown tenfold, and at the end of the [`WINDOW`]. An attack is therefore
//! visible within seconds, and the number of records grows only with the logarithm of its size.
//!
//! # Invariants
//!
//! - A [`FailureCounter`] has at most [`COUNTERS_MAX`] counters. When it runs out, failures are
//!   still counted, but without their subject or address.
//! - One address, or one IPv6 /64 network, cannot take the counters that other addresses need.
//! - The counts that [`FailureCounter::take_due`] returns add up to the number of failures.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use pacsvault_model::wire::{InvalidField, v1};
use parking_lot::{Mutex, MutexGuard};

use crate::client_network::client_network;

/// How often the owner of a counter should call [`FailureCounter::take_due`].
pub const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The time after which all remaining counts are due, and the counters start again.
pub const WINDOW: Duration = Duration::from_secs(15 * 60);
/// The maximum number of counters, and therefore of counts that are due together.
pub const COUNTERS_MAX: usize = 128;
/// The most counters that have an address or a subject. The remaining counters are reserved for the
/// combinations of an interface and a reason.
const DETAILED_COUNTERS_MAX: usize = COUNTERS_MAX - Interface::ALL.len() * Reason::ALL.len();
/// The number of counters of one address beyond which its new counters have no subject.
const SUBJECTS_PER_ADDRESS_MAX: usize = 4;
/// The number of counters of one address beyond which its failures are counted without an address.
const COUNTERS_PER_ADDRESS_MAX: usize = 12;
/// A counter is due again when its total has grown by this factor.
const GROWTH_FACTOR: u64 = 10;
/// The maximum length of a claimed subject in bytes.
const SUBJECT_BYTES_MAX: usize = 80;

const _: () =
    assert!(DETAILED_COUNTERS_MAX + Interface::ALL.len() * Reason::ALL.len() <= COUNTERS_MAX);

/// The failures on the listeners of this process.
static PROCESS_COUNTER: FailureCounter = FailureCounter::new();

/// Counts a failure on one of the listeners of this process. `subject` is the identity that the
/// client claimed, such as `ae/CT1`, or empty. It must never be a secret.
pub fn report(interface: Interface, reason: Reason, address: Option<IpAddr>, subject: &str) {
    PROCESS_COUNTER.add(Failure::new(interface, reason, address, subject), 1);
}

/// Returns the counter to which [`report`] adds. Simulated components must use their own counter.
pub fn process_counter() -> &'static FailureCounter {
    &PROCESS_COUNTER
}

/// The interface on which an attempt failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Interface {
    Grpc,
    Dimse,
    /// DICOMweb, the web application and share links.
    Web,
    S3,
    Console,
    Hl7,
}

impl Interface {
    const ALL: [Self; 6] = [
        Self::Grpc,
        Self::Dimse,
        Self::Web,
        Self::S3,
        Self::Console,
        Self::Hl7,
    ];

    /// Returns the name in audit records.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Grpc => "grpc",
            Self::Dimse => "dimse",
            Self::Web => "web",
            Self::S3 => "s3",
            Self::Console => "console",
            Self::Hl7 => "hl7",
        }
    }
}

/// The reason why an attempt failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// The client certificate is missing, is not trusted, or belongs to another peer.
    InvalidCertificate,
    InvalidToken,
    InvalidSession,
    InvalidShareSecret,
    InvalidSignature,
    /// The AE title or access key is not configured.
    UnknownIdentity,
    /// The peer is configured for other addresses.
    AddressNotAllowed,
    Expired,
    /// The credential cannot be parsed, or is ambiguous.
    Malformed,
    /// The client has made too many attempts.
    Throttled,
    /// The client was authenticated, but the operation was denied.
    NotAllowed,
}

impl Reason {
    const ALL: [Self; 11] = [
        Self::InvalidCertificate,
        Self::InvalidToken,
        Self::InvalidSession,
        Self::InvalidShareSecret,
        Self::InvalidSignature,
        Self::UnknownIdentity,
        Self::AddressNotAllowed,
        Self::Expired,
        Self::Malformed,
        Self::Throttled,
        Self::NotAllowed,
    ];

    /// Returns the name in audit records.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::InvalidCertificate => "invalid-certificate",
            Self::InvalidToken => "invalid-token",
            Self::InvalidSession => "invalid-session",
            Self::InvalidShareSecret => "invalid-share-secret",
            Self::InvalidSignature => "invalid-signature",
            Self::UnknownIdentity => "unknown-identity",
            Self::AddressNotAllowed => "address-not-allowed",
            Self::Expired => "expired",
            Self::Malformed => "malformed",
            Self::Throttled => "throttled",
            Self::NotAllowed => "not-allowed",
        }
    }
}

/// Describes a failed attempt. Equal values share a counter.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Failure {
    pub interface: Interface,
    pub reason: Reason,
    pub address: Option<IpAddr>,
    /// At most [`SUBJECT_BYTES_MAX`] printable ASCII characters.
    subject: String,
}

impl Failure {
    /// Describes an attempt. The client chooses `subject`, so it is truncated, and characters other
    /// than printable ASCII are replaced.
    pub fn new(
        interface: Interface,
        reason: Reason,
        address: Option<IpAddr>,
        subject: &str,
    ) -> Self {
        let printable = |c: char| if matches!(c, ' '..='~') { c } else { '?' };
        Self {
            interface,
            reason,
            address: address.map(|address| address.to_canonical()),
            subject: subject
                .chars()
                .take(SUBJECT_BYTES_MAX)
                .map(printable)
                .collect(),
        }
    }

    /// Returns the `detail` of the audit record, in the form `INTERFACE REASON [SUBJECT]`.
    pub fn detail(&self) -> String {
        let interface = self.interface.as_str();
        let reason = self.reason.as_str();
        let detail = format!("{interface} {reason} {}", self.subject);
        detail.trim_end().to_owned()
    }
}

/// The number of identical failures that have no audit record yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailureCount {
    pub failure: Failure,
    pub count: u64,
}

impl From<&FailureCount> for v1::AuthenticationFailures {
    fn from(FailureCount { failure, count }: &FailureCount) -> Self {
        Self {
            interface: failure.interface.as_str().to_owned(),
            reason: failure.reason.as_str().to_owned(),
            address: failure
                .address
                .map(|address| address.to_string())
                .unwrap_or_default(),
            subject: failure.subject.clone(),
            count: *count,
        }
    }
}

impl TryFrom<v1::AuthenticationFailures> for FailureCount {
    type Error = InvalidField;
    fn try_from(message: v1::AuthenticationFailures) -> Result<Self, InvalidField> {
        let interface = Interface::ALL
            .into_iter()
            .find(|interface| interface.as_str() == message.interface)
            .ok_or_else(|| InvalidField::new("interface", "must be a known interface"))?;
        let reason = Reason::ALL
            .into_iter()
            .find(|reason| reason.as_str() == message.reason)
            .ok_or_else(|| InvalidField::new("reason", "must be a known reason"))?;
        let address = (!message.address.is_empty())
            .then(|| message.address.parse::<IpAddr>())
            .transpose()
            .map_err(|_| InvalidField::new("address", "must be an IP address"))?;
        if message.count == 0 {
            return Err(InvalidField::new("count", "must be at least 1"));
        }
        Ok(Self {
            failure: Failure::new(interface, reason, address, &message.subject),
            count: message.count,
        })
    }
}

/// Aggregates failures until they are written to the audit log.
#[derive(Debug, Default)]
pub struct FailureCounter(Mutex<Window>);

#[derive(Debug, Default)]
struct Window {
    /// The monotonic time of the first poll in this window.
    started_at: Option<Duration>,
    counters: BTreeMap<Failure, Counter>,
}

#[derive(Debug, Default)]
struct Counter {
    /// The failures in this window that have been taken for a record.
    taken: u64,
    pending: u64,
}

impl FailureCounter {
    pub const fn new() -> Self {
        Self(Mutex::new(Window {
            started_at: None,
            counters: BTreeMap::new(),
        }))
    }

    fn lock(&self) -> MutexGuard<'_, Window> {
        self.0.lock()
    }

    /// Counts `count` occurrences of `failure`.
    pub fn add(&self, mut failure: Failure, count: u64) {
        let counters = &mut self.lock().counters;
        if !counters.contains_key(&failure) {
            let network = failure.address.map(client_network);
            let same_address = counters
                .keys()
                .filter(|other| other.address.map(client_network) == network)
                .count();
            let detailed_count = counters
                .keys()
                .filter(|other| other.address.is_some() || !other.subject.is_empty())
                .count();
            let is_full = detailed_count >= DETAILED_COUNTERS_MAX;
            if is_full || same_address >= SUBJECTS_PER_ADDRESS_MAX {
                failure.subject.clear();
            }
            let is_at_limit = is_full || same_address >= COUNTERS_PER_ADDRESS_MAX;
            if is_at_limit && !counters.contains_key(&failure) {
                failure.address = None;
            }
        }
        let counter = counters.entry(failure).or_default();
        counter.pending = counter.pending.saturating_add(count);
    }

    /// Returns the counts that should be recorded at the monotonic time `now`. The caller passes
    /// each count that it cannot record to [`Self::put_back`].
    pub fn take_due(&self, now: Duration) -> Vec<FailureCount> {
        let mut window = self.lock();
        let started_at = *window.started_at.get_or_insert(now);
        if now.saturating_sub(started_at) >= WINDOW {
            drop(window);
            return self.take_all();
        }
        let mut due = Vec::new();
        for (failure, counter) in &mut window.counters {
            let total = counter.taken.saturating_add(counter.pending);
            if counter.pending > 0 && total / GROWTH_FACTOR >= counter.taken {
                due.push(FailureCount {
                    failure: failure.clone(),
                    count: std::mem::take(&mut counter.pending),
                });
                counter.taken = total;
            }
        }
        due
    }

    /// Ends the window, and returns all counts that have not been taken yet.
    pub fn take_all(&self) -> Vec<FailureCount> {
        let counters = std::mem::take(&mut *self.lock()).counters;
        counters
            .into_iter()
            .filter(|(_, counter)| counter.pending > 0)
            .map(|(failure, counter)| FailureCount {
                failure,
                count: counter.pending,
            })
            .collect()
    }

    /// Returns a count that could not be recorded, so that it is due again.
    pub fn put_back(&self, FailureCount { failure, count }: FailureCount) {
        if let Some(counter) = self.lock().counters.get_mut(&failure) {
            counter.taken = counter.taken.saturating_sub(count);
        }
        self.add(failure, count);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn failure(host: u32, subject: &str) -> Failure {
        let address = Some(Ipv4Addr::from(host).into());
        Failure::new(Interface::Dimse, Reason::UnknownIdentity, address, subject)
    }

    /// An attacker varies the address and the claimed subject of every attempt, to obtain one
    /// record for each.
    #[test]
    fn flood_produces_few_records_that_count_every_attempt() {
        let counter = FailureCounter::new();
        let mut records = Vec::new();
        for attempt in 0..20_000 {
            counter.add(failure(attempt % 500, &format!("ae/{attempt}")), 1);
            records.extend(counter.take_due(Duration::ZERO));
        }
        records.extend(counter.take_due(WINDOW));
        assert!(records.len() <= 2 * COUNTERS_MAX, "{}", records.len());
        let total: u64 = records.iter().map(|record| record.count).sum();
        assert_eq!(total, 20_000);
    }

    #[test]
    fn one_address_cannot_hide_the_failures_of_another() {
        let counter = FailureCounter::new();
        for attempt in 0..1_000 {
            let noise = Failure {
                interface: Interface::ALL[attempt % Interface::ALL.len()],
                reason: Reason::ALL[attempt % Reason::ALL.len()],
                ..failure(1, &format!("ae/{attempt}"))
            };
            counter.add(noise, 1);
        }
        counter.take_due(Duration::ZERO);
        counter.add(failure(2, "ae/CT1"), 1);
        let expected = FailureCount {
            failure: failure(2, "ae/CT1"),
            count: 1,
        };
        assert_eq!(counter.take_due(Duration::ZERO), [expected]);
    }

    #[test]
    fn one_ipv6_network_cannot_hide_the_failures_of_another() {
        let failure_from = |network: u16, host: u16| Failure {
            address: Some(IpAddr::from([0x2001, 0xdb8, 0, network, 0, 0, 0, host])),
            ..failure(0, "")
        };
        let counter = FailureCounter::new();
        for host in 0..1_000 {
            counter.add(failure_from(1, host), 1);
        }
        counter.take_due(Duration::ZERO);
        counter.add(failure_from(2, 1), 1);
        let expected = FailureCount {
            failure: failure_from(2, 1),
            count: 1,
        };
        assert_eq!(counter.take_due(Duration::ZERO), [expected]);
    }

    #[test]
    fn count_that_was_not_recorded_is_due_again() {
        let counter = FailureCounter::new();
        counter.add(failure(1, ""), 3);
        for now in [Duration::ZERO, WINDOW, WINDOW] {
            let mut due = counter.take_due(now);
            assert_eq!(due.len(), 1);
            assert_eq!(due[0].count, 3);
            counter.put_back(due.remove(0));
        }
    }

    #[test]
    fn claimed_subject_cannot_inject_text() {
        let detail = failure(1, &format!("ae/\n\u{1b}{}", "x".repeat(1_000))).detail();
        assert!(detail.starts_with("dimse unknown-identity ae/??x"));
        assert!(detail.len() < 2 * SUBJECT_BYTES_MAX);
    }
}
