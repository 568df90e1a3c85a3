//! Assigns an index to each host, and calculates the current state of every link.
//!
//! # Invariants
//!
//! - A table has a link for every ordered pair of hosts.
//! - An address that belongs to no host is an observer. Its links have no latency and no faults, so
//!   a run can be observed during any fault.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context, bail};

use super::conditions::{Conditions, LinkState};

/// The last octet of the address of a site's first client. The octets of nodes start at 1.
const FIRST_CLIENT_OCTET: u8 = 200;
const CLIENT_PREFIX: &str = "client-";

/// A host on the network, which is either a node or the workload client of a site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    /// The host name, such as `a1`. A name that starts with `client-` denotes a client, which has
    /// an address but does not listen.
    pub name: String,
    /// The site name, such as `a`.
    pub site: String,
}

/// The one-way latency between sites. A pair that is listed in only one order applies in both
/// directions. Unlisted pairs have no latency.
pub type SiteLatency = BTreeMap<(String, String), Duration>;

/// One direction of the path between two hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Link {
    /// The base latency plus the extra delay.
    pub delay: Duration,
    /// The faults on this link. `delay` already includes `extra_delay`.
    pub state: LinkState,
    /// The number of requested resets. A connection is reset when this value changes.
    pub resets: u64,
}

/// A snapshot of the links between all ordered pairs of hosts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkTable {
    host_count: usize,
    links: Vec<Link>,
    observer_link: Link,
}

impl LinkTable {
    /// Returns the link between two hosts, by index. `None` is an observer.
    pub fn link(&self, from: Option<usize>, to: Option<usize>) -> &Link {
        match (from, to) {
            (Some(from), Some(to)) => &self.links[from * self.host_count + to],
            _ => &self.observer_link,
        }
    }

    /// Returns the round-trip time between two hosts.
    pub fn round_trip(&self, from: Option<usize>, to: Option<usize>) -> Duration {
        self.link(from, to).delay + self.link(to, from).delay
    }
}

/// The hosts of the network, their indexes, and the base latency between their sites.
#[derive(Debug, Clone)]
pub struct HostRegistry {
    hosts: Vec<Host>,
    by_name: BTreeMap<String, usize>,
    latency: SiteLatency,
}

impl HostRegistry {
    /// Indexes `hosts` in order. Fails if two hosts have the same name.
    pub fn new(hosts: &[Host], latency: &SiteLatency) -> anyhow::Result<Self> {
        let mut by_name = BTreeMap::new();
        for (index, host) in hosts.iter().enumerate() {
            if by_name.insert(host.name.clone(), index).is_some() {
                bail!("two hosts are named {}", host.name);
            }
        }
        Ok(Self {
            hosts: hosts.to_vec(),
            by_name,
            latency: latency.clone(),
        })
    }

    pub fn count(&self) -> usize {
        self.hosts.len()
    }

    /// Returns the host names in index order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.hosts.iter().map(|host| host.name.as_str())
    }

    /// Returns the index of a host. Fails if the host is unknown.
    pub fn index_of(&self, host: &str) -> anyhow::Result<usize> {
        self.by_name
            .get(host)
            .copied()
            .with_context(|| format!("{host} is not a host of this network"))
    }

    /// Returns each host with the last two octets of its addresses: the number of its site, and its
    /// number within that site.
    pub fn address_octets(&self) -> anyhow::Result<Vec<(Host, u8, u8)>> {
        let mut sites: Vec<&str> = Vec::new();
        let mut next_octets: BTreeMap<(usize, bool), u8> = BTreeMap::new();
        let mut octets = Vec::with_capacity(self.hosts.len());
        for host in &self.hosts {
            let site = sites
                .iter()
                .position(|site| *site == host.site)
                .unwrap_or_else(|| {
                    sites.push(&host.site);
                    sites.len() - 1
                });
            let is_client_host = is_client(host);
            let next_octet =
                next_octets
                    .entry((site, is_client_host))
                    .or_insert(if is_client_host {
                        FIRST_CLIENT_OCTET
                    } else {
                        1
                    });
            if *next_octet
                == if is_client_host {
                    u8::MAX
                } else {
                    FIRST_CLIENT_OCTET
                }
            {
                bail!("site {} has too many hosts", host.site);
            }
            let site = u8::try_from(site + 1).context("too many sites")?;
            octets.push((host.clone(), site, *next_octet));
            *next_octet += 1;
        }
        Ok(octets)
    }

    /// Builds the link table for `conditions`. `resets` is keyed by pairs of host indexes.
    pub fn table(
        &self,
        conditions: &Conditions,
        resets: &BTreeMap<(usize, usize), u64>,
    ) -> anyhow::Result<LinkTable> {
        let count = self.hosts.len();
        let mut links = Vec::with_capacity(count * count);
        for from in &self.hosts {
            for to in &self.hosts {
                links.push(Link {
                    delay: self.base_latency(&from.site, &to.site),
                    ..Link::default()
                });
            }
        }
        for ((from, to), state) in &conditions.links {
            if state.loss_per_mille > 1_000 {
                bail!(
                    "invalid packet loss from {from} to {to}: {} per mille exceeds 1000",
                    state.loss_per_mille
                );
            }
            if state.bytes_per_second == Some(0) {
                bail!("invalid bandwidth of 0 from {from} to {to}; block the link instead");
            }
            let link = &mut links[self.index_of(from)? * count + self.index_of(to)?];
            link.delay += state.extra_delay;
            link.state = state.clone();
        }
        for ((from, to), reset_count) in resets {
            links[from * count + to].resets = *reset_count;
        }
        Ok(LinkTable {
            host_count: count,
            links,
            observer_link: Link::default(),
        })
    }

    /// Returns the base latency from one site to another. If only the opposite direction is
    /// configured, its latency is used.
    fn base_latency(&self, from: &str, to: &str) -> Duration {
        let configured =
            |from: &str, to: &str| self.latency.get(&(from.to_owned(), to.to_owned())).copied();
        configured(from, to)
            .or_else(|| configured(to, from))
            .unwrap_or_default()
    }
}

