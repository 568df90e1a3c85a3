//! The emulated network. Each node is dialed through a relay on the loopback interface, and the
//! caller's source address identifies the link.
//!
//! Node `n` of site `s` listens on `127.20.s.n` and is dialed at `127.30.s.n`. Clients use
//! `127.20.s.200` and above.
//!
//! # Invariants
//!
//! - A relay connects a caller to the node only while both directions of the link are open. The
//!   emulated handshake takes at least one round trip.
//! - Blocking a link stalls the data in flight and resets no connection.
//! - The relays reserve their port when the network starts, so that two runs on one machine cannot
//!   collide.
//!
//! # Limitations
//!
//! A caller's `connect` succeeds immediately even if the link is blocked, but no response arrives.
//! TCP congestion control sees neither delay nor loss.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener as StdListener},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, bail};
use pacsvault_harness::NodeAddresses;
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    runtime::Runtime,
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    conditions::Conditions,
    flow::{FlowEnd, LinkMeters, Route, forward, jitter, loss_delay},
    table::{Host, HostRegistry, LinkController, LinkTable, SiteLatency, is_client},
    traffic::{Traffic, TrafficCounters},
};

/// The first port to try. A node also uses the following port for its operations endpoint. The
/// whole range is below the ephemeral ports.
const FIRST_PORT: u16 = 17_400;
/// The exclusive end of the port range.
const END_PORT: u16 = 29_400;
/// The default size of a relay's reads, and of the socket buffers on each of its sides. The kernel
/// doubles the latter. They limit how much a sender can write to a blocked link.
const DEFAULT_BUFFER_BYTES: u32 = 64 << 10;
/// The interval for checking whether a caller on a blocked link has disconnected.
const DISCONNECT_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout for connecting to a node, whose accept queue may be full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// The length of a relay's accept queue.
const BACKLOG: u32 = 1_024;

/// An emulated wide-area network. Dropping it stops all of its relays.
pub struct ProxyNetwork {
    addresses: BTreeMap<String, NodeAddresses>,
    controller: LinkController,
    table: watch::Sender<Arc<LinkTable>>,
    counters: Arc<TrafficCounters>,
    runtime: Option<Runtime>,
}

/// The state that all relayed connections share.
struct Shared {
    /// The host index of each source address.
    callers: BTreeMap<IpAddr, usize>,
    table: watch::Receiver<Arc<LinkTable>>,
    meters: LinkMeters,
    buffer_bytes: u32,
}

/// The reserved listener that forwards connections to one node.
struct Relay {
    listener: StdListener,
    /// The host index of the node.
    to: usize,
    /// The address on which the node listens.
    node: SocketAddr,
}

impl ProxyNetwork {
    /// Opens the relays of all nodes among `hosts`.
    ///
    /// # Errors
    /// Fails if two hosts have the same name, there are too many hosts, or no port is free.
    pub fn start(hosts: &[Host], latency: &SiteLatency) -> anyhow::Result<Self> {
        Self::start_with_buffers(hosts, latency, DEFAULT_BUFFER_BYTES)
    }

    /// Like [`Self::start`], but sets the size of the relays' reads and socket buffers.
    pub(crate) fn start_with_buffers(
        hosts: &[Host],
        latency: &SiteLatency,
        buffer_bytes: u32,
    ) -> anyhow::Result<Self> {
        let registry = HostRegistry::new(hosts, latency)?;
        raise_open_file_limit()?;
        let (port, relays) = reserve_ports(&registry, buffer_bytes)?;
        let mut addresses = BTreeMap::new();
        let mut callers = BTreeMap::new();
        for (index, (host, site, host_octet)) in registry.address_octets()?.into_iter().enumerate()
        {
            let source = IpAddr::from([127, 20, site, host_octet]);
            let host_addresses = NodeAddresses {
                bind: format!("{source}:{port}"),
                advertise: format!("127.30.{site}.{host_octet}:{port}"),
                ops: format!("{source}:{}", port + 1),
                source: Some(source),
            };
            callers.insert(source, index);
            addresses.insert(host.name, host_addresses);
        }
        let meters = LinkMeters::new(registry.count());
        let counters = meters.counters.clone();
        let (controller, table) = LinkController::new(registry)?;
        let table = watch::Sender::new(Arc::new(table));
        let shared = Arc::new(Shared {
            callers,
            table: table.subscribe(),
            meters,
            buffer_bytes,
        });
        // Use a dedicated thread, so that a busy workload in the same process does not delay the
        // network.
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("proxy")
            .enable_all()
            .build()
            .context("cannot start the proxy's thread")?;
        let runtime_guard = runtime.enter();
        for relay in relays {
            relay.listener.set_nonblocking(true)?;
            let listener = TcpListener::from_std(relay.listener)?;
            runtime.spawn(accept(listener, relay.to, relay.node, shared.clone()));
        }
        drop(runtime_guard);
        Ok(Self {
            addresses,
            controller,
            table,
            counters,
            runtime: Some(runtime),
        })
    }

