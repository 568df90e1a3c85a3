//! Runs a prober against a model of a TCP link.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::FutureExt;
use pacsvault_health::{CatalogSource, ProbeOptions, Prober, respond_to_link_probe};
use pacsvault_model::{
    layout::{Layout, testing},
    wire::v1,
};
use pacsvault_ports::{
    BoxFuture,
    env::Env,
    links::{Direction, Links},
    peer::{Peer, Reply, Request, RequestError, Target},
};
use parking_lot::Mutex;

use crate::virtual_time::VirtualTime;

#[derive(Debug, Clone, Copy)]
struct Link {
    round_trip_ms: u64,
    mbit_per_s: u64,
    /// Requests of at least this size are lost.
    loss_threshold_bytes: u64,
}

const fn link(mbit_per_s: u64, round_trip_ms: u64) -> Link {
    Link {
        round_trip_ms,
        mbit_per_s,
        loss_threshold_bytes: u64::MAX,
    }
}

const FAST: Link = link(1_000, 20);
const LOSES_LARGE_REQUESTS: Link = Link {
    loss_threshold_bytes: 1_400,
    ..FAST
};
const DISCONNECTED: Link = Link {
    loss_threshold_bytes: 0,
    ..FAST
};

impl Link {
    /// Returns the duration of a call on a connection that begins in slow start.
    fn call_duration(self, mut remaining_bytes: u64) -> Duration {
        let round_trip_micros = self.round_trip_ms * 1_000;
        let mut micros = round_trip_micros;
        let mut window_bytes = 14_600;
        while remaining_bytes > window_bytes {
            micros += round_trip_micros.max(window_bytes * 8 / self.mbit_per_s);
            remaining_bytes -= window_bytes;
            window_bytes *= 2;
        }
        Duration::from_micros(micros + remaining_bytes * 8 / self.mbit_per_s)
    }
}

struct Network {
    time: VirtualTime,
    layout: Arc<Layout>,
    link: Mutex<Link>,
    links: Arc<Links>,
    transferred_bytes: AtomicU64,
}

impl Network {
    fn run_with(&self, link: Link, seconds: u64) {
        *self.link.lock() = link;
        self.time.run_for(seconds);
    }

    fn exchange(&self, request_bytes: u64, response_bytes: u64) -> BoxFuture<'static, ()> {
        let link = *self.link.lock();
        if request_bytes >= link.loss_threshold_bytes {
            return Box::pin(std::future::pending());
        }
        let bytes = request_bytes + response_bytes;
        self.transferred_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.time.sleep(link.call_duration(bytes))
    }
}

impl Peer for Network {
    fn links(&self) -> Arc<Links> {
        self.links.clone()
    }

    fn call(
        &self,
        _: &Target,
        request: Request,
        _: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let (exchange, reply) = if let Request::ProbeLink(probe) = request {
            let exchange = self.exchange(probe.payload.len() as u64, probe.response_bytes);
            (
                exchange,
                respond_to_link_probe(&probe).map(Reply::ProbeLink),
            )
        } else {
            let response = v1::PingResponse {
                isolation: None,
                min_throughput_bytes_per_s: u64::MAX,
            };
            (self.exchange(0, 0), Ok(Reply::Ping(response)))
        };
        Box::pin(async move {
            exchange.await;
            reply
        })
    }
}

impl CatalogSource for Network {
    fn read_layout(&self) -> BoxFuture<'_, Result<Arc<Layout>, RequestError>> {
        Box::pin(async move {
            self.exchange(0, 0).await;
            Ok(self.layout.clone())
        })
    }
}

/// Starts a prober for one remote site, and runs it until it has probed everything once.
fn start(node_count: usize) -> (Arc<Network>, Arc<Prober>) {
    let time = VirtualTime::default();
    let network = Arc::new(Network {
        time: time.clone(),
        layout: Arc::new(testing::cluster(&[node_count], 1)),
        link: Mutex::new(FAST),
        links: Arc::default(),
        transferred_bytes: AtomicU64::new(0),
    });
    let prober = Prober::new(
        Arc::new(time.clone()),
        network.clone(),
        ProbeOptions::default(),
    );
    time.spawn(Box::pin(prober.clone().run(network.clone())));
    time.run_for(3);
    assert_eq!(impairment(&prober), [Some(false); 2]);
    (network, prober)
}

fn evidence(prober: &Prober) -> v1::ProcessEvidence {
    prober.evidence("gateway", "clinic", None)
}

