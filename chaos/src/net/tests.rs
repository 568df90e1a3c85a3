//! Tests of calls over a healthy and a faulty network.

use pacsvault_ports::peer::Accepted;
use std::sync::atomic::{AtomicU64, Ordering};

use super::*;
use crate::exec::ClockSkew;

struct SlowService {
    sim: Sim,
    duration: Duration,
    started: Arc<AtomicU64>,
    finished: Arc<AtomicU64>,
}

impl Service for SlowService {
    fn handle(&self, _: Principal, _: Request) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let started = Arc::clone(&self.started);
        let finished = Arc::clone(&self.finished);
        let sleep = self.sim.wait(self.duration);
        Box::pin(async move {
            started.fetch_add(1, Ordering::Relaxed);
            sleep.await;
            finished.fetch_add(1, Ordering::Relaxed);
            Ok(Reply::StartScrub(Accepted))
        })
    }
}

struct Fixture {
    sim: Sim,
    net: Arc<Net>,
    process: ProcessId,
    hosts: [HostId; 2],
    counts: [Arc<AtomicU64>; 2],
}

impl Fixture {
    fn new(service_millis: u64) -> Self {
        let sim = Sim::new(5);
        let net = Net::new(sim.clone(), vec![vec![100, 5_000], vec![5_000, 100]]);
        let hosts = [net.add_host("client", 0), net.add_host("node", 1)];
        let process = sim.start_process("node", ClockSkew::default());
        let counts = [Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0))];
        let duration = Duration::from_millis(service_millis);
        let service = SlowService {
            sim: sim.clone(),
            duration,
            started: counts[0].clone(),
            finished: counts[1].clone(),
        };
        net.serve(hosts[1], process, Arc::new(service));
        Self {
            sim,
            net,
            process,
            hosts,
            counts,
        }
    }

    async fn call(&self, deadline_millis: u64) -> Result<Reply, RequestError> {
        self.send(Request::Status, deadline_millis).await
    }

    /// Sends a request of `size_bytes` with a deadline of one second. Returns the time at which the
    /// call succeeded, in whole seconds.
    async fn upload(&self, size_bytes: usize) -> Option<u64> {
        let request = Request::Raft(vec![0; size_bytes].into());
        self.send(request, 1_000).await.ok()?;
        Some(self.sim.now().as_secs())
    }

    async fn send(&self, request: Request, deadline_millis: u64) -> Result<Reply, RequestError> {
        let peer = self.net.peer(
            self.hosts[0],
            ProcessId::HARNESS,
            Principal::Gateway("test".to_owned()),
        );
        let target = Target {
            address: self.net.address(self.hosts[1]),
            name: None,
        };
        peer.call(&target, request, Duration::from_millis(deadline_millis))
            .await
    }

    /// Returns the number of requests that the service has started and finished.
    fn request_counts(&self) -> [u64; 2] {
        [
            self.counts[0].load(Ordering::Relaxed),
            self.counts[1].load(Ordering::Relaxed),
        ]
    }

    async fn sleep(&self, millis: u64) {
        self.sim.wait(Duration::from_millis(millis)).await;
    }
}

#[test]
fn call_latency_is_round_trip_plus_service_time() {
    let fixture = Fixture::new(10);
    fixture.sim.clone().block_on(async {
        assert!(matches!(
            fixture.call(1_000).await,
            Ok(Reply::StartScrub(_))
        ));
        let elapsed = fixture.sim.now();
        assert!(
            elapsed >= Duration::from_millis(20) && elapsed < Duration::from_millis(25),
            "{elapsed:?}"
        );
    });
    fixture.sim.shutdown();
}

#[test]
fn error_class_distinguishes_stopped_process_from_power_loss() {
    let fixture = Fixture::new(10);
    fixture.sim.clone().block_on(async {
        fixture
            .net
            .stop(fixture.hosts[1], Unavailability::ConnectionRefused);
        assert_eq!(
            fixture
                .call(1_000)
                .await
                .map(drop)
                .expect_err("the connection is rejected")
                .class,
            Class::Retry
        );
        fixture.net.stop(fixture.hosts[1], Unavailability::Silent);
        assert_eq!(
            fixture
                .call(1_000)
                .await
                .map(drop)
                .expect_err("the call times out")
                .class,
            Class::Unknown
        );
        assert_eq!(fixture.request_counts(), [0, 0]);
    });
    fixture.sim.shutdown();
}

#[test]
fn lost_response_gives_unknown_outcome() {
    let fixture = Fixture::new(10);
    fixture.sim.clone().block_on(async {
        fixture.net.cut(fixture.hosts[1], fixture.hosts[0]);
        assert_eq!(
            fixture
                .call(1_000)
                .await
                .map(drop)
                .expect_err("the call times out")
                .class,
            Class::Unknown
        );
        assert_eq!(fixture.request_counts(), [1, 1]);
    });
    fixture.sim.shutdown();
}

#[test]
fn callee_crash_aborts_the_call() {
    let fixture = Fixture::new(100);
    fixture.sim.clone().block_on(async {
        let crash = async {
            fixture.sleep(50).await;
            fixture.sim.kill(fixture.process);
        };
        let (result, ()) = futures::join!(fixture.call(10_000), crash);
        assert_eq!(
            result.map(drop).expect_err("the connection is lost").class,
            Class::Unknown
        );
        assert!(fixture.sim.now() < Duration::from_millis(100));
        fixture.sleep(1_000).await;
        assert_eq!(fixture.request_counts(), [1, 0]);
    });
    fixture.sim.shutdown();
}

