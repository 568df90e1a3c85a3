//! Describes the faults on the links of the network.
//!
//! # Invariants
//!
//! A [`Conditions`] value describes the entire network. A link that it does not list has only its
//! base latency, so equal values have the same effect.

use std::{collections::BTreeMap, time::Duration};

/// The faults on all links. Applying a value replaces the previous one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Conditions {
    /// The state of each link, keyed by `(source host, destination host)`.
    pub links: BTreeMap<(String, String), LinkState>,
}

/// The faults on one direction of a link.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkState {
    /// Whether the link is blocked. Neither end receives an error.
    pub blocked: bool,
    /// The delay in addition to the base latency.
    pub extra_delay: Duration,
    /// The maximum random delay that is added to each chunk. It does not reorder data.
    pub jitter: Duration,
    /// The number of packets lost per thousand.
    pub loss_per_mille: u16,
    /// The bandwidth limit, if there is one.
    pub bytes_per_second: Option<u64>,
}

impl Conditions {
    /// Returns the state of one direction, and inserts the default state if there is none.
    pub fn link(&mut self, from: &str, to: &str) -> &mut LinkState {
        self.links
            .entry((from.to_owned(), to.to_owned()))
            .or_default()
    }

    /// Applies `change` to every link from a host in `from` to a different host in `to`.
    pub fn update_links<'a>(
        &mut self,
        from: impl IntoIterator<Item = &'a str>,
        to: impl IntoIterator<Item = &'a str> + Clone,
        change: impl Fn(&mut LinkState),
    ) {
        for from in from {
            for to in to.clone().into_iter().filter(|to| *to != from) {
                change(self.link(from, to));
            }
        }
    }

    /// Blocks the traffic from `from` to `to`. The opposite direction is unaffected.
    pub fn block_one_way<'a>(
        &mut self,
        from: impl IntoIterator<Item = &'a str>,
        to: impl IntoIterator<Item = &'a str> + Clone,
    ) {
        self.update_links(from, to, |link| link.blocked = true);
    }

    /// Blocks the traffic between two groups of hosts in both directions.
    pub fn block_between<'a>(
        &mut self,
        left: impl IntoIterator<Item = &'a str> + Clone,
        right: impl IntoIterator<Item = &'a str> + Clone,
    ) {
        self.block_one_way(left.clone(), right.clone());
        self.block_one_way(right, left);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_does_not_affect_links_within_group() {
        let mut conditions = Conditions::default();
        conditions.block_between(["a1", "a2"], ["b1"]);
        let blocked: Vec<_> = conditions
            .links
            .keys()
            .map(|(from, to)| format!("{from}>{to}"))
            .collect();
        assert_eq!(blocked, ["a1>b1", "a2>b1", "b1>a1", "b1>a2"]);
        assert!(conditions.links.values().all(|link| link.blocked));
    }

    #[test]
    fn one_way_block_leaves_reverse_direction_open() {
        let mut conditions = Conditions::default();
        conditions.block_one_way(["a1"], ["a1", "b1"]);
        assert_eq!(conditions.links.len(), 1);
        assert!(conditions.link("a1", "b1").blocked && !conditions.link("b1", "a1").blocked);
    }
}