/// Stores the current conditions, and publishes a new link table after each change.
///
/// # Invariants
///
/// - A rejected change has no effect.
/// - Tables are published in the order of the changes, because a change and its publication happen
///   under one lock.
pub struct LinkController {
    registry: HostRegistry,
    state: Mutex<ControllerState>,
}

#[derive(Default, Clone)]
struct ControllerState {
    conditions: Conditions,
    resets: BTreeMap<(usize, usize), u64>,
}

impl LinkController {
    /// Creates a controller without faults, and returns it with the initial table.
    pub fn new(registry: HostRegistry) -> anyhow::Result<(Self, LinkTable)> {
        let state = ControllerState::default();
        let table = registry.table(&state.conditions, &state.resets)?;
        Ok((
            Self {
                registry,
                state: Mutex::new(state),
            },
            table,
        ))
    }

    pub fn registry(&self) -> &HostRegistry {
        &self.registry
    }

    /// Replaces the current conditions.
    pub fn apply(
        &self,
        conditions: &Conditions,
        publish: impl FnOnce(LinkTable),
    ) -> anyhow::Result<()> {
        self.change(|state| state.conditions = conditions.clone(), publish)
    }

    /// Resets the existing connections between two hosts, whichever host opened them.
    pub fn reset(
        &self,
        from: &str,
        to: &str,
        publish: impl FnOnce(LinkTable),
    ) -> anyhow::Result<()> {
        let pair = (self.registry.index_of(from)?, self.registry.index_of(to)?);
        self.change(|state| *state.resets.entry(pair).or_default() += 1, publish)
    }

    fn change(
        &self,
        change: impl FnOnce(&mut ControllerState),
        publish: impl FnOnce(LinkTable),
    ) -> anyhow::Result<()> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let mut next = state.clone();
        change(&mut next);
        publish(self.registry.table(&next.conditions, &next.resets)?);
        *state = next;
        Ok(())
    }
}

/// Returns whether a host is a workload client, which does not listen.
pub fn is_client(host: &Host) -> bool {
    host.name.starts_with(CLIENT_PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts() -> Vec<Host> {
        let host = |name: &str, site: &str| Host {
            name: name.to_owned(),
            site: site.to_owned(),
        };
        vec![
            host("a1", "a"),
            host("b1", "b"),
            host("a2", "a"),
            host("client-b", "b"),
        ]
    }

    fn test_registry() -> HostRegistry {
        let ms = Duration::from_millis;
        let latency = [("a", "b", ms(10)), ("b", "a", ms(12)), ("a", "a", ms(1))];
        let latency = latency.map(|(from, to, delay)| ((from.to_owned(), to.to_owned()), delay));
        HostRegistry::new(&hosts(), &latency.into_iter().collect()).expect("names differ")
    }

    #[test]
    fn clients_use_separate_address_range() {
        let octets = test_registry().address_octets().expect("the hosts fit");
        let octets: Vec<_> = octets
            .iter()
            .map(|(host, site, host_octet)| (host.name.as_str(), *site, *host_octet))
            .collect();
        assert_eq!(
            octets,
            [
                ("a1", 1, 1),
                ("b1", 2, 1),
                ("a2", 1, 2),
                ("client-b", 2, 200)
            ]
        );
    }

    #[test]
    fn extra_delay_adds_to_base_latency() {
        let registry = test_registry();
        let mut conditions = Conditions::default();
        conditions.link("a1", "b1").extra_delay = Duration::from_millis(5);
        let table = registry
            .table(&conditions, &BTreeMap::new())
            .expect("known hosts");
        assert_eq!(
            table.link(Some(0), Some(1)).delay,
            Duration::from_millis(15)
        );
        assert_eq!(
            table.round_trip(Some(0), Some(1)),
            Duration::from_millis(27)
        );
        assert_eq!(table.link(Some(0), Some(2)).delay, Duration::from_millis(1));
        assert_eq!(table.link(None, Some(2)), &Link::default());
        let table = registry
            .table(&Conditions::default(), &BTreeMap::new())
            .expect("known hosts");
        assert_eq!(
            table.link(Some(0), Some(1)).delay,
            Duration::from_millis(10)
        );
    }

    #[test]
    fn invalid_conditions_are_rejected() {
        let rejection = |change: &dyn Fn(&mut Conditions)| {
            let mut conditions = Conditions::default();
            change(&mut conditions);
            test_registry()
                .table(&conditions, &BTreeMap::new())
                .expect_err("rejected")
                .to_string()
        };
        assert!(rejection(&|c| c.link("a1", "c1").blocked = true).contains("c1 is not a host"));
        assert!(
            rejection(&|c| c.link("a1", "b1").loss_per_mille = 1_001).contains("1001 per mille")
        );
        assert!(
            rejection(&|c| c.link("a1", "b1").bytes_per_second = Some(0))
                .contains("block the link instead")
        );
    }

    #[test]
    fn duplicate_host_names_are_rejected() {
        let duplicates = [hosts(), hosts()].concat();
        assert!(HostRegistry::new(&duplicates, &SiteLatency::new()).is_err());
    }
}
