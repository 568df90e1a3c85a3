//! Tests that the emulated network applies the conditions of a link to that link's traffic, and to nothing else.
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
    speed::{self, echoed, hear, word},
};

const BASE: Duration = Duration::from_millis(20);
const PATIENCE: Duration = Duration::from_secs(20);
/// Long enough for a message that is let through, by far.
const SILENCE: Duration = Duration::from_millis(600);

fn hosts() -> Vec<Host> {
    let host = |name: &str, site: &str| Host { name: name.to_owned(), site: site.to_owned() };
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
    let pair = |from: &str, to: &str| ((from.to_owned(), to.to_owned()), BASE);
    [pair("a", "b"), pair("a", "c"), pair("b", "c")].into_iter().collect()
}

/// Starts a network with an echo server on each of `servers`.
fn network_with_echo_servers(servers: &[&str]) -> ProxyNetwork {
    let network = ProxyNetwork::start(&hosts(), &latency()).expect("the network starts");
    for host in servers {
        speed::start_echo_server(&network, host).expect("the echo server starts");
    }
    network
}

/// Opens a connection from a client's address.
fn dial(wan: &ProxyNetwork, from: &str, to: &str) -> io::Result<TcpStream> {
    speed::dial(wan.place(from).source, &wan.place(to).advertise)
}

fn is_silence(result: &io::Result<impl std::fmt::Debug>) -> bool {
    let kinds = [io::ErrorKind::WouldBlock, io::ErrorKind::TimedOut];
    result.as_ref().err().is_some_and(|error| kinds.contains(&error.kind()))
}

#[test]
fn a_word_takes_the_time_of_its_link_both_ways() {
    let wan = &network_with_echo_servers(&["b1", "a2"]);
    let mut far = dial(wan, "client-a", "b1").expect("open");
    let took = word(&mut far, PATIENCE).expect("answers");
    assert!(took >= 2 * BASE, "took {took:?} there and back");
    let mut conditions = Conditions::default();
    conditions.link("client-a", "b1").extra_delay = Duration::from_millis(30);
    conditions.link("b1", "client-a").jitter = Duration::from_millis(5);
    wan.apply(&conditions).expect("known hosts");
    let took = word(&mut far, PATIENCE).expect("answers");
    assert!(took >= 2 * BASE + Duration::from_millis(30), "took {took:?}");
    wan.apply(&Conditions::default()).expect("nothing");
    word(&mut far, PATIENCE).expect("answers");
    // Within a site there is no latency; an observer has none anywhere.
    word(&mut dial(wan, "client-a", "a2").expect("open"), PATIENCE).expect("answers");
    word(&mut speed::dial(None, &wan.place("b1").advertise).expect("open"), PATIENCE).expect("answers");
}

#[test]
fn a_cut_is_silence_one_way_or_both_and_the_connection_goes_on_when_mended() {
    let wan = &network_with_echo_servers(&["b1"]);
    for (there, back) in [(true, false), (false, true), (true, true)] {
        let mut stream = dial(wan, "client-a", "b1").expect("open");
        word(&mut stream, PATIENCE).expect("answers");
        let mut conditions = Conditions::default();
        conditions.link("client-a", "b1").cut = there;
        conditions.link("b1", "client-a").cut = back;
        wan.apply(&conditions).expect("known hosts");
        let cut = word(&mut stream, SILENCE);
        assert!(is_silence(&cut), "{there} {back}: {cut:?}");
        // New callers get no answer either; who is not concerned goes on.
        let fresh = dial(wan, "client-a", "b1").and_then(|mut fresh| word(&mut fresh, SILENCE));
        assert!(is_silence(&fresh), "{there} {back}: {fresh:?}");
        word(&mut dial(wan, "client-c", "b1").expect("open"), PATIENCE).expect("another link answers");
        wan.apply(&Conditions::default()).expect("nothing");
        hear(&mut stream, PATIENCE).expect("what was sent into the cut arrives, once mended");
        word(&mut stream, PATIENCE).expect("and the connection goes on");
        word(&mut dial(wan, "client-a", "b1").expect("open"), PATIENCE).expect("answers");
    }
}

