//! A simulated gateway, and the clients that continuously store, read and list through it.
//!
//! The gateway runs the production coordinator, prober and heartbeats with their default settings.
//! The clients record their own results, independently of the statistics that the gateway reports.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use pacsvault_coordinator::{
    Coordinator, GetQuery, Options, PutHeader, isolation, retry::retry_write,
};
use pacsvault_health::{
    ProbeOptions, Prober,
    gateway::{GatewayMonitor, GatewayOptions, LocalState},
};
use pacsvault_keys::Keys;
use pacsvault_model::{catalog::CommittedVersion, ids::ObjectKey};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Class, Freshness, List, ListScope, Principal, RequestError, Target},
};
use parking_lot::{Mutex, MutexGuard};

use super::observations::{OPERATIONS, Observations, Operation, Outcome};
use crate::{
    checks::workload::Workload,
    clients::StubSigner,
    cluster::{health_bugs::with_health_bug, machine::HEALTHY_LATENCY_MICROS},
    env::{BlockingLatency, SimEnv},
    exec::{ClockSkew, ProcessId},
    net::HostId,
    scenario::{site_letter, site_name, study_of},
};

/// The size of each object. With every profile, its shards are larger than one packet.
const OBJECT_BYTES: usize = 12 << 10;
const OBJECTS_PER_STUDY: u64 = 4;
const STORE_DURATION_MAX: Duration = Duration::from_secs(20);
/// The longest pause of a client between two operations.
const PAUSE_MICROS_MAX: u64 = 8_000_000;

/// The state that the clients of all gateways share. Each key is written only once.
#[derive(Default)]
pub(super) struct Traffic {
    pub(super) observations: Observations,
    next_object: AtomicU64,
    acknowledged: Mutex<BTreeMap<u64, StoredObject>>,
}

struct StoredObject {
    content: Bytes,
    /// The site of the writer, if the write missed its durability target. The object may then be
    /// stored only in that site, so other sites cannot read it while the links are faulty.
    degraded_in: Option<usize>,
}

impl Traffic {
    fn acknowledged(&self) -> MutexGuard<'_, BTreeMap<u64, StoredObject>> {
        self.acknowledged.lock()
    }

    fn acknowledged_numbers(&self) -> Vec<u64> {
        self.acknowledged().keys().copied().collect()
    }

    /// Returns the numbers of the objects that must be available in `site` despite the fault.
    fn available_in(&self, site: usize) -> Vec<u64> {
        self.acknowledged()
            .iter()
            .filter(|(_, object)| object.degraded_in.is_none_or(|writer| writer == site))
            .map(|(number, _)| *number)
            .collect()
    }
}

/// One process of the gateway of a site.
pub(super) struct Gateway {
    workload: Arc<Workload>,
    traffic: Arc<Traffic>,
    site: usize,
    pub(super) host: HostId,
    process: ProcessId,
    env: SharedEnv,
    coordinator: Coordinator,
    monitor: Arc<GatewayMonitor>,
}

pub(super) fn gateway_name(site: usize) -> String {
    format!("gateway-{}", site_letter(site))
}

fn object_key(number: u64) -> ObjectKey {
    let study = number / OBJECTS_PER_STUDY;
    format!("main/1.3.{study}/1.4.{study}/1.5.{number}")
        .parse()
        .expect("a valid key")
}

impl Gateway {
    /// Starts a gateway without clients.
    pub(super) fn start(
        workload: &Arc<Workload>,
        traffic: &Arc<Traffic>,
        site: usize,
        host: HostId,
        keys: Arc<Keys>,
    ) -> Arc<Self> {
        let cluster = &workload.cluster;
        let process = cluster
            .sim
            .start_process(gateway_name(site), ClockSkew::default());
        let latency = BlockingLatency::new(HEALTHY_LATENCY_MICROS);
        let env: SharedEnv = Arc::new(SimEnv::new(cluster.sim.clone(), process, latency));
        let principal = Principal::Gateway("main".to_owned());
        let peer = with_health_bug(cluster, cluster.net.peer(host, process, principal.clone()));
        let seeds: Vec<Target> = (0..cluster.machine_count())
            .map(|machine| cluster.target(machine))
            .collect();
        let mut options = Options::new(principal, seeds.clone());
        options.site = Some(site_name(site));
        options.keys = keys;
        let coordinator =
            Coordinator::new(options, env.clone(), peer.clone(), Arc::new(StubSigner));
        let prober = Prober::new(env.clone(), peer.clone(), ProbeOptions::default());
        env.spawn(Box::pin(prober.clone().run(Arc::new(coordinator.clone()))));
        let monitor = GatewayMonitor::new(GatewayOptions {
            instance: gateway_name(site),
            site: Some(site_name(site)),
            env: env.clone(),
            peer,
            coordinator: coordinator.clone(),
            prober,
            seeds,
            local_state: Box::new(LocalState::default),
        });
        env.spawn(Box::pin(monitor.clone().run()));
        env.spawn(Box::pin(isolation::watch(coordinator.clone())));
        Arc::new(Self {
            workload: Arc::clone(workload),
            traffic: Arc::clone(traffic),
            site,
            host,
            process,
            env,
            coordinator,
            monitor,
        })
    }

