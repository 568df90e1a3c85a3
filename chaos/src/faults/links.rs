//! Network faults, and faults of clients. Clients coordinate their own writes, and each belongs to
//! a site.
//!
//! # Invariants
//!
//! - Every fault ends automatically, and none starts after the nemesis has healed the cluster.
//! - A fault that isolates a site also isolates its clients.
//! - Only outages of machines are recorded in the damage ledger, because clients store no data.

use std::{sync::Arc, time::Duration};

use super::{BRIEF_OUTAGE, Nemesis};
use crate::{
    cluster::ActiveClient,
    exec::ProcessId,
    net::{HostId, Net, NetworkConditions},
    rng::SimRng,
    scenario::Fault,
};

/// Directed links, as (sender, receiver).
type HostPairs = Vec<(HostId, HostId)>;

/// The links that a fault affects, and the machines that may become unreachable as a result.
#[derive(Debug, Clone, Default)]
struct Links {
    pairs: HostPairs,
    unreachable: Vec<usize>,
}

/// The probability, per 1,000, that a random link connects a machine and a client.
const CLIENT_LINK_PER_MILLE: u64 = 250;
/// The maximum size of a small client clock error, in milliseconds. The cluster accepts writes with
/// an error of this size.
const CLIENT_SMALL_SKEW_MILLIS: u64 = 3_600_000;
/// A client clock error at which every write must be rejected: the write window of one day, plus a
/// margin that exceeds the skew of the nodes. A single node's clock may be off by more, but one
/// clock cannot move cluster time.
const CLIENT_LARGE_SKEW_MILLIS: i64 = 30 * 3_600_000;

/// Returns the links in both directions between every host in `left` and every host in `right`.
fn links_between(left: &[HostId], right: &[HostId]) -> HostPairs {
    left.iter()
        .flat_map(|&a| right.iter().flat_map(move |&b| [(a, b), (b, a)]))
        .filter(|(a, b)| a != b)
        .collect()
}

impl Nemesis {
    pub(super) fn inject_network_fault(
        self: &Arc<Self>,
        kind: Fault,
        target: usize,
        site: usize,
        rng: &mut SimRng,
    ) {
        let duration = rng.micros(20_000, 3_000_000);
        match kind {
            Fault::CutOneWay => {
                let links = self.random_link(target, rng);
                self.cut(&links, duration, kind);
            }
            Fault::IsolateSite => self.cut(&self.site_boundary(site), duration * 2, kind),
            Fault::Bridge => self.cut(&self.between_sites(site), duration * 2, kind),
            Fault::SplitInSite => self.split_in_site(site, duration * 2, rng),
            Fault::Storm => self.degrade_network(target, site, duration, rng),
            Fault::HeldLink => {
                let links = self.random_links(target, site, rng);
                self.disrupt_links(&links, duration, kind, Net::block, Net::unblock);
            }
            Fault::SlowLink => {
                let micros = rng.range(5_000, 400_000);
                let slow = move |net: &Net, from, to| net.slow_down(from, to, micros);
                let links = self.random_links(target, site, rng);
                self.disrupt_links(&links, duration * 3, kind, slow, |net, from, to| {
                    net.slow_down(from, to, 0)
                });
            }
            Fault::FlappingLink => {
                let mut links = self.random_link(target, rng);
                if rng.chance(500) {
                    links.pairs = links
                        .pairs
                        .iter()
                        .flat_map(|&(a, b)| [(a, b), (b, a)])
                        .collect();
                }
                self.flap(kind, rng, move |_| links.clone());
            }
            Fault::FlappingSite => self.flap(kind, rng, move |nemesis| nemesis.site_boundary(site)),
            Fault::LeaderSiteFlap => self.flap(kind, rng, |nemesis| {
                let site = nemesis
                    .leader_machine()
                    .map(|index| nemesis.cluster.machines()[index].site);
                site.map(|site| nemesis.site_boundary(site))
                    .unwrap_or_default()
            }),
            _ => {}
        }
    }

    /// Returns the hosts of a site's machines and clients.
    fn hosts_of(&self, site: usize) -> Vec<HostId> {
        let machines = self.cluster.machines();
        let machines = machines
            .iter()
            .filter(|machine| machine.site == site)
            .map(|machine| machine.host);
        let clients = self
            .cluster
            .clients()
            .into_iter()
            .filter(|client| client.site == site);
        machines.chain(clients.map(|client| client.host)).collect()
    }

    fn machine_hosts(&self) -> Vec<HostId> {
        self.cluster
            .machines()
            .iter()
            .map(|machine| machine.host)
            .collect()
    }

    /// Returns all links between `site` and the other sites.
    fn site_boundary(&self, site: usize) -> Links {
        let other_hosts: Vec<HostId> = (0..self.cluster.scenario.sites)
            .filter(|other| *other != site)
            .flat_map(|other| self.hosts_of(other))
            .collect();
        if self
            .cluster
            .clients()
            .iter()
            .any(|client| client.site == site)
        {
            self.cluster.sim.hit("clients isolated with their site");
        }
        Links {
            pairs: links_between(&self.hosts_of(site), &other_hosts),
            unreachable: self.cluster.machines_in_site(site),
        }
    }

