//! The checks of `helm test`. They store nothing, so they are safe in a production archive.

use std::time::{Duration, Instant};

use pacsvault_client::Client;
use pacsvault_model::{ids::SiteName, layout::NodeState, wire::v1};
use tokio::{net::TcpStream, time};

use crate::Error;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The components of a working installation.
#[derive(Debug)]
pub struct Expected {
    /// The minimum number of nodes that are up.
    pub node_count: usize,
    /// The sites that have a ready gateway.
    pub gateway_sites: Vec<SiteName>,
    /// The `host:port` addresses that accept connections.
    pub addresses: Vec<String>,
}

/// Waits until all checks pass, and returns the warnings of the cluster.
///
/// # Errors
///
/// Returns the result of the last attempt after `timeout`.
pub async fn wait(
    client: &Client,
    expected: &Expected,
    timeout: Duration,
) -> Result<Vec<String>, Error> {
    let started_at = Instant::now();
    loop {
        let result = check(client, expected).await;
        if result.is_ok() || started_at.elapsed() >= timeout {
            return result;
        }
        time::sleep(POLL_INTERVAL).await;
    }
}

async fn check(client: &Client, expected: &Expected) -> Result<Vec<String>, Error> {
    let report = client.admin().check_health().await?;
    let view = client.admin().status().await;
    let nodes_up = view
        .nodes
        .iter()
        .filter(|node| node.state == Some(NodeState::Up) && node.status.is_ok());
    let mut problems = find_problems(&report, nodes_up.count(), expected);
    for address in &expected.addresses {
        let result = time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
        if let Err(error) = result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            problems.push(format!("cannot connect to {address}: {error}"));
        }
    }
    if !problems.is_empty() {
        return Err(Error::TestFailed(problems.join("; ")));
    }
    Ok(describe_checks(&report, v1::HealthStatus::Warning))
}

fn find_problems(report: &v1::HealthReport, nodes_up: usize, expected: &Expected) -> Vec<String> {
    let mut problems = describe_checks(report, v1::HealthStatus::Critical);
    if nodes_up < expected.node_count {
        problems.push(format!(
            "{nodes_up} of {} nodes are up",
            expected.node_count
        ));
    }
    for site in &expected.gateway_sites {
        let serves_site =
            |gateway: &v1::GatewayHealth| gateway.ready && gateway.site == site.as_str();
        if !report.gateways.iter().any(serves_site) {
            problems.push(format!("site {site} has no ready gateway"));
        }
    }
    problems
}

fn describe_checks(report: &v1::HealthReport, status: v1::HealthStatus) -> Vec<String> {
    report
        .checks
        .iter()
        .filter(|check| check.status() == status)
        .map(|check| format!("{}: {}", check.name, check.summary))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_warnings_are_tolerated() {
        let expected = Expected {
            node_count: 3,
            gateway_sites: vec!["a".parse().expect("a valid name")],
            addresses: Vec::new(),
        };
        let mut report = v1::HealthReport {
            checks: vec![v1::HealthCheck::default()],
            gateways: vec![v1::GatewayHealth {
                site: "a".to_owned(),
                ready: true,
                ..Default::default()
            }],
            ..Default::default()
        };
        report.checks[0].set_status(v1::HealthStatus::Warning);
        assert!(find_problems(&report, 3, &expected).is_empty());
        report.checks[0].set_status(v1::HealthStatus::Critical);
        report.gateways[0].ready = false;
        assert_eq!(find_problems(&report, 2, &expected).len(), 3);
    }
}
