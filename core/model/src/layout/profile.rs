//! Storage profiles, which define the erasure code of a write and the failures that it must
//! tolerate. [`super::plan`] determines which profiles a topology supports.
//!
//! # Invariants
//!
//! Every type with a text form parses its own `Display` output. Examples are `4+2`, `1 site + 1
//! node` and `any one site and one more node`.

use std::{cmp::Ordering, fmt, str::FromStr};

pub use super::plan::{check_achievable, defaults_for};
use crate::{ids::ProfileName, limits::SHARDS_MAX};

/// An error from parsing an erasure code or durability target. The configuration must be corrected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParseError {
    /// The text does not have the form `k+m`, or the counts are out of range.
    #[error(
        "invalid erasure code {text:?}: expected k+m, such as 4+2, with at least 1 data shard, at \
         least 1 parity shard and at most {SHARDS_MAX} shards in total"
    )]
    Code {
        /// The input, truncated to 80 characters.
        text: String,
    },
    /// The text is not a list of failure scenarios.
    #[error(
        "invalid durability target {text:?}: {reason}; use a value such as \"1 site\", \"2 \
         nodes\" or \"1 site + 1 node\", and separate independent failure scenarios with ';'"
    )]
    DurabilityTarget {
        /// The input, truncated to 80 characters.
        text: String,
        /// The part of the input that is invalid, and the rule that it violates.
        reason: String,
    },
}

fn truncate_input(text: &str) -> String {
    text.chars().take(80).collect()
}

/// A failure scenario: the simultaneous loss of any `sites` sites and any `nodes` additional nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Failures {
    /// The number of sites lost.
    pub sites: u8,
    /// The number of additional nodes lost in the remaining sites.
    pub nodes: u8,
}

impl fmt::Display for Failures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let part = |count: u8, noun: &str| match count {
            1 => format!("any one {noun}"),
            n => format!("any {n} {noun}s"),
        };
        match (self.sites, self.nodes) {
            (0, 0) => f.write_str("no failure"),
            (sites, 0) => f.write_str(&part(sites, "site")),
            (0, nodes) => f.write_str(&part(nodes, "node")),
            (sites, 1) => write!(f, "{} and one more node", part(sites, "site")),
            (sites, nodes) => write!(f, "{} and {nodes} more nodes", part(sites, "site")),
        }
    }
}

impl FromStr for Failures {
    type Err = ParseError;

    /// Parses text such as `1 site`, `2 nodes`, `1 site + 1 node` or `no failure`, and the output
    /// of `Display`.
    fn from_str(text: &str) -> Result<Self, ParseError> {
        let invalid = |reason: String| ParseError::DurabilityTarget {
            text: truncate_input(text),
            reason,
        };
        let lower = text.trim().to_ascii_lowercase();
        let mut failures = Self { sites: 0, nodes: 0 };
        if matches!(lower.as_str(), "no failure" | "none") {
            return Ok(failures);
        }
        for part in lower.split('+').flat_map(|part| part.split(" and ")) {
            let words: Vec<&str> = part
                .split_whitespace()
                .filter(|word| !matches!(*word, "any" | "more"))
                .collect();
            let [count, unit] = words[..] else {
                return Err(invalid(format!(
                    "{:?} is not a count followed by 'site' or 'node'",
                    part.trim()
                )));
            };
            let number = match count {
                "one" => Some(1),
                "two" => Some(2),
                "three" => Some(3),
                digits => digits
                    .parse::<u8>()
                    .ok()
                    .filter(|&count| usize::from(count) <= SHARDS_MAX),
            };
            let number = number.filter(|&number| number > 0);
            let number = number.ok_or_else(|| {
                invalid(format!("{count:?} is not a count from 1 to {SHARDS_MAX}"))
            })?;
            let field = match unit {
                "site" | "sites" => &mut failures.sites,
                "node" | "nodes" => &mut failures.nodes,
                other => return Err(invalid(format!("{other:?} is neither 'site' nor 'node'"))),
            };
            if *field > 0 {
                return Err(invalid(format!("{unit:?} appears more than once")));
            }
            *field = number;
        }
        Ok(failures)
    }
}

/// The failure scenarios that a write must tolerate. Each scenario applies independently of the
/// others.
///
/// Invariant: the list is sorted, is not empty, and has no duplicates.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DurabilityTarget(Vec<Failures>);