/// Returns whether the outbound and the inbound direction are impaired.
fn impairment(prober: &Prober) -> [Option<bool>; 2] {
    let transfer = evidence(prober).transfers.pop().unwrap_or_default();
    [transfer.sent, transfer.received].map(|result| Some(result?.impaired))
}

/// The fault starts just after a probe, which is the worst case.
#[test]
fn impaired_link_is_reported_until_it_recovers() {
    for (fault, expected) in [
        (link(10, 1), [true, true]),
        (link(10, 80), [true, true]),
        (link(1, 20), [true, true]),
        (LOSES_LARGE_REQUESTS, [true, false]),
    ] {
        let (network, prober) = start(3);
        network.run_with(fault, 55);
        assert_eq!(impairment(&prober), expected.map(Some), "{fault:?}");
        let is_impaired = || network.links.is_impaired(&testing::site(0));
        assert_eq!(is_impaired(), fault.mbit_per_s == 1, "{fault:?}");
        network.run_with(FAST, 30);
        assert!(!is_impaired(), "{fault:?}");
        assert_eq!(impairment(&prober), [Some(false); 2], "{fault:?}");
    }
}

#[test]
fn sufficient_link_passes_at_any_latency() {
    for sufficient in [link(20, 1), link(20, 80), link(1_000, 300)] {
        let (network, prober) = start(3);
        for _ in 0..120 {
            network.run_with(sufficient, 1);
            assert_eq!(impairment(&prober), [Some(false); 2], "{sufficient:?}");
        }
    }
}

#[test]
fn brief_congestion_is_not_reported() {
    let (network, prober) = start(3);
    for second in 0..300 {
        let current = if second % 30 < 15 { link(5, 20) } else { FAST };
        network.run_with(current, 1);
        assert_eq!(impairment(&prober), [Some(false); 2], "after {second} s");
    }
}

#[test]
fn disconnection_is_reported_until_it_ends() {
    let (network, prober) = start(1);
    for (current, seconds, code) in [(DISCONNECTED, 40, "PV-TIMEOUT"), (FAST, 10, "")] {
        network.run_with(current, seconds);
        let evidence = evidence(&prober);
        assert_eq!(evidence.pings[0].error_code, code);
        assert_eq!(evidence.catalog.expect("a result").error_code, code);
    }
    assert_eq!(impairment(&prober), [Some(false); 2]);
}

#[test]
fn results_of_a_stopped_prober_expire() {
    let (network, prober) = start(1);
    network.time.cancel_tasks();
    network.time.run_for(50);
    assert_eq!(evidence(&prober).catalog, None);
    assert!(evidence(&prober).pings.is_empty());
    assert_eq!(impairment(&prober), [None; 2]);
}

#[test]
fn traffic_does_not_grow_with_the_number_of_nodes() {
    let [small, large] = [2, 30].map(|node_count| {
        let (network, _) = start(node_count);
        network.time.run_for(120);
        network.transferred_bytes.load(Ordering::Relaxed)
    });
    assert_eq!(small, large);
}

#[test]
fn healthy_link_is_measured_again_only_after_a_slow_transfer() {
    let (network, _) = start(1);
    let full_bytes = ProbeOptions::default().payload_bytes;
    network.transferred_bytes.store(0, Ordering::Relaxed);
    network.time.run_for(300);
    assert!(network.transferred_bytes.swap(0, Ordering::Relaxed) < full_bytes);

    let node = network.layout.nodes.values().next().expect("a node");
    let slow_call = async {
        network.time.run_for(1);
        Ok(())
    };
    let transfer = network
        .links
        .measure(&network.time, node, Direction::Send, 1 << 20, slow_call);
    assert!(transfer.now_or_never().is_some());
    network.time.run_for(30);
    assert!(network.transferred_bytes.load(Ordering::Relaxed) >= full_bytes);
}

#[test]
fn shard_transfers_replace_the_large_probe() {
    let (network, prober) = start(1);
    let node = network.layout.nodes.values().next().expect("a node");
    network.transferred_bytes.store(0, Ordering::Relaxed);
    for _ in 0..120 {
        for direction in [Direction::Send, Direction::Receive] {
            let transfer = network
                .links
                .measure(&network.time, node, direction, 1 << 20, async { Ok(()) });
            assert!(transfer.now_or_never().is_some());
        }
        network.time.run_for(1);
    }
    assert_eq!(network.transferred_bytes.load(Ordering::Relaxed), 0);
    assert_eq!(impairment(&prober), [Some(false); 2]);
}

#[test]
fn oversized_response_is_rejected() {
    let request = v1::ProbeLinkRequest {
        response_bytes: u64::MAX,
        ..Default::default()
    };
    assert!(respond_to_link_probe(&request).is_err());
}