    fn publish(&self, table: LinkTable) {
        self.table.send_replace(Arc::new(table));
    }

    /// Returns the addresses of a host.
    ///
    /// # Panics
    /// Panics if the network was not started with this host.
    pub fn addresses(&self, host: &str) -> &NodeAddresses {
        self.addresses
            .get(host)
            .expect("the network was started with this host")
    }

    /// Replaces the current conditions.
    ///
    /// # Errors
    /// Fails without changing anything if a host is unknown or a value is out of range.
    pub fn apply(&self, conditions: &Conditions) -> anyhow::Result<()> {
        self.controller
            .apply(conditions, |table| self.publish(table))
    }

    /// Resets both ends of all connections between two hosts, whichever host opened them, like a
    /// firewall that has lost its state. New connections can be established afterward.
    ///
    /// # Errors
    /// Fails if a host is unknown.
    pub fn reset(&self, from: &str, to: &str) -> anyhow::Result<()> {
        self.controller.reset(from, to, |table| self.publish(table))
    }

    /// Returns the traffic that each link has delivered since the network started.
    pub fn traffic(&self) -> Traffic {
        self.counters.snapshot(self.controller.registry())
    }
}

impl Drop for ProxyNetwork {
    fn drop(&mut self) {
        // Do not block, because this may run inside another runtime.
        self.runtime
            .take()
            .into_iter()
            .for_each(Runtime::shutdown_background);
    }
}

/// Raises the open file limit. A full mesh with two sockets per connection soon exceeds the usual
/// limit of 1,024.
fn raise_open_file_limit() -> anyhow::Result<()> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: limit.maximum,
            maximum: limit.maximum,
        },
    )
    .context("cannot raise the open file limit to its hard limit")
}

/// Finds the first port that is free on all relay and node addresses. The returned listeners
/// reserve it for the run.
fn reserve_ports(registry: &HostRegistry, buffer_bytes: u32) -> anyhow::Result<(u16, Vec<Relay>)> {
    let nodes: Vec<_> = registry
        .address_octets()?
        .into_iter()
        .enumerate()
        .filter(|(_, (host, _, _))| !is_client(host))
        .collect();
    let mut last_error = None;
    for port in (FIRST_PORT..END_PORT).step_by(2) {
        let reserved: std::io::Result<Vec<Relay>> = nodes
            .iter()
            .map(|(index, (_, site, host_octet))| {
                let node_ip = Ipv4Addr::new(127, 20, *site, *host_octet);
                let listener = listen(
                    SocketAddr::from(([127, 30, *site, *host_octet], port)),
                    buffer_bytes,
                )?;
                // Release the node's ports immediately. The relay's listener is enough to keep
                // another run from choosing this port.
                for node_port in [port, port + 1] {
                    drop(listen(
                        SocketAddr::from((node_ip, node_port)),
                        buffer_bytes,
                    )?);
                }
                Ok(Relay {
                    listener,
                    to: *index,
                    node: SocketAddr::from((node_ip, port)),
                })
            })
            .collect();
        match reserved {
            Ok(relays) => return Ok((port, relays)),
            Err(error) => last_error = Some(error),
        }
    }
    let last_error = last_error
        .map(|error| format!(": {error}"))
        .unwrap_or_default();
    bail!(
        "no port from {FIRST_PORT} to {END_PORT} is free on all of 127.20.0.0/16 and \
         127.30.0.0/16{last_error}"
    )
}

/// Creates a listener whose connections have socket buffers of a fixed size. It does not need a
/// Tokio runtime.
fn listen(address: SocketAddr, buffer_bytes: u32) -> std::io::Result<StdListener> {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, listen, socket_with, sockopt};
    let socket = socket_with(
        AddressFamily::INET,
        SocketType::STREAM,
        SocketFlags::CLOEXEC,
        None,
    )?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    let bytes = usize::try_from(buffer_bytes).unwrap_or(usize::MAX);
    sockopt::set_socket_recv_buffer_size(&socket, bytes)?;
    sockopt::set_socket_send_buffer_size(&socket, bytes)?;
    bind(&socket, &address)?;
    listen(&socket, i32::try_from(BACKLOG).unwrap_or(i32::MAX))?;
    Ok(StdListener::from(socket))
}

async fn accept(listener: TcpListener, to: usize, node: SocketAddr, shared: Arc<Shared>) {
    loop {
        match listener.accept().await {
            Ok((caller, address)) => {
                tokio::spawn(relay(caller, address.ip(), to, node, shared.clone()));
            }
            // Retry after transient errors, such as exhausted file descriptors or an aborted
            // connection.
            Err(_) => sleep(DISCONNECT_POLL_INTERVAL).await,
        }
    }
}