impl DurabilityTarget {
    /// Creates a durability target from a list of failure scenarios. Returns `None` if the list is
    /// empty.
    pub fn new(mut failures: Vec<Failures>) -> Option<Self> {
        failures.sort_unstable();
        failures.dedup();
        (!failures.is_empty()).then_some(Self(failures))
    }

    /// Creates a durability target with a single failure scenario.
    pub fn single(failures: Failures) -> Self {
        Self(vec![failures])
    }

    /// Returns the failure scenarios in sorted order.
    pub fn failures(&self) -> &[Failures] {
        &self.0
    }
}

impl fmt::Display for DurabilityTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, failures) in self.0.iter().enumerate() {
            if index > 0 {
                f.write_str("; ")?;
            }
            failures.fmt(f)?;
        }
        Ok(())
    }
}

impl FromStr for DurabilityTarget {
    type Err = ParseError;

    /// Parses failure scenarios separated by `;`.
    fn from_str(text: &str) -> Result<Self, ParseError> {
        let failures: Vec<Failures> = text.split(';').map(str::parse).collect::<Result<_, _>>()?;
        let empty = || ParseError::DurabilityTarget {
            text: truncate_input(text),
            reason: "no failure scenario is given".to_owned(),
        };
        Self::new(failures).ok_or_else(empty)
    }
}

/// An erasure code, `k+m`, with `k` data shards and `m` parity shards per stripe.
///
/// Invariant: `k` and `m` are at least 1, and their sum is at most [`SHARDS_MAX`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Code {
    data: u8,
    parity: u8,
}

impl Code {
    /// Creates an erasure code. Returns `None` if either count is 0 or their sum exceeds
    /// [`SHARDS_MAX`].
    pub fn new(data: u8, parity: u8) -> Option<Self> {
        let is_valid =
            data >= 1 && parity >= 1 && usize::from(data) + usize::from(parity) <= SHARDS_MAX;
        is_valid.then_some(Self { data, parity })
    }

    /// Returns `k`, the number of data shards. Any `k` shards are sufficient to read a stripe.
    pub fn data(self) -> usize {
        usize::from(self.data)
    }

    /// Returns `m`, the number of parity shards. A stripe tolerates the loss of any `m` shards.
    pub fn parity(self) -> usize {
        usize::from(self.parity)
    }

    /// Returns `k + m`, the total number of shards per stripe.
    pub fn total(self) -> usize {
        self.data() + self.parity()
    }

    /// Returns whether this code has a lower storage overhead than `other`.
    pub fn is_cheaper_than(self, other: Self) -> bool {
        self.total() * other.data() < other.total() * self.data()
    }

    /// Returns `k` as a `u8`, the type used in stored records.
    pub fn data_u8(self) -> u8 {
        self.data
    }

    /// Returns `m` as a `u8`, the type used in stored records.
    pub fn parity_u8(self) -> u8 {
        self.parity
    }

    /// Returns the size in bytes of each shard of a stripe: `ceil(stripe_bytes / k)`, with a
    /// minimum of 1.
    pub fn shard_bytes(self, stripe_bytes: u64) -> u64 {
        stripe_bytes.div_ceil(u64::from(self.data)).max(1)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

impl FromStr for Code {
    type Err = ParseError;

    /// Parses text of the form `k+m`, such as `4+2`.
    fn from_str(text: &str) -> Result<Self, ParseError> {
        let digits = |part: &str| {
            part.bytes()
                .all(|byte| byte.is_ascii_digit())
                .then(|| part.parse().ok())
                .flatten()
        };
        let (data, parity) = text.trim().split_once('+').unwrap_or_default();
        let code = digits(data.trim())
            .zip(digits(parity.trim()))
            .and_then(|(data, parity)| Self::new(data, parity));
        code.ok_or_else(|| ParseError::Code {
            text: truncate_input(text),
        })
    }
}

/// The kinds of volume on which a profile stores shards.
///
/// Object storage holds only packs, because providers charge for each request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Media {
    /// Only disks.
    #[default]
    Disks,
    /// Disks and object storage.
    Hybrid,
    /// Only object storage. The durability target must include the loss of a site.
    ObjectStore,
    /// Only object storage. The operator has accepted that durability may depend on one provider.
    SingleProvider,
}

impl Media {
    pub const ALL: [Self; 4] = [
        Self::Disks,
        Self::Hybrid,
        Self::ObjectStore,
        Self::SingleProvider,
    ];

    /// Returns the name in command output and in backups.
    pub fn name(self) -> &'static str {
        match self {
            Self::Disks => "disks",
            Self::Hybrid => "hybrid",
            Self::ObjectStore => "object-store",
            Self::SingleProvider => "single-provider",
        }
    }

