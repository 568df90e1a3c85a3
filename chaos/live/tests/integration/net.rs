//! Tests that the emulated network applies the conditions of a link to that link's traffic, and to
//! nothing else.
//!
//! Only lower bounds on delays are asserted, because a busy machine can always be slower.

use std::{
    io,
    net::TcpStream,
    thread,
    time::{Duration, Instant},
};

use pacsvault_chaos_live::net::{
    Conditions, Host, LinkState, ProxyNetwork, SiteLatency,
    bench::{self, echo_bytes, ping, receive_pong},
};

const BASE_LATENCY: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_secs(20);
/// The time without a response after which a link counts as blocked. It far exceeds the round-trip
/// time.
const BLOCKED_TIMEOUT: Duration = Duration::from_millis(600);

fn hosts() -> Vec<Host> {
    let host = |name: &str, site: &str| Host {
        name: name.to_owned(),
        site: site.to_owned(),
    };
    vec![
        host("a1", "a"),
        host("a2", "a"),
        host("b1", "b"),
        host("c1", "c"),
        host("client-a", "a"),
        host("client-c", "c"),
    ]
}

fn latency() -> SiteLatency {
    let pair = |from: &str, to: &str| ((from.to_owned(), to.to_owned()), BASE_LATENCY);
    [pair("a", "b"), pair("a", "c"), pair("b", "c")]
        .into_iter()
        .collect()
}

/// Starts a network with an echo server on each of `servers`.
fn network_with_echo_servers(servers: &[&str]) -> ProxyNetwork {
    let network = ProxyNetwork::start(&hosts(), &latency()).expect("the network starts");
    for host in servers {
        bench::start_echo_server(&network, host).expect("the echo server starts");
    }
    network
}

/// Opens a connection to host `to` from the source address of host `from`.
fn dial(network: &ProxyNetwork, from: &str, to: &str) -> io::Result<TcpStream> {
    bench::dial(
        network.addresses(from).source,
        &network.addresses(to).advertise,
    )
}

fn is_timeout(result: &io::Result<impl std::fmt::Debug>) -> bool {
    let kinds = [io::ErrorKind::WouldBlock, io::ErrorKind::TimedOut];
    result
        .as_ref()
        .err()
        .is_some_and(|error| kinds.contains(&error.kind()))
}

#[test]
fn round_trip_includes_link_latency() {
    let network = &network_with_echo_servers(&["b1", "a2"]);
    let mut remote = dial(network, "client-a", "b1").expect("open");
    let round_trip = ping(&mut remote, TIMEOUT).expect("a response");
    assert!(
        round_trip >= 2 * BASE_LATENCY,
        "the round trip took {round_trip:?}"
    );
    let mut conditions = Conditions::default();
    conditions.link("client-a", "b1").extra_delay = Duration::from_millis(30);
    conditions.link("b1", "client-a").jitter = Duration::from_millis(5);
    network.apply(&conditions).expect("known hosts");
    let round_trip = ping(&mut remote, TIMEOUT).expect("a response");
    assert!(
        round_trip >= 2 * BASE_LATENCY + Duration::from_millis(30),
        "took {round_trip:?}"
    );
    network.apply(&Conditions::default()).expect("no faults");
    ping(&mut remote, TIMEOUT).expect("a response");
    // Connections also work where no latency is added: within a site, and from an address that
    // belongs to no host.
    ping(&mut dial(network, "client-a", "a2").expect("open"), TIMEOUT).expect("a response");
    ping(
        &mut bench::dial(None, &network.addresses("b1").advertise).expect("open"),
        TIMEOUT,
    )
    .expect("a response");
}

#[test]
fn blocked_link_stalls_connection_until_unblocked() {
    let network = &network_with_echo_servers(&["b1"]);
    for (block_outbound, block_inbound) in [(true, false), (false, true), (true, true)] {
        let mut stream = dial(network, "client-a", "b1").expect("open");
        ping(&mut stream, TIMEOUT).expect("a response");
        let mut conditions = Conditions::default();
        conditions.link("client-a", "b1").blocked = block_outbound;
        conditions.link("b1", "client-a").blocked = block_inbound;
        network.apply(&conditions).expect("known hosts");
        let result = ping(&mut stream, BLOCKED_TIMEOUT);
        assert!(
            is_timeout(&result),
            "{block_outbound} {block_inbound}: {result:?}"
        );
        // New connections on this link also stall. Other links are unaffected.
        let fresh =
            dial(network, "client-a", "b1").and_then(|mut fresh| ping(&mut fresh, BLOCKED_TIMEOUT));
        assert!(
            is_timeout(&fresh),
            "{block_outbound} {block_inbound}: {fresh:?}"
        );
        ping(&mut dial(network, "client-c", "b1").expect("open"), TIMEOUT)
            .expect("other links are unaffected");
        network.apply(&Conditions::default()).expect("no faults");
        receive_pong(&mut stream, TIMEOUT)
            .expect("the stalled data arrives after the link is unblocked");
        ping(&mut stream, TIMEOUT).expect("the connection still works");
        ping(&mut dial(network, "client-a", "b1").expect("open"), TIMEOUT).expect("a response");
    }
}