/// Relays one connection from its handshake to its end. Errors on the caller's socket are not
/// reported, because the caller sees them itself.
async fn relay(
    mut caller: TcpStream,
    address: IpAddr,
    to: usize,
    node: SocketAddr,
    shared: Arc<Shared>,
) {
    let outbound = Route {
        from: shared.callers.get(&address).copied(),
        to: Some(to),
    };
    let inbound = Route {
        from: outbound.to,
        to: outbound.from,
    };
    let mut table = shared.table.clone();
    if !emulate_handshake(&caller, outbound, &mut table).await {
        return;
    }
    let end = match timeout(CONNECT_TIMEOUT, dial(address, node, shared.buffer_bytes)).await {
        Ok(Ok(mut node)) => {
            let _ = caller.set_nodelay(true);
            let (caller_reader, caller_writer) = caller.split();
            let (node_reader, node_writer) = node.split();
            let outbound = forward(
                caller_reader,
                node_writer,
                outbound,
                table.clone(),
                &shared.meters,
                shared.buffer_bytes as usize,
            );
            let inbound = forward(
                node_reader,
                caller_writer,
                inbound,
                table,
                &shared.meters,
                shared.buffer_bytes as usize,
            );
            let end = join_flows(outbound, inbound).await;
            if end == FlowEnd::Broken {
                let _ = node.set_zero_linger();
            }
            end
        }
        // The node is not listening. Reset the caller, as the node's host would.
        Ok(Err(_)) | Err(_) => FlowEnd::Broken,
    };
    if end == FlowEnd::Broken {
        let _ = caller.set_zero_linger();
    }
}

/// Runs both directions until both are closed or one is broken.
async fn join_flows(
    outbound: impl Future<Output = FlowEnd>,
    inbound: impl Future<Output = FlowEnd>,
) -> FlowEnd {
    let mut outbound = std::pin::pin!(outbound);
    let mut inbound = std::pin::pin!(inbound);
    let (first_end, outbound_ended_first) = tokio::select! {
        end = &mut outbound => (end, true),
        end = &mut inbound => (end, false),
    };
    if first_end == FlowEnd::Broken {
        return first_end;
    }
    if outbound_ended_first {
        inbound.await
    } else {
        outbound.await
    }
}

/// Emulates a TCP handshake: waits until both directions are open, and then for one round trip.
/// Returns false if the caller disconnects first.
async fn emulate_handshake(
    caller: &TcpStream,
    outbound: Route,
    table: &mut watch::Receiver<Arc<LinkTable>>,
) -> bool {
    loop {
        let (is_open, handshake_delay) = {
            let table = table.borrow_and_update();
            let outbound_link = table.link(outbound.from, outbound.to);
            let inbound_link = table.link(outbound.to, outbound.from);
            let round_trip = table.round_trip(outbound.from, outbound.to);
            let jitter_delay =
                jitter(outbound_link.state.jitter) + jitter(inbound_link.state.jitter);
            // A handshake is one packet in each direction. If either is lost too often, the next
            // iteration retries.
            let loss_penalty = loss_delay(outbound_link, round_trip, 1).and_then(|loss_penalty| {
                Some(loss_penalty + loss_delay(inbound_link, round_trip, 1)?)
            });
            (
                !outbound_link.state.blocked
                    && !inbound_link.state.blocked
                    && loss_penalty.is_some(),
                round_trip + jitter_delay + loss_penalty.unwrap_or_default(),
            )
        };
        if is_open {
            if !handshake_delay.is_zero() {
                sleep(handshake_delay).await;
            }
            let table = table.borrow();
            if !table.link(outbound.from, outbound.to).state.blocked
                && !table.link(outbound.to, outbound.from).state.blocked
            {
                return true;
            }
        }
        // A closed channel needs no handling, because dropping the network also drops this task.
        let _ = timeout(DISCONNECT_POLL_INTERVAL, table.changed()).await;
        let readiness = timeout(Duration::ZERO, caller.ready(tokio::io::Interest::READABLE)).await;
        if readiness.is_ok_and(|ready| ready.is_ok_and(|ready| ready.is_read_closed())) {
            return false;
        }
    }
}

/// Connects to the node from the caller's IP address, so that the node's logs identify the caller.
async fn dial(source: IpAddr, node: SocketAddr, buffer_bytes: u32) -> std::io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.set_send_buffer_size(buffer_bytes)?;
    socket.set_recv_buffer_size(buffer_bytes)?;
    socket.bind(SocketAddr::new(source, 0))?;
    let stream = socket.connect(node).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
