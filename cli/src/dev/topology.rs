//! The shape of the development cluster: its processes, their ports and their settings.

use std::{
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener},
};

use pacsvault_cli_args::dev::Topology;
use toml::{Table, toml};

use crate::dev::{Error, PortOrigin};

/// The registered DICOM port. The other ports follow it.
pub const DEFAULT_BASE_PORT: u16 = 11112;
/// The nodes of the largest topology, each named after its site. The first one creates the cluster.
pub const NODES: [&str; 6] = ["a1", "a2", "b1", "b2", "c1", "c2"];
/// The name of the gateway process.
pub const GATEWAY: &str = "gateway";
pub const AE_TITLE: &str = "PACSVAULT";
/// Number of Raft voters that the cluster chooses in either topology.
pub const VOTER_COUNT: usize = 5;

const PORT_COUNT: u16 = 17;
/// The first ports of the range are those of DICOM, DICOMweb and S3.
const GATEWAY_PORT_COUNT: u16 = 3;
const FIRST_NODE_OFFSET: u16 = 10;
const FIRST_CONSOLE_OFFSET: u16 = 4;

/// Returns the site of a node, or `None` for the gateway.
pub fn site_of(process: &str) -> Option<&str> {
    NODES.contains(&process).then(|| &process[..1])
}

/// Returns the nodes of a topology, including its witness.
pub fn nodes(topology: Topology) -> &'static [&'static str] {
    match topology {
        Topology::ThreeSites => &NODES,
        Topology::TwoSitesWitness => &NODES[..5],
    }
}

pub fn is_witness(topology: Topology, node: &str) -> bool {
    topology == Topology::TwoSitesWitness && node == "c1"
}

/// Returns the processes that `target` names: the nodes of a site, one node, or the gateway.
pub fn resolve_target(topology: Topology, target: &str) -> Result<Vec<&'static str>, Error> {
    let matches = |process: &&str| *process == target || site_of(process) == Some(target);
    let all = nodes(topology).iter().copied().chain([GATEWAY]);
    let processes: Vec<&str> = all.filter(matches).collect();
    if processes.is_empty() {
        return Err(Error::UnknownTarget(target.to_owned()));
    }
    Ok(processes)
}

/// The cluster's range of ports.
#[derive(Debug, Clone, Copy)]
pub struct Ports {
    pub base: u16,
    /// The address on which DICOM, DICOMweb and S3 listen. All other ports are on 127.0.0.1, but
    /// see [`Ports::console_listen_address`].
    pub gateway_ip: IpAddr,
}

impl Ports {
    pub fn dicom_address(self) -> String {
        self.address(0)
    }

    pub fn web_address(self) -> String {
        self.address(1)
    }

    pub fn s3_address(self) -> String {
        self.address(2)
    }

    pub fn workstation_address(self) -> SocketAddr {
        (
            Ipv4Addr::LOCALHOST,
            self.base.saturating_add(PORT_COUNT - 1),
        )
            .into()
    }

    /// Returns the address at which a process serves health checks and metrics. A node also serves
    /// its console there.
    pub fn operations_address(self, process: &str) -> String {
        self.address(node_index(process).map_or(3, |index| FIRST_CONSOLE_OFFSET + index))
    }

    /// Returns the address on which a node serves its console. If the gateway listens on all
    /// addresses, the consoles do too, so that a container can publish them.
    pub fn console_listen_address(self, node: &str) -> String {
        let ip = if self.gateway_ip.is_unspecified() {
            Ipv4Addr::UNSPECIFIED
        } else {
            Ipv4Addr::LOCALHOST
        };
        let offset = FIRST_CONSOLE_OFFSET + node_index(node).unwrap_or_default();
        format!("{ip}:{}", self.base.saturating_add(offset))
    }

    /// Returns the gRPC address of a node, or `None` for the gateway.
    pub fn grpc_address(self, process: &str) -> Option<String> {
        node_index(process).map(|index| self.address(FIRST_NODE_OFFSET + index))
    }

    /// Fails if another process listens on one of the ports.
    pub fn check_available(self, origin: PortOrigin) -> Result<(), Error> {
        for offset in 0..PORT_COUNT {
            let address = self.address(offset);
            let Err(error) = TcpListener::bind(&address) else {
                continue;
            };
            if error.kind() != ErrorKind::AddrInUse {
                return Err(Error::Listen {
                    address,
                    source: error,
                    origin,
                });
            }
            let last = self.base.saturating_add(PORT_COUNT - 1);
            return Err(Error::PortInUse {
                address,
                first: self.base,
                last,
                origin,
            });
        }
        Ok(())
    }

    /// Returns the addresses to which clients on this machine connect.
    pub fn for_local_clients(self) -> Self {
        if !self.gateway_ip.is_unspecified() {
            return self;
        }
        Self {
            gateway_ip: Ipv4Addr::LOCALHOST.into(),
            ..self
        }
    }

    fn address(self, offset: u16) -> String {
        let ip = if offset < GATEWAY_PORT_COUNT {
            self.gateway_ip
        } else {
            Ipv4Addr::LOCALHOST.into()
        };
        SocketAddr::new(ip, self.base.saturating_add(offset)).to_string()
    }
}

fn node_index(process: &str) -> Option<u16> {
    (0..)
        .zip(NODES)
        .find(|(_, node)| *node == process)
        .map(|(index, _)| index)
}

/// The initial cluster configuration. Short delays let users watch a repair, and any AE title may
/// connect.
pub const CLUSTER_SETTINGS: [&str; 4] = [
    "healing.down_after=10s",
    "healing.repair_after=15s",
    "erasure.delay=5s",
    "dicom.default_allow=store,query,retrieve",
];

/// Returns the settings of a node that never change.
pub fn node_settings(node: &str, ports: Ports) -> Table {
    let address = ports.grpc_address(node).unwrap_or_default();
    toml! {
        listen = (address.clone())
        advertise = address
        data_dir = "../../data"
    }
}

/// Returns the additional settings of a node that stores shards.
pub fn volume_settings() -> Table {
    toml! { volumes = [{path = "../../volume", capacity = "4GiB"}] }
}

/// Returns the settings of a process that depend on [`Ports::gateway_ip`].
pub fn listeners(process: &str, ports: Ports) -> Table {
    let access = |is_public| {
        if is_public {
            toml! { token_file = "../../../../web-token" }
        } else {
            toml! { allow_anonymous = true }
        }
    };
    if process != GATEWAY {
        return toml! {
            ops_listen = (ports.console_listen_address(process))
            console = (access(ports.gateway_ip.is_unspecified()))
        };
    }
    let mut web = access(!ports.gateway_ip.is_loopback());
    web.insert("listen".to_owned(), ports.web_address().into());
    toml! {
        ops_listen = (ports.operations_address(GATEWAY))
        dicom = {listen = (ports.dicom_address())}
        s3 = {listen = (ports.s3_address())}
        web = web
    }
}
