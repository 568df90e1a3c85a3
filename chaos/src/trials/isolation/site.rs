//! The site that is isolated, and the faults of its link and its power supply.

use std::{sync::Arc, time::Duration};

use futures::{
    channel::oneshot,
    future::{Either, select},
};

use super::gateway::Gateway;
use crate::{
    cluster::{Cluster, StopMode, site_stores::SiteStore, supervisor::Supervisor},
    net::{Partition, Trigger},
};

/// How long a power loss waits for the operation that it is meant to interrupt.
const TRIGGER_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest time by which the other machines outlast the first one that loses power.
const TRIGGER_POLL_INTERVAL: Duration = Duration::from_millis(2);

pub(super) struct Site {
    pub(super) cluster: Arc<Cluster>,
    pub(super) supervisor: Arc<Supervisor>,
    pub(super) index: usize,
    pub(super) gateways: [Arc<Gateway>; 2],
}

impl Site {
    pub(super) fn cut_link(&self) {
        self.cluster.net.set_partition(Partition {
            site: Some(self.index),
            ..Partition::default()
        });
        self.gateways[0].ledger().cut_at = Some(self.cluster.sim.now());
    }

    pub(super) fn restore_link(&self) {
        self.cluster.net.heal();
        self.gateways[0].ledger().cut_at = None;
    }

    /// Restores the link and cuts it again, several times. Some of the periods are too short to be
    /// detected.
    pub(super) async fn flap_link(&self) {
        let sim = &self.cluster.sim;
        for _ in 0..sim.random(|rng| rng.range(2, 4)) {
            self.restore_link();
            sim.wait(sim.random(|rng| rng.micros(50_000, 6_000_000)))
                .await;
            self.cut_link();
            sim.wait(sim.random(|rng| rng.micros(500_000, 12_000_000)))
                .await;
        }
    }

    /// Cuts the power during one of the next `operations_max` disk operations of `store` on any
    /// machine, and restores it. Records `tag` if there was such an operation.
    pub(super) async fn lose_power_in(
        &mut self,
        store: SiteStore,
        operations_max: u64,
        tag: &'static str,
    ) {
        let cluster = &self.cluster;
        let sim = &cluster.sim;
        let machines = cluster.machines_in_site(self.index);
        let mut disks = Vec::new();
        for machine in machines {
            let disk = cluster.machines()[machine].site_disks[&store].clone();
            disk.crash_at(disk.op_count() + sim.random(|rng| rng.range(1, operations_max)));
            disks.push(disk);
        }
        let deadline = sim.now() + TRIGGER_TIMEOUT;
        while sim.now() < deadline {
            if disks.iter().any(|disk| disk.is_dead()) {
                sim.hit(tag);
                break;
            }
            sim.wait(TRIGGER_POLL_INTERVAL).await;
        }
        self.lose_power().await;
    }

    /// Cuts the power soon after the leader has received entries of an audit journal, when their
    /// node may not know the outcome, and restores it.
    pub(super) async fn lose_power_while_merging(&mut self) {
        let sim = &self.cluster.sim;
        let (sender, received) = oneshot::channel();
        let notify = move |_, _| {
            // The trial may have stopped waiting.
            let _ = sender.send(());
        };
        self.cluster
            .net
            .set_trigger(Trigger::JournalMerge, Box::new(notify));
        if let Either::Left(_) = select(received, Box::pin(sim.wait(TRIGGER_TIMEOUT))).await {
            sim.hit("isolation: power lost while merging");
            sim.wait(sim.random(|rng| rng.micros(0, 10_000))).await;
        }
        self.lose_power().await;
    }

    /// Cuts the power of all nodes and gateways, and restores it.
    pub(super) async fn lose_power(&mut self) {
        let sim = &self.cluster.sim;
        let machines = self.cluster.machines_in_site(self.index);
        for &machine in &machines {
            self.supervisor.take_down(machine, StopMode::Power);
        }
        for gateway in &self.gateways {
            sim.kill(gateway.process);
        }
        sim.wait(sim.random(|rng| rng.micros(200_000, 3_000_000)))
            .await;
        for machine in machines {
            self.supervisor.bring_up(machine);
        }
        for gateway in &mut self.gateways {
            *gateway = gateway.host.start();
            gateway.start_traffic();
        }
    }
}
