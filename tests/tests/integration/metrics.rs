//! Checks that nodes export exactly the metrics in `node/src/telemetry/table.rs`, and that promtool
//! accepts them. `cargo xtask check` compares the alerts and dashboards with the same table.

use std::{
    collections::BTreeMap,
    io::{Read, Write},
    net::TcpStream,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, ensure};
use pacsvault_client::Source;
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_model::{catalog::command::GovernanceCommand, ids::ObjectKey, wire::v1};
use pacsvault_ports::peer::Request;
use pacsvault_testkit::{Operator, TestCluster, WAIT_TIMEOUT, history::Content};

#[path = "../../../node/src/telemetry/table.rs"]
#[allow(
    dead_code,
    reason = "this test does not use the labels and descriptions"
)]
mod table;

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
/// Metrics that are exported only after their first event, which may not occur in this test.
const EVENT_DRIVEN_METRICS: &[&str] = &[
    "pacsvault_health_gateway_status",
    "pacsvault_health_gateway_ready",
    "pacsvault_health_gateway_heartbeat_age_seconds",
    "pacsvault_peer_failures_total",
    "pacsvault_warning",
    "pacsvault_gc_deleted_shards_total",
    "pacsvault_scrub_corrupt_shards_total",
    "pacsvault_compaction_moved_bytes_total",
    "pacsvault_compaction_moved_shards_total",
    "pacsvault_compaction_freed_segments_total",
];

/// Only an object store node exports these metrics. `tools/object_storage.py` checks them.
const OBJECT_STORE_PREFIX: &str = "pacsvault_object_store_";

/// Fetches the current metrics of a node.
fn scrape(address: &str) -> anyhow::Result<String> {
    let mut socket = TcpStream::connect(address)?;
    socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let mut reply = String::new();
    socket.read_to_string(&mut reply)?;
    Ok(reply
        .split_once("\r\n\r\n")
        .context("no HTTP reply")?
        .1
        .to_owned())
}

/// Returns the name and the type of each metric in `text`.
fn metric_types(text: &str) -> impl Iterator<Item = (String, String)> {
    let rows = text
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    rows.map(|(name, kind)| (name.to_owned(), kind.to_owned()))
}

/// Waits until the leader exports the expected value for the health check `nodes`.
fn wait_for_nodes_check(
    cluster: &TestCluster,
    is_expected: fn(&str) -> bool,
) -> anyhow::Result<()> {
    cluster.wait_until(WAIT_TIMEOUT, "the metric of the check `nodes`", || {
        let (_, leader) = cluster.leader()?;
        let text = scrape(&cluster.node(&leader).ops)?;
        Ok(text
            .lines()
            .filter_map(|line| line.split_once(r#"check="nodes",runbook="node-down"} "#))
            .any(|(_, value)| is_expected(value)))
    })
}

#[test]
fn nodes_export_exactly_the_documented_metrics() -> anyhow::Result<()> {
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    cluster
        .processes
        .append_config("[site_cache]\nsize = \"64MiB\"\n")?;
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    cluster.run(|cluster| {
        let key: ObjectKey = "main/1.2.826.0.8/1.2.826.0.8.1/1.2.826.0.8.1.1".parse()?;
        let (content, bytes) = Content::generate(8, 3 << 20);
        let client = cluster.client(true)?;
        let read_bytes = cluster.runtime.block_on(async {
            let header = PutHeader::new(key.clone(), "application/dicom");
            client.put(header, &Source::Bytes(bytes), &|_| {}).await?;
            client.get(GetQuery::whole(key)).await?.bytes().await
        })?;
        ensure!(
            read_bytes == content.bytes(),
            "the content that was read differs"
        );
        let backup_report = v1::JobReport {
            kind: "backup".into(),
            name: "main".into(),
            ok: true,
            ..v1::JobReport::default()
        };
        cluster.propose(
            &GovernanceCommand::Report(backup_report.try_into()?).into(),
            WAIT_TIMEOUT,
        )?;
        for node in &cluster.processes.nodes {
            cluster.call_node(
                &node.name,
                Request::StartScrub(None),
                Duration::from_secs(10),
            )?;
            // Operators are not allowed to send `ReadIndex`, so the node denies it and increments
            // its failure counter.
            ensure!(
                cluster
                    .call_node(&node.name, Request::ReadIndex, Duration::from_secs(10))
                    .is_err()
            );
        }
        let documented: BTreeMap<String, String> = table::SECTIONS
            .iter()
            .flat_map(|section| section.metrics)
            .map(|metric| (metric.name.to_owned(), metric.kind.as_str().to_owned()))
            .collect();
        cluster.wait_until(WAIT_TIMEOUT, "every metric to be exported", || {
            let mut exported = BTreeMap::new();
            for node in &cluster.processes.nodes {
                exported.extend(metric_types(&scrape(&node.ops)?));
            }
            let unknown: Vec<_> = exported
                .iter()
                .filter(|(name, kind)| documented.get(*name) != Some(*kind))
                .collect();
            assert!(
                unknown.is_empty(),
                "metrics do not match node/src/telemetry/table.rs: {unknown:?}"
            );
            let missing: Vec<_> = documented
                .keys()
                .filter(|name| !name.starts_with(OBJECT_STORE_PREFIX))
                .filter(|name| {
                    !exported.contains_key(*name) && !EVENT_DRIVEN_METRICS.contains(&name.as_str())
                })
                .collect();
            ensure!(missing.is_empty(), "no node exports {missing:?}");
            Ok(true)
        })?;
        // The leader exports the most metrics.
        let (_, leader) = cluster.leader()?;
        let node = cluster.node(&leader);
        let text = scrape(&node.ops)?;
        let node_labels = format!("site=\"{}\",node=\"{}\"", node.site, node.name);
        ensure!(
            text.lines()
                .filter(|line| line.starts_with("pacsvault_"))
                .all(|line| line.contains(&node_labels)),
            "{text}"
        );
        let mut promtool = Command::new("promtool")
            .args(["check", "metrics"])
            .stdin(Stdio::piped())
            .spawn()
            .context("cannot run promtool")?;
        promtool
            .stdin
            .take()
            .context("a pipe")?
            .write_all(text.as_bytes())?;
        ensure!(
            promtool.wait()?.success(),
            "promtool rejected the metrics; see its output above"
        );
        wait_for_nodes_check(cluster, |value| value == "0")?;
        cluster.processes.kill(|node| node.name == leader)?;
        wait_for_nodes_check(cluster, |value| matches!(value, "2" | "3"))
    })
}
