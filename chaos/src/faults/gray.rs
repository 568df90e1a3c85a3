//! Gray failures, in which a component keeps running but does only part of its work.
//!
//! None of these faults destroys data. The fault phase injects them briefly and together with other
//! faults. A health trial injects one of them for long enough that it must be reported.

use crate::{cluster::Cluster, net::Bottleneck};

/// A gray failure of one machine or of its site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GrayFault {
    StalledLog,
    StalledCatalog,
    /// The machine's first volume stalls.
    StalledVolume,
    /// All paths to and from the machine's site are restricted.
    RestrictedSite(Bottleneck),
    /// All volumes in the machine's site are full.
    FullSite,
}

impl GrayFault {
    /// Starts or ends the fault for the machine `index`.
    pub(crate) fn set_active(self, cluster: &Cluster, index: usize, active: bool) {
        let machines = cluster.machines();
        let machine = &machines[index];
        cluster
            .sim
            .event("gray fault", &[index as u64, u64::from(active)], || {
                let change = if active { "starts" } else { "ends" };
                format!("{self:?} {change} at {}", machine.name)
            });
        match self {
            Self::StalledLog => machine.log_stall.set(active),
            Self::StalledCatalog => machine.catalog_stall.set(active),
            Self::StalledVolume => {
                if let Some(volume) = machine.volumes.first() {
                    volume.stall.set(active);
                }
            }
            Self::RestrictedSite(bottleneck) => {
                let bottleneck = active.then_some(bottleneck);
                for other in (0..cluster.scenario.sites).filter(|site| *site != machine.site) {
                    cluster.net.set_bottleneck(machine.site, other, bottleneck);
                    cluster.net.set_bottleneck(other, machine.site, bottleneck);
                }
            }
            Self::FullSite => machines
                .iter()
                .filter(|other| other.site == machine.site)
                .flat_map(|other| &other.volumes)
                .for_each(|volume| volume.disk.set_thin_full(active)),
        }
    }
}