#[test]
fn counters_record_only_delivered_traffic() {
    let network = &network_with_echo_servers(&["b1"]);
    let link = |from: &str, to: &str| (from.to_owned(), to.to_owned());
    let mut stream = dial(network, "client-a", "b1").expect("open");
    ping(&mut stream, TIMEOUT).expect("a response");
    // The relay updates its counters shortly after the data arrives.
    let wait_for_traffic = |from: &str, to: &str| {
        let started_at = Instant::now();
        loop {
            match network.traffic().get(&link(from, to)) {
                Some(delivered) if delivered.bytes >= 4 && delivered.chunks > 0 => {
                    return *delivered;
                }
                other => assert!(started_at.elapsed() < TIMEOUT, "{other:?}"),
            }
            thread::sleep(BASE_LATENCY / 10);
        }
    };
    let outbound = wait_for_traffic("client-a", "b1");
    let base_us = u64::try_from(BASE_LATENCY.as_micros()).expect("the latency fits in u64");
    assert!(
        outbound.transit_us / outbound.chunks >= base_us,
        "{outbound:?}"
    );
    wait_for_traffic("b1", "client-a");
    let mut conditions = Conditions::default();
    conditions.link("client-a", "b1").blocked = true;
    network.apply(&conditions).expect("known hosts");
    // Data that was in flight when the link was blocked may be counted slightly later.
    thread::sleep(BASE_LATENCY);
    let before = network.traffic();
    assert!(is_timeout(&ping(&mut stream, BLOCKED_TIMEOUT)));
    let delta = network.traffic()[&link("client-a", "b1")].since(before[&link("client-a", "b1")]);
    assert_eq!((delta.bytes, delta.chunks), (0, 0));
}

#[test]
fn isolating_site_does_not_affect_other_links() {
    let network = &network_with_echo_servers(&["a2", "b1", "c1"]);
    let mut conditions = Conditions::default();
    conditions.block_between(["c1", "client-c"], ["a1", "a2", "b1", "client-a"]);
    network.apply(&conditions).expect("known hosts");
    let ping_between = |from: &str, to: &str| {
        dial(network, from, to).and_then(|mut stream| ping(&mut stream, BLOCKED_TIMEOUT))
    };
    for (from, to) in [
        ("client-c", "a2"),
        ("client-c", "b1"),
        ("client-a", "c1"),
        ("c1", "b1"),
    ] {
        let result = ping_between(from, to);
        assert!(is_timeout(&result), "{from} to {to}: {result:?}");
    }
    for (from, to) in [("client-c", "c1"), ("client-a", "a2"), ("client-a", "b1")] {
        let mut stream = dial(network, from, to).expect("open");
        ping(&mut stream, TIMEOUT).expect("a response");
    }
}

#[test]
fn reset_breaks_only_existing_connections_on_link() {
    let network = &network_with_echo_servers(&["b1"]);
    let mut stream = dial(network, "client-a", "b1").expect("open");
    let mut other = dial(network, "client-c", "b1").expect("open");
    ping(&mut stream, TIMEOUT).expect("a response");
    ping(&mut other, TIMEOUT).expect("a response");
    network.reset("client-a", "b1").expect("known hosts");
    let error = (0..50)
        .find_map(|_| ping(&mut stream, TIMEOUT).err())
        .expect("the connection is reset");
    let kinds = [io::ErrorKind::ConnectionReset, io::ErrorKind::BrokenPipe];
    assert!(kinds.contains(&error.kind()), "{error:?}");
    ping(&mut other, TIMEOUT).expect("other links are unaffected");
    let started_at = Instant::now();
    while dial(network, "client-a", "b1")
        .and_then(|mut fresh| ping(&mut fresh, TIMEOUT))
        .is_err()
    {
        assert!(started_at.elapsed() < TIMEOUT, "no new connection");
        thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn slow_lossy_link_delivers_all_data_in_order() {
    let network = &network_with_echo_servers(&["b1"]);
    let mut conditions = Conditions::default();
    *conditions.link("client-a", "b1") = LinkState {
        jitter: Duration::from_millis(4),
        loss_per_mille: 10,
        bytes_per_second: Some(4 << 20),
        ..LinkState::default()
    };
    network.apply(&conditions).expect("known hosts");
    let stream = dial(network, "client-a", "b1").expect("open");
    let bytes: Vec<u8> = (0_u32..1 << 18).flat_map(u32::to_be_bytes).collect();
    let started_at = Instant::now();
    assert_eq!(
        echo_bytes(stream, &bytes, TIMEOUT * 3).expect("the data is echoed"),
        bytes
    );
    // Sending 1 MiB at 4 MiB/s takes 250 ms. The bound allows for the backlog that a link accepts
    // immediately.
    assert!(
        started_at.elapsed() >= Duration::from_millis(190),
        "was too fast: {:?}",
        started_at.elapsed()
    );
}