#[test]
fn caller_timeout_cancels_the_request() {
    let fixture = Fixture::new(100);
    fixture.sim.clone().block_on(async {
        assert_eq!(
            fixture
                .call(50)
                .await
                .map(drop)
                .expect_err("the call times out")
                .class,
            Class::Unknown
        );
        fixture.sleep(1_000).await;
        assert_eq!(fixture.request_counts(), [1, 0]);
    });
    fixture.sim.shutdown();
}

#[test]
fn request_in_flight_survives_sender_power_loss() {
    let fixture = Fixture::new(1);
    fixture.sim.clone().block_on(async {
        let sender = fixture.sim.start_process("client", ClockSkew::default());
        let peer = fixture.net.peer(
            fixture.hosts[0],
            sender,
            Principal::Gateway("test".to_owned()),
        );
        let target = Target {
            address: fixture.net.address(fixture.hosts[1]),
            name: None,
        };
        let call = peer.call(&target, Request::Status, Duration::from_secs(1));
        fixture
            .sim
            .spawn(sender, Box::pin(async move { drop(call.await) }));
        fixture.sleep(2).await;
        // A sender without power cannot cancel a request that is in flight.
        fixture.net.stop(fixture.hosts[0], Unavailability::Silent);
        fixture.sim.kill(sender);
        assert_eq!(fixture.request_counts(), [0, 0]);
        fixture.sleep(100).await;
        assert_eq!(fixture.request_counts(), [1, 1]);
    });
    fixture.sim.shutdown();
}

#[test]
fn queued_requests_arrive_when_link_is_unblocked() {
    let fixture = Fixture::new(1);
    fixture.sim.clone().block_on(async {
        fixture.net.block(fixture.hosts[0], fixture.hosts[1]);
        let calls =
            futures::future::join3(fixture.call(400), fixture.call(5_000), fixture.call(5_000));
        let release = async {
            fixture.sleep(1_000).await;
            assert_eq!(fixture.request_counts(), [0, 0]);
            fixture.net.unblock(fixture.hosts[0], fixture.hosts[1]);
        };
        let ((first, second, third), ()) = futures::future::join(calls, release).await;
        assert!(
            first.is_err_and(|error| error.class == Class::Unknown),
            "the first call timed out"
        );
        assert!(second.is_ok() && third.is_ok());
        fixture.sleep(100).await;
        assert_eq!(
            fixture.request_counts()[0],
            3,
            "the request that timed out is also delivered"
        );
    });
}

#[test]
fn queued_response_arrives_when_link_is_unblocked_or_healed() {
    for use_heal in [false, true] {
        let fixture = Fixture::new(1);
        fixture.sim.clone().block_on(async {
            fixture.net.block(fixture.hosts[1], fixture.hosts[0]);
            let release = async {
                fixture.sleep(1_000).await;
                assert_eq!(fixture.request_counts(), [1, 1]);
                if use_heal {
                    fixture.net.heal()
                } else {
                    fixture.net.unblock(fixture.hosts[1], fixture.hosts[0])
                }
            };
            let (response, ()) = futures::future::join(fixture.call(5_000), release).await;
            assert!(response.is_ok());
        });
    }
}

#[test]
fn slow_link_delays_calls_until_reset() {
    let fixture = Fixture::new(0);
    fixture.sim.clone().block_on(async {
        fixture
            .net
            .slow_down(fixture.hosts[0], fixture.hosts[1], 300_000);
        assert!(fixture.call(250).await.is_err());
        assert!(fixture.call(500).await.is_ok());
        fixture.net.slow_down(fixture.hosts[0], fixture.hosts[1], 0);
        assert!(fixture.call(50).await.is_ok());
    });
}

#[test]
fn duplicate_request_completes_after_caller_timeout() {
    let fixture = Fixture::new(300);
    fixture.sim.clone().block_on(async {
        fixture.net.set_conditions(NetworkConditions {
            duplicate_per_mille: 1_000,
            ..NetworkConditions::healthy()
        });
        assert!(fixture.call(100).await.is_err());
        fixture.sleep(5_000).await;
        assert_eq!(
            fixture.request_counts(),
            [2, 1],
            "only the original request is canceled"
        );
    });
    fixture.sim.shutdown();
}

#[test]
fn transfers_share_limited_bandwidth_without_timing_out() {
    let fixture = Fixture::new(10);
    let limit = Bottleneck::Bandwidth {
        bits_per_second: 800_000,
    };
    fixture.net.set_bottleneck(0, 1, Some(limit));
    let uploads = [225_000, 225_000, 100].map(|size_bytes| fixture.upload(size_bytes));
    let finished_at = fixture.sim.block_on(futures::future::join_all(uploads));
    assert_eq!(finished_at, [Some(4), Some(4), Some(0)]);
    fixture.sim.shutdown();
}

#[test]
fn large_packet_loss_affects_only_large_messages() {
    let fixture = Fixture::new(10);
    fixture
        .net
        .set_bottleneck(0, 1, Some(Bottleneck::LargePacketLoss));
    fixture.sim.block_on(async {
        assert!(fixture.upload(1_000).await.is_some());
        assert!(fixture.upload(2_000).await.is_none());
        fixture.net.heal();
        assert!(fixture.upload(2_000).await.is_some());
    });
    fixture.sim.shutdown();
}