    /// Replaces this process with one that uses `keys`.
    pub(super) fn restart(&self, keys: Arc<Keys>) -> Arc<Self> {
        self.workload.cluster.sim.kill(self.process);
        self.traffic.observations.forget(self.site);
        let gateway = Self::start(&self.workload, &self.traffic, self.site, self.host, keys);
        gateway.start_clients();
        gateway
    }

    /// Starts one client for each kind of operation.
    pub(super) fn start_clients(self: &Arc<Self>) {
        for operation in OPERATIONS {
            self.env
                .spawn(Box::pin(Arc::clone(self).run_client(operation)));
        }
    }

    /// Reads and verifies every acknowledged object.
    pub(super) async fn read_all(&self) -> Result<(), RequestError> {
        for number in self.traffic.acknowledged_numbers() {
            self.read(number).await?;
        }
        Ok(())
    }

    async fn run_client(self: Arc<Self>, operation: Operation) {
        let sim = &self.workload.cluster.sim;
        let observations = &self.traffic.observations;
        loop {
            sim.wait(sim.random(|rng| rng.micros(0, PAUSE_MICROS_MAX)))
                .await;
            let stored = self.traffic.available_in(self.site);
            if stored.is_empty() && operation != Operation::Store {
                continue;
            }
            let choose_object = || sim.random(|rng| *rng.pick(&stored));
            observations.begin(self.site, operation, sim.now());
            let result = match operation {
                Operation::Store => self.store().await,
                Operation::Read => self.read(choose_object()).await,
                Operation::List => self.list(choose_object(), &stored).await,
            };
            let outcome =
                result.unwrap_or_else(|error| Outcome::Failed(format!("{} {error}", error.code)));
            sim.event("observed", &[self.site as u64], || {
                format!("{operation:?}: {outcome:?}")
            });
            observations.finish(self.site, operation, outcome);
        }
    }

    /// Stores a new object.
    pub(super) async fn put(&self) -> Result<CommittedVersion, RequestError> {
        self.monitor.admit_write().await?;
        let number = self.traffic.next_object.fetch_add(1, Ordering::Relaxed);
        let key = object_key(number);
        let content = Bytes::from(
            self.workload
                .cluster
                .sim
                .random(|rng| rng.bytes(OBJECT_BYTES)),
        );
        let attempt = || {
            self.coordinator.put(
                PutHeader::new(key.clone(), "application/dicom"),
                content.clone(),
            )
        };
        let write = retry_write(self.env.as_ref(), &key, async || true, attempt)
            .await?
            .value;
        let degraded_in = write.committed.degraded.then_some(self.site);
        self.traffic.acknowledged().insert(
            number,
            StoredObject {
                content,
                degraded_in,
            },
        );
        self.workload.update_stats(|stats| stats.acked += 1);
        Ok(write.committed)
    }

    async fn store(&self) -> Result<Outcome, RequestError> {
        let started_at = self.env.now().0;
        let stored = self.put().await?;
        let elapsed = self.env.now().0 - started_at;
        Ok(if elapsed > STORE_DURATION_MAX {
            Outcome::Failed(format!("the store took {elapsed:?}"))
        } else if stored.degraded {
            Outcome::Degraded
        } else {
            Outcome::Complete
        })
    }

    async fn read(&self, number: u64) -> Result<Outcome, RequestError> {
        let query = GetQuery::whole(object_key(number));
        let download = self.coordinator.get(query).await.inspect_err(|error| {
            if error.class == Class::NotFound {
                self.workload
                    .report_violation(format!("acknowledged object {number} was not found"));
            }
        })?;
        let content = download.bytes().await?;
        if content != self.traffic.acknowledged()[&number].content {
            self.workload
                .report_violation(format!("object {number} was read with wrong content"));
        }
        self.workload.update_stats(|stats| stats.reads += 1);
        Ok(Outcome::Complete)
    }

    /// Lists the study of object `number`. The result is complete if it has the decrypted details of
    /// all objects of that study that are in `stored`.
    async fn list(&self, number: u64, stored: &[u64]) -> Result<Outcome, RequestError> {
        let key = object_key(number);
        let list = List {
            tenant: key.tenant.clone(),
            scope: ListScope::Study(study_of(&key).clone()),
            page_token: Vec::new(),
            rows_max: 100,
            freshness: Freshness::Linearizable,
        };
        let page = self.coordinator.list(list).await?;
        let is_listed = |key: ObjectKey| {
            page.versions
                .iter()
                .any(|version| version.key() == key && version.details.is_some())
        };
        let is_complete = stored
            .iter()
            .filter(|other| *other / OBJECTS_PER_STUDY == number / OBJECTS_PER_STUDY)
            .all(|other| is_listed(object_key(*other)));
        self.workload.update_stats(|stats| stats.lists += 1);
        Ok(if is_complete {
            Outcome::Complete
        } else {
            Outcome::Failed("the listing is incomplete".to_owned())
        })
    }
}
