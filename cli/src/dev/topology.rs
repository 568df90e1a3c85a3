//! The fixed shape of the development cluster: its processes, their ports and their configuration
//! files.

use std::{
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener},
};

use crate::dev::{Error, PortOrigin};

/// The registered DICOM port. The other ports follow it.
pub const DEFAULT_BASE_PORT: u16 = 11112;
/// The nodes, each named after its site. The first one initializes the cluster.
pub const NODES: [&str; 6] = ["a1", "a2", "b1", "b2", "c1", "c2"];
/// The nodes that clients list as endpoints: one per site, as in production.
const SEEDS: [&str; 3] = ["a1", "b1", "c1"];
/// The keyring of the gateway process, relative to the data directory.
pub const GATEWAY_KEYRING: &str = "pki/gateway-keyring.toml";
/// The name of the gateway process.
pub const GATEWAY: &str = "gateway";
/// The shared token of the web endpoint, relative to the data directory. It is used only if the
/// gateway is reachable from other machines.
pub const WEB_TOKEN_FILE: &str = "web-token";
pub const AE_TITLE: &str = "PACSVAULT";
/// Number of Raft voters that the cluster chooses among six nodes.
pub const VOTER_COUNT: usize = 5;

const PORT_COUNT: u16 = 16;
/// The first ports of the range are those of DICOM, DICOMweb and S3.
const GATEWAY_PORT_COUNT: u16 = 3;
const FIRST_NODE_OFFSET: u16 = 10;
const FIRST_CONSOLE_OFFSET: u16 = 4;

/// Returns the site of a node, or `None` for the gateway.
pub fn site_of(process: &str) -> Option<&str> {
    NODES.contains(&process).then(|| &process[..1])
}

/// Returns the processes that `target` names: the nodes of a site, one node, or the gateway.
pub fn resolve_target(target: &str) -> Result<Vec<&'static str>, Error> {
    let matches = |process: &&str| *process == target || site_of(process) == Some(target);
    let processes: Vec<&str> = NODES.into_iter().chain([GATEWAY]).filter(matches).collect();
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

    /// Returns the gRPC addresses of all nodes.
    pub fn endpoints(self) -> Vec<String> {
        NODES
            .into_iter()
            .filter_map(|node| self.grpc_address(node))
            .collect()
    }
}

fn node_index(process: &str) -> Option<u16> {
    (0..)
        .zip(NODES)
        .find(|(_, node)| *node == process)
        .map(|(index, _)| index)
}

/// Returns the configuration file of a node, which is stored in `nodes/NAME/`.
pub fn node_config(node: &str, ports: Ports) -> String {
    let site = site_of(node).unwrap_or_default();
    let listen = ports.grpc_address(node).unwrap_or_default();
    let operations = ports.console_listen_address(node);
    let console_access = if ports.gateway_ip.is_unspecified() {
        format!("token_file = \"../../{WEB_TOKEN_FILE}\"")
    } else {
        "allow_anonymous = true".to_owned()
    };
    let endpoints = ports.endpoints();
    format!(
        r#"name = "{node}"
site = "{site}"
data_dir = "data"
listen = "{listen}"
ops_listen = "{operations}"
join = {endpoints:?}

[tls]
ca = "../../pki/ca.pem"
cert = "../../pki/node-{node}.pem"
key = "../../pki/node-{node}.key"

[console]
{console_access}

[[volumes]]
path = "volume"
capacity = "4GiB"
"#
    )
}

/// The initial cluster configuration. Short delays let users watch a repair, and any AE title may
/// connect.
pub const CLUSTER_SETTINGS: [&str; 4] = [
    "healing.down_after=10s",
    "healing.repair_after=15s",
    "erasure.delay=5s",
    "dicom.default_allow=store,query,retrieve",
];

/// Returns the configuration file of the gateway, which is stored in the data directory.
pub fn gateway_config(ports: Ports) -> String {
    let operations = ports.operations_address(GATEWAY);
    let connection = client_config("gateway-dev", ports);
    let dicom = ports.dicom_address();
    let web = ports.web_address();
    let web_access = if ports.gateway_ip.is_loopback() {
        "allow_anonymous = true".to_owned()
    } else {
        format!("token_file = \"{WEB_TOKEN_FILE}\"")
    };
    let s3 = ports.s3_address();
    format!(
        r#"ops_listen = "{operations}"

[cluster]
{connection}keyring = "{GATEWAY_KEYRING}"

[dicom]
listen = "{dicom}"

[web]
listen = "{web}"
{web_access}

[s3]
listen = "{s3}"
"#
    )
}

/// Returns the connection settings of a client that uses the certificate `pki/IDENTITY.pem`.
pub fn client_config(identity: &str, ports: Ports) -> String {
    let endpoints: Vec<String> = SEEDS
        .into_iter()
        .filter_map(|node| ports.grpc_address(node))
        .collect();
    format!(
        r#"endpoints = {endpoints:?}
ca = "pki/ca.pem"
cert = "pki/{identity}.pem"
key = "pki/{identity}.key"
"#
    )
}