    /// Returns all links between the two sites that follow `excluded`. With three sites, these are
    /// the other two.
    fn between_sites(&self, excluded: usize) -> Links {
        let sites = [1, 2].map(|next| (excluded + next) % self.cluster.scenario.sites);
        let [left, right] = sites.map(|site| self.hosts_of(site));
        let unreachable = sites
            .map(|site| self.cluster.machines_in_site(site))
            .concat();
        Links {
            pairs: links_between(&left, &right),
            unreachable,
        }
    }

    /// Returns a random directed link between machine `target` and another machine or a client.
    fn random_link(&self, target: usize, rng: &mut SimRng) -> Links {
        let hosts = self.machine_hosts();
        let clients = self.cluster.clients();
        if rng.chance(CLIENT_LINK_PER_MILLE) && !clients.is_empty() {
            self.cluster.sim.hit("client link disrupted");
            let machine = hosts[target];
            let client = rng.pick(&clients).host;
            let pair = if rng.chance(500) {
                (machine, client)
            } else {
                (client, machine)
            };
            return Links {
                pairs: vec![pair],
                unreachable: Vec::new(),
            };
        }
        let other = (target + 1 + rng.index(hosts.len() - 1)) % hosts.len();
        Links {
            pairs: vec![(hosts[target], hosts[other])],
            unreachable: vec![other],
        }
    }

    /// Returns either one directed link, or all links between two sites.
    fn random_links(&self, target: usize, site: usize, rng: &mut SimRng) -> Links {
        if rng.chance(500) {
            self.random_link(target, rng)
        } else {
            self.between_sites(site)
        }
    }

    /// Applies `begin` to each link now, and `end` after `duration`. The damage ledger may shorten
    /// the duration.
    fn disrupt_links(
        self: &Arc<Self>,
        links: &Links,
        duration: Duration,
        kind: Fault,
        begin: impl Fn(&Net, HostId, HostId),
        end: impl Fn(&Net, HostId, HostId) + Send + 'static,
    ) {
        self.cluster.sim.hit(kind.coverage_tag());
        let pairs = links.pairs.clone();
        pairs
            .iter()
            .for_each(|&(from, to)| begin(&self.cluster.net, from, to));
        // A machine that receives no messages may appear down to the others, or may consider the
        // others down.
        let receivers = pairs.iter().filter_map(|&(_, to)| self.machine_of(to));
        let unreachable: Vec<usize> = links.unreachable.iter().copied().chain(receivers).collect();
        let duration = self.limit_outage(&unreachable, duration);
        self.schedule(duration, move |nemesis| {
            pairs
                .iter()
                .for_each(|&(from, to)| end(&nemesis.cluster.net, from, to))
        });
    }

    fn cut(self: &Arc<Self>, links: &Links, duration: Duration, kind: Fault) {
        self.disrupt_links(links, duration, kind, Net::cut, Net::restore);
    }

    /// Partitions the first node of a site from the rest of the site, in both directions or only
    /// for messages to that node.
    fn split_in_site(self: &Arc<Self>, site: usize, duration: Duration, rng: &mut SimRng) {
        let site_machines = self.cluster.machines_in_site(site);
        let hosts = self.machine_hosts();
        let Some((&first, others)) = site_machines
            .split_first()
            .filter(|(_, others)| !others.is_empty())
        else {
            return;
        };
        let first_host = hosts[first];
        let mut others: Vec<HostId> = others.iter().map(|&index| hosts[index]).collect();
        if rng.chance(500) {
            // Put the site's clients on the side of the other nodes.
            let clients = self
                .cluster
                .clients()
                .into_iter()
                .filter(|client| client.site == site);
            others.extend(clients.map(|client| client.host));
        }
        let mut pairs = links_between(&[first_host], &others);
        if rng.chance(300) {
            pairs.retain(|(_, to)| *to == first_host);
        }
        self.cut(
            &Links {
                pairs,
                unreachable: vec![first],
            },
            duration,
            Fault::SplitInSite,
        );
    }

    /// Degrades either the entire network or, more severely, a few links.
    fn degrade_network(
        self: &Arc<Self>,
        target: usize,
        site: usize,
        duration: Duration,
        rng: &mut SimRng,
    ) {
        if rng.chance(500) {
            let links = self.random_links(target, site, rng);
            let conditions = NetworkConditions {
                jitter_micros: rng.range(300, 100_000),
                loss_per_mille: rng.range(1, 300),
                duplicate_per_mille: rng.range(1, 300),
                delay_per_mille: rng.range(1, 300),
            };
            let begin = move |net: &Net, from, to| {
                net.set_link_conditions(from, to, Some(conditions.clone()))
            };
            self.cluster.sim.hit("only some links lossy");
            return self.disrupt_links(&links, duration, Fault::Storm, begin, |net, from, to| {
                net.set_link_conditions(from, to, None)
            });
        }
        let conditions = NetworkConditions {
            jitter_micros: rng.range(300, 30_000),
            loss_per_mille: rng.range(1, 60),
            duplicate_per_mille: rng.range(1, 60),
            delay_per_mille: rng.range(1, 60),
        };
        self.cluster.sim.hit(Fault::Storm.coverage_tag());
        self.cluster.net.set_conditions(conditions);
        self.schedule(duration, |nemesis| {
            nemesis
                .cluster
                .net
                .set_conditions(NetworkConditions::healthy())
        });
    }

