//! Checks whether the processes of a development cluster are ready, by querying them.

use std::{path::Path, time::Duration};

use futures::future::join_all;
use pacsvault_cli_args::dev::Topology;
use pacsvault_client::{Client, Config, Settings, status::NODE_STATUS_TIMEOUT};
use pacsvault_model::layout::NodeState;
use pacsvault_ports::peer::{GetStatus, NodeStatus, PeerExt, Target};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::dev::{
    Error,
    directory::OPERATOR_CONFIG,
    topology::{self, VOTER_COUNT},
};

pub const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Connects as the operator of the cluster in `data_dir`, ignoring flags and the environment.
pub fn connect(data_dir: &Path) -> Result<Client, Error> {
    let settings = Settings::from_file(&data_dir.join(OPERATOR_CONFIG))?;
    let config = Config::try_from(settings)?;
    Ok(Client::connect(config)?)
}

/// Returns the status of the node at `address`, or `None` if it does not respond.
pub async fn node_status(client: &Client, address: &str) -> Option<Box<NodeStatus>> {
    let target = Target {
        address: address.to_owned(),
        name: None,
    };
    client
        .peer()
        .invoke(&target, GetStatus, NODE_STATUS_TIMEOUT)
        .await
        .ok()
}

/// Returns the status of every node that responds.
pub async fn node_statuses(client: &Client, addresses: &[String]) -> Vec<NodeStatus> {
    let requests = addresses.iter().map(|address| node_status(client, address));
    join_all(requests)
        .await
        .into_iter()
        .flatten()
        .map(|status| *status)
        .collect()
}

/// Returns whether new writes would survive the loss of any site: all nodes follow a leader, the
/// voters are spread over the sites, and every storage node has a volume that is in service.
pub async fn is_fully_available(
    client: &Client,
    topology: Topology,
    statuses: &[NodeStatus],
) -> bool {
    let nodes = topology::nodes(topology);
    let has_joined =
        |status: &NodeStatus| status.leader.is_some() && status.voters.len() == VOTER_COUNT;
    if statuses.len() < nodes.len() || !statuses.iter().all(has_joined) {
        return false;
    }
    let Ok(layout) = &client.admin().status().await.layout else {
        return false;
    };
    let usable_volumes = layout
        .volumes
        .keys()
        .filter(|volume| layout.is_available(**volume));
    let nodes_up = layout
        .nodes
        .values()
        .filter(|node| node.state == NodeState::Up);
    let storage_nodes = nodes
        .iter()
        .filter(|node| !topology::is_witness(topology, node));
    nodes_up.count() >= nodes.len() && usable_volumes.count() >= storage_nodes.count()
}

/// Returns whether `GET /readyz` succeeds at `address`.
pub async fn reports_ready(address: &str) -> bool {
    const EXPECTED: &[u8] = b"HTTP/1.1 200";
    let request = async {
        let mut stream = TcpStream::connect(address).await?;
        stream
            .write_all(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            .await?;
        let mut status_line = [0; EXPECTED.len()];
        stream.read_exact(&mut status_line).await?;
        std::io::Result::Ok(status_line == EXPECTED)
    };
    matches!(
        tokio::time::timeout(NODE_STATUS_TIMEOUT, request).await,
        Ok(Ok(true))
    )
}