#[test]
fn what_arrives_is_counted_with_its_time_and_through_a_cut_nothing_does() {
    let wan = &network_with_echo_servers(&["b1"]);
    let link = |from: &str, to: &str| (from.to_owned(), to.to_owned());
    let mut stream = dial(wan, "client-a", "b1").expect("open");
    word(&mut stream, PATIENCE).expect("answers");
    // Counted a moment after it arrived, once the relay runs again.
    let counted = |from: &str, to: &str| {
        let began = Instant::now();
        loop {
            match wan.traffic().get(&link(from, to)) {
                Some(carried) if carried.bytes >= 4 && carried.pieces > 0 => return *carried,
                other => assert!(began.elapsed() < PATIENCE, "{other:?}"),
            }
            thread::sleep(BASE / 10);
        }
    };
    let there = counted("client-a", "b1");
    let base_us = u64::try_from(BASE.as_micros()).expect("short");
    assert!(there.under_way_us / there.pieces >= base_us, "{there:?}");
    counted("b1", "client-a");
    let mut conditions = Conditions::default();
    conditions.link("client-a", "b1").cut = true;
    wan.apply(&conditions).expect("known hosts");
    // What was under way when it was cut may have been counted a moment later.
    thread::sleep(BASE);
    let before = wan.traffic();
    assert!(is_silence(&word(&mut stream, SILENCE)));
    let since = wan.traffic()[&link("client-a", "b1")].since(before[&link("client-a", "b1")]);
    assert_eq!((since.bytes, since.pieces), (0, 0));
}

#[test]
fn a_site_that_is_cut_off_is_cut_off_alone() {
    let wan = &network_with_echo_servers(&["a2", "b1", "c1"]);
    let mut conditions = Conditions::default();
    conditions.cut_between(["c1", "client-c"], ["a1", "a2", "b1", "client-a"]);
    wan.apply(&conditions).expect("known hosts");
    let reach = |from: &str, to: &str| dial(wan, from, to).and_then(|mut stream| word(&mut stream, SILENCE));
    for (from, to) in [("client-c", "a2"), ("client-c", "b1"), ("client-a", "c1"), ("c1", "b1")] {
        let result = reach(from, to);
        assert!(is_silence(&result), "{from} to {to}: {result:?}");
    }
    for (from, to) in [("client-c", "c1"), ("client-a", "a2"), ("client-a", "b1")] {
        let mut stream = dial(wan, from, to).expect("open");
        word(&mut stream, PATIENCE).expect("answers");
    }
}

#[test]
fn a_reset_is_told_to_both_ends_and_new_connections_are_made() {
    let wan = &network_with_echo_servers(&["b1"]);
    let mut stream = dial(wan, "client-a", "b1").expect("open");
    let mut other = dial(wan, "client-c", "b1").expect("open");
    word(&mut stream, PATIENCE).expect("answers");
    word(&mut other, PATIENCE).expect("answers");
    wan.reset("client-a", "b1").expect("known hosts");
    let broken = (0..50).find_map(|_| word(&mut stream, PATIENCE).err()).expect("it breaks");
    let kinds = [io::ErrorKind::ConnectionReset, io::ErrorKind::BrokenPipe];
    assert!(kinds.contains(&broken.kind()), "{broken:?}");
    word(&mut other, PATIENCE).expect("another link goes on");
    let began = Instant::now();
    while dial(wan, "client-a", "b1").and_then(|mut fresh| word(&mut fresh, PATIENCE)).is_err() {
        assert!(began.elapsed() < PATIENCE, "no new connection");
        thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn a_slow_and_lossy_link_brings_everything_in_order() {
    let wan = &network_with_echo_servers(&["b1"]);
    let mut conditions = Conditions::default();
    *conditions.link("client-a", "b1") = LinkState {
        jitter: Duration::from_millis(4),
        loss_per_mille: 10,
        bytes_per_second: Some(4 << 20),
        ..LinkState::default()
    };
    wan.apply(&conditions).expect("known hosts");
    let stream = dial(wan, "client-a", "b1").expect("open");
    let bytes: Vec<u8> = (0_u32..1 << 18).flat_map(u32::to_be_bytes).collect();
    let began = Instant::now();
    assert_eq!(echoed(stream, &bytes, PATIENCE * 3).expect("an answer"), bytes);
    // A megabyte at four a second, less what a link's queue lets through at once.
    assert!(began.elapsed() >= Duration::from_millis(190), "was too fast: {:?}", began.elapsed());
}