    pub fn uses_disks(self) -> bool {
        matches!(self, Self::Disks | Self::Hybrid)
    }

    pub fn uses_object_storage(self) -> bool {
        self != Self::Disks
    }

    /// Returns whether shards may be stored in object storage, if `is_object_store` is set, or
    /// otherwise on disks.
    pub fn allows(self, is_object_store: bool) -> bool {
        if is_object_store {
            self.uses_object_storage()
        } else {
            self.uses_disks()
        }
    }
}

/// A storage profile: a named combination of erasure code and durability requirements.
///
/// Changing a profile creates a new version. Each write records the version that it used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Profile {
    /// The name that clients use to select the profile.
    pub name: ProfileName,
    /// The version of the profile, starting at 1.
    pub version: u32,
    /// The erasure code used for each stripe.
    pub code: Code,
    /// The failure scenarios that a write must tolerate to be fully redundant.
    pub durability_target: DurabilityTarget,
    /// The failure scenarios that even a degraded write must tolerate. Writes below this minimum
    /// are rejected.
    pub minimum_durability: DurabilityTarget,
    /// The kinds of volume on which the shards are stored.
    pub media: Media,
    /// The profile with which packs of this profile's instances are written, if it is another one.
    pub pack_profile: Option<ProfileName>,
}

impl Profile {
    /// Returns whether the profile can store a pack, if `is_pack` is set, or otherwise an object.
    pub fn can_store(&self, is_pack: bool) -> bool {
        is_pack || !self.media.uses_object_storage()
    }

    /// Returns whether data with the given media and erasure code is cheaper to keep with this
    /// profile. Using fewer disks takes precedence over a lower storage overhead.
    pub fn is_cheaper_than(&self, media: Media, code: Code) -> bool {
        let disk_use = |media: Media| (media.uses_disks(), !media.uses_object_storage());
        match disk_use(self.media).cmp(&disk_use(media)) {
            Ordering::Less => true,
            Ordering::Equal => self.code.is_cheaper_than(code),
            Ordering::Greater => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_round_trip_through_text() {
        for text in ["4+2", "1+1", "16+16"] {
            assert_eq!(
                text.parse::<Code>().expect("a valid code").to_string(),
                text
            );
        }
        assert_eq!(" 4 + 2 ".parse::<Code>().ok(), Code::new(4, 2));
    }

    #[test]
    fn malformed_codes_are_rejected() {
        for text in [
            "", "4", "4+", "0+2", "4+0", "20+13", "4+2+1", "-4+2", "+4+2", "4,2",
        ] {
            let error = text
                .parse::<Code>()
                .expect_err("must be rejected")
                .to_string();
            assert!(error.contains("expected k+m"), "{error}");
        }
    }

    #[test]
    fn failure_scenarios_round_trip_through_text() {
        for sites in 0..4 {
            for nodes in 0..4 {
                let failures = Failures { sites, nodes };
                assert_eq!(failures.to_string().parse(), Ok(failures), "{failures}");
            }
        }
        for (text, sites, nodes) in [
            ("1 site", 1, 0),
            ("2 nodes", 0, 2),
            ("1 site + 1 node", 1, 1),
            ("1 node+2 sites", 2, 1),
        ] {
            assert_eq!(text.parse(), Ok(Failures { sites, nodes }), "{text}");
        }
    }

    #[test]
    fn durability_targets_round_trip_through_text() {
        let target: DurabilityTarget = "2 nodes; 1 site"
            .parse()
            .expect("a valid durability target");
        assert_eq!(
            target.failures(),
            [
                Failures { sites: 0, nodes: 2 },
                Failures { sites: 1, nodes: 0 }
            ]
        );
        assert_eq!(target.to_string().parse(), Ok(target));
    }

    #[test]
    fn malformed_durability_targets_are_rejected_with_a_reason() {
        for (text, expected) in [
            ("", "not a count followed by"),
            ("1 rack", "neither 'site' nor 'node'"),
            ("0 sites", "\"0\" is not a count from 1"),
            ("99 nodes", "\"99\" is not a count from 1"),
            ("many nodes", "\"many\" is not a count from 1"),
            ("1 site + 1 site", "more than once"),
            ("1 site;", "not a count followed by"),
        ] {
            let error = text
                .parse::<DurabilityTarget>()
                .expect_err("must be rejected")
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