    /// Cuts and restores links several times. `select_links` chooses the links for each cut.
    fn flap(
        self: &Arc<Self>,
        kind: Fault,
        rng: &mut SimRng,
        select_links: impl Fn(&Self) -> Links + Send + 'static,
    ) {
        self.cluster.sim.hit(kind.coverage_tag());
        let nemesis = Arc::clone(self);
        let mut rng = rng.fork();
        // Allow enough time for a leader election between two cuts of the leader's site.
        let max_interval_micros = if kind == Fault::LeaderSiteFlap {
            3_000_000
        } else {
            700_000
        };
        let task = async move {
            for _ in 0..rng.range(3, 8) {
                if !nemesis.cluster.faults_enabled() {
                    return;
                }
                let links = select_links(&nemesis);
                links
                    .pairs
                    .iter()
                    .for_each(|&(from, to)| nemesis.cluster.net.cut(from, to));
                // Several brief interruptions in a row can have the effect of one long outage. Pass
                // a duration above `BRIEF_OUTAGE`, so that `limit_outage` always consults the
                // ledger.
                let duration = rng.micros(20_000, max_interval_micros);
                let cut_duration = nemesis
                    .limit_outage(&links.unreachable, duration.max(BRIEF_OUTAGE * 2))
                    .min(duration);
                nemesis.sleep(cut_duration).await;
                links
                    .pairs
                    .iter()
                    .for_each(|&(from, to)| nemesis.cluster.net.restore(from, to));
                nemesis.sleep(rng.micros(20_000, max_interval_micros)).await;
            }
        };
        self.cluster.sim.spawn(ProcessId::HARNESS, Box::pin(task));
    }

    /// Extends a site outage to the site's clients, by either pausing them or cutting them off.
    pub(super) fn interrupt_site_clients(
        self: &Arc<Self>,
        site: usize,
        duration: Duration,
        rng: &mut SimRng,
    ) {
        let pause_clients = rng.chance(500);
        let clients: Vec<ActiveClient> = self
            .cluster
            .clients()
            .into_iter()
            .filter(|client| client.site == site)
            .collect();
        if clients.is_empty() {
            return;
        }
        if pause_clients {
            self.cluster.sim.hit("clients stopped with their site");
            clients
                .iter()
                .for_each(|client| self.pause_client(client, duration));
            return;
        }
        self.cluster.sim.hit("clients isolated with their site");
        let hosts: Vec<HostId> = clients.iter().map(|client| client.host).collect();
        let pairs = links_between(&hosts, &self.machine_hosts());
        pairs
            .iter()
            .for_each(|&(from, to)| self.cluster.net.cut(from, to));
        self.schedule(duration, move |nemesis| {
            pairs
                .iter()
                .for_each(|&(from, to)| nemesis.cluster.net.restore(from, to));
        });
    }

    fn pause_client(self: &Arc<Self>, client: &ActiveClient, duration: Duration) {
        let process = client.process;
        self.cluster.sim.pause(process);
        self.schedule(duration, move |nemesis| nemesis.cluster.sim.resume(process));
    }

    /// Pauses a random client or shifts its wall clock temporarily.
    pub(super) fn inject_client_fault(self: &Arc<Self>, kind: Fault, rng: &mut SimRng) {
        let clients = self.cluster.clients();
        if clients.is_empty() {
            return;
        }
        let client = *rng.pick(&clients);
        let duration = rng.micros(50_000, 8_000_000);
        self.cluster.sim.hit(kind.coverage_tag());
        if kind == Fault::PausedClient {
            return self.pause_client(&client, duration);
        }
        let offset_millis = if rng.chance(600) {
            let max_skew = i64::try_from(CLIENT_SMALL_SKEW_MILLIS).unwrap_or(0);
            i64::try_from(rng.below(2 * CLIENT_SMALL_SKEW_MILLIS)).unwrap_or(0) - max_skew
        } else {
            *rng.pick(&[-CLIENT_LARGE_SKEW_MILLIS, CLIENT_LARGE_SKEW_MILLIS])
        };
        let baseline = client.skew.wall_offset_millis;
        self.cluster
            .sim
            .set_wall_offset(client.process, offset_millis);
        self.schedule(duration, move |nemesis| {
            nemesis
                .cluster
                .sim
                .set_wall_offset(client.process, baseline)
        });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn links_between_returns_both_directions_without_self_links() {
        let [a, b, c] = [HostId(0), HostId(1), HostId(2)];
        let pairs: BTreeSet<_> = links_between(&[a, b], &[b, c]).into_iter().collect();
        assert_eq!(
            pairs,
            BTreeSet::from([(a, b), (b, a), (a, c), (c, a), (b, c), (c, b)])
        );
    }
}
