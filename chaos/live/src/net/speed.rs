//! Measures the throughput and round-trip time of the emulated network with an echo server.
//!
//! **Invariants.** The echoed data is compared with the data that was sent, and a difference is an error.

use std::{
    io::{self, Read, Write},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    thread,
    time::{Duration, Instant},
};

use anyhow::ensure;

use super::{
    proxy::ProxyNetwork,
    table::{Host, SiteLatency},
};

/// Bytes sent through a network, which come back.
const BULK_BYTES: usize = 256 << 20;
/// Words sent, each after the answer to the one before.
const WORDS: usize = 2_000;
/// The same where each takes two ways of [`FAR`].
const FAR_WORDS: usize = 100;
/// One way to the other site.
const FAR: Duration = Duration::from_millis(20);
/// How long a connection may take.
const DIAL_WITHIN: Duration = Duration::from_secs(2);
/// How long an answer may take.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);

/// Starts an echo server at the address of `host`. It runs until this process exits.
///
/// # Errors
/// Fails if the address is in use.
pub fn start_echo_server(network: &ProxyNetwork, host: &str) -> io::Result<()> {
    let listener = TcpListener::bind(&network.place(host).bind)?;
    thread::spawn(move || serve(&listener));
    Ok(())
}

fn serve(listener: &TcpListener) {
    for stream in listener.incoming() {
        let Ok(mut stream) = stream else { continue };
        thread::spawn(move || {
            stream.set_nodelay(true)?;
            let mut back = stream.try_clone()?;
            io::copy(&mut stream, &mut back)
        });
    }
}

/// Opens a connection, from an address of this machine if one is given.
///
/// # Errors
/// Nobody answers in time.
pub fn dial(source: Option<IpAddr>, target: &str) -> io::Result<TcpStream> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let target: SocketAddr = target.parse().map_err(io::Error::other)?;
    let stream = runtime.block_on(async {
        let socket = tokio::net::TcpSocket::new_v4()?;
        if let Some(source) = source {
            socket.bind(SocketAddr::new(source, 0))?;
        }
        let dial = tokio::time::timeout(DIAL_WITHIN, socket.connect(target));
        dial.await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
    })?;
    let stream = stream.into_std()?;
    stream.set_nonblocking(false)?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Sends all of `bytes` to an echo and returns what came back within `limit` between two pieces.
///
/// # Errors
/// The connection broke, or nothing came for so long.
pub fn echoed(mut stream: TcpStream, bytes: &[u8], limit: Duration) -> io::Result<Vec<u8>> {
    let mut reader = stream.try_clone()?;
    reader.set_read_timeout(Some(limit))?;
    thread::scope(|scope| {
        let received = scope.spawn(move || {
            let mut back = Vec::with_capacity(bytes.len());
            reader.read_to_end(&mut back).map(|_| back)
        });
        let sent = stream.write_all(bytes).and_then(|()| stream.shutdown(std::net::Shutdown::Write));
        let back = received.join().map_err(|_| io::Error::other("the reader panicked"))?;
        sent.and(back)
    })
}

/// Sends a word and waits for it; how long that took.
///
/// # Errors
/// Something else came back, or nothing within `limit`.
pub fn word(stream: &mut TcpStream, limit: Duration) -> io::Result<Duration> {
    let began = Instant::now();
    stream.write_all(b"word")?;
    hear(stream, limit)?;
    Ok(began.elapsed())
}

/// Waits for a word that was sent.
///
/// # Errors
/// Something else came back, or nothing within `limit`.
pub fn hear(stream: &mut TcpStream, limit: Duration) -> io::Result<()> {
    stream.set_read_timeout(Some(limit))?;
    let mut back = [0; 4];
    stream.read_exact(&mut back)?;
    if back == *b"word" { Ok(()) } else { Err(io::Error::other("the echoed data does not match the sent data")) }
}

/// Measures a direct loopback connection and the emulated network, and prints the results.
///
/// # Errors
/// Fails if the network cannot be started or returns different data.
pub fn measure() -> anyhow::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let direct = listener.local_addr()?.to_string();
    thread::spawn(move || serve(&listener));
    bulk("direct", || dial(None, &direct))?;
    words("direct", WORDS, "no added latency", dial(None, &direct)?)?;
    let host = |name: &str| Host { name: name.to_owned(), site: name.trim_start_matches("client-")[..1].to_owned() };
    let hosts = ["a1", "b1", "client-a"].map(host);
    let latency = SiteLatency::from([(("a".to_owned(), "b".to_owned()), FAR)]);
    let network = ProxyNetwork::start(&hosts, &latency)?;
    start_echo_server(&network, "a1")?;
    start_echo_server(&network, "b1")?;
    let open = |to: &str| dial(network.place("client-a").source, &network.place(to).advertise);
    bulk("proxy", || open("a1"))?;
    words("proxy", WORDS, "no added latency", open("a1")?)?;
    words("proxy", FAR_WORDS, "20 ms one-way latency", open("b1")?)
}

fn bulk(name: &str, open: impl FnOnce() -> io::Result<TcpStream>) -> anyhow::Result<()> {
    let bytes: Vec<u8> = (0..BULK_BYTES / 8).flat_map(|number| (number as u64).to_le_bytes()).collect();
    let stream = open()?;
    let began = Instant::now();
    let back = echoed(stream, &bytes, ANSWER_WITHIN)?;
    let took = began.elapsed().as_secs_f64();
    ensure!(back == bytes, "the {name} network returned different data than was sent");
    println!("{name:<10}  throughput {:>5.0} MiB/s in each direction, full duplex", (BULK_BYTES >> 20) as f64 / took);
    Ok(())
}

fn words(name: &str, count: usize, what: &str, mut stream: TcpStream) -> anyhow::Result<()> {
    let took: io::Result<Vec<Duration>> = (0..count).map(|_| word(&mut stream, ANSWER_WITHIN)).collect();
    let mut took = took?;
    took.sort();
    let (median, most) = (took[count / 2].as_secs_f64() * 1e3, took[count * 99 / 100].as_secs_f64() * 1e3);
    println!("{name:<10}  round trip p50 {median:>7.3} ms, p99 {most:>7.3} ms ({what})");
    Ok(())
}
