//! Measures the throughput and round-trip time of the emulated network with an echo server.
//!
//! The echoed data is compared with the data that was sent, and a difference is an error.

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

/// The number of bytes that the throughput measurement sends.
const BULK_BYTES: usize = 256 << 20;
/// The number of sequential pings without added latency.
const PINGS: usize = 2_000;
/// The number of sequential pings to the remote site.
const REMOTE_PINGS: usize = 100;
/// The one-way latency to the remote site.
const REMOTE_LATENCY: Duration = Duration::from_millis(20);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts an echo server at the address of `host`. It runs until this process exits.
///
/// # Errors
/// Fails if the address is in use.
pub fn start_echo_server(network: &ProxyNetwork, host: &str) -> io::Result<()> {
    let listener = TcpListener::bind(&network.addresses(host).bind)?;
    thread::spawn(move || serve(&listener));
    Ok(())
}

fn serve(listener: &TcpListener) {
    for stream in listener.incoming() {
        let Ok(mut stream) = stream else { continue };
        thread::spawn(move || {
            stream.set_nodelay(true)?;
            let mut writer = stream.try_clone()?;
            io::copy(&mut stream, &mut writer)
        });
    }
}

/// Opens a connection to `target`, optionally from the local address `source`.
///
/// # Errors
/// Fails if `target` is invalid or the connection cannot be established in time.
pub fn dial(source: Option<IpAddr>, target: &str) -> io::Result<TcpStream> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let target: SocketAddr = target.parse().map_err(io::Error::other)?;
    let stream = runtime.block_on(async {
        let socket = tokio::net::TcpSocket::new_v4()?;
        if let Some(source) = source {
            socket.bind(SocketAddr::new(source, 0))?;
        }
        let connect = tokio::time::timeout(CONNECT_TIMEOUT, socket.connect(target));
        connect
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
    })?;
    let stream = stream.into_std()?;
    stream.set_nonblocking(false)?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Sends `bytes` to an echo server, and returns the response.
///
/// # Errors
/// Fails if the connection breaks, or if no data arrives for `read_timeout`.
pub fn echo_bytes(
    mut stream: TcpStream,
    bytes: &[u8],
    read_timeout: Duration,
) -> io::Result<Vec<u8>> {
    let mut reader = stream.try_clone()?;
    reader.set_read_timeout(Some(read_timeout))?;
    thread::scope(|scope| {
        let reader_thread = scope.spawn(move || {
            let mut echo = Vec::with_capacity(bytes.len());
            reader.read_to_end(&mut echo).map(|_| echo)
        });
        let send_result = stream
            .write_all(bytes)
            .and_then(|()| stream.shutdown(std::net::Shutdown::Write));
        let echo = reader_thread
            .join()
            .map_err(|_| io::Error::other("the reader panicked"))?;
        send_result.and(echo)
    })
}

/// Sends a four-byte message to an echo server, and returns the round-trip time.
///
/// # Errors
/// Fails if the response differs or does not arrive within `read_timeout`.
pub fn ping(stream: &mut TcpStream, read_timeout: Duration) -> io::Result<Duration> {
    let started_at = Instant::now();
    stream.write_all(b"word")?;
    receive_pong(stream, read_timeout)?;
    Ok(started_at.elapsed())
}

/// Waits for the response to a [`ping`] that was already sent.
///
/// # Errors
/// Fails if the response differs or does not arrive within `read_timeout`.
pub fn receive_pong(stream: &mut TcpStream, read_timeout: Duration) -> io::Result<()> {
    stream.set_read_timeout(Some(read_timeout))?;
    let mut echo = [0; 4];
    stream.read_exact(&mut echo)?;
    if echo == *b"word" {
        Ok(())
    } else {
        Err(io::Error::other(
            "the echoed data does not match the sent data",
        ))
    }
}

/// Measures a direct loopback connection and the emulated network, and prints the results.
///
/// # Errors
/// Fails if the network cannot be started or returns different data.
pub fn measure() -> anyhow::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let direct_address = listener.local_addr()?.to_string();
    thread::spawn(move || serve(&listener));
    measure_throughput("direct", || dial(None, &direct_address))?;
    measure_round_trip(
        "direct",
        PINGS,
        "no added latency",
        dial(None, &direct_address)?,
    )?;
    let host = |name: &str| Host {
        name: name.to_owned(),
        site: name.trim_start_matches("client-")[..1].to_owned(),
    };
    let hosts = ["a1", "b1", "client-a"].map(host);
    let latency = SiteLatency::from([(("a".to_owned(), "b".to_owned()), REMOTE_LATENCY)]);
    let network = ProxyNetwork::start(&hosts, &latency)?;
    start_echo_server(&network, "a1")?;
    start_echo_server(&network, "b1")?;
    let connect = |to: &str| {
        dial(
            network.addresses("client-a").source,
            &network.addresses(to).advertise,
        )
    };
    measure_throughput("proxy", || connect("a1"))?;
    measure_round_trip("proxy", PINGS, "no added latency", connect("a1")?)?;
    measure_round_trip(
        "proxy",
        REMOTE_PINGS,
        "20 ms one-way latency",
        connect("b1")?,
    )
}

fn measure_throughput(
    name: &str,
    connect: impl FnOnce() -> io::Result<TcpStream>,
) -> anyhow::Result<()> {
    let bytes: Vec<u8> = (0..BULK_BYTES / 8)
        .flat_map(|number| (number as u64).to_le_bytes())
        .collect();
    let stream = connect()?;
    let started_at = Instant::now();
    let echo = echo_bytes(stream, &bytes, RESPONSE_TIMEOUT)?;
    let elapsed_s = started_at.elapsed().as_secs_f64();
    ensure!(
        echo == bytes,
        "the {name} network returned different data than was sent"
    );
    println!(
        "{name:<10}  throughput {:>5.0} MiB/s in each direction, full duplex",
        (BULK_BYTES >> 20) as f64 / elapsed_s
    );
    Ok(())
}

fn measure_round_trip(
    name: &str,
    count: usize,
    label: &str,
    mut stream: TcpStream,
) -> anyhow::Result<()> {
    let durations: io::Result<Vec<Duration>> = (0..count)
        .map(|_| ping(&mut stream, RESPONSE_TIMEOUT))
        .collect();
    let mut durations = durations?;
    durations.sort();
    let median_ms = durations[count / 2].as_secs_f64() * 1e3;
    let p99_ms = durations[count * 99 / 100].as_secs_f64() * 1e3;
    println!("{name:<10}  round trip p50 {median_ms:>7.3} ms, p99 {p99_ms:>7.3} ms ({label})");
    Ok(())
}
