//! What nodes tell Prometheus: all that the table of metrics promises, nothing else, and nothing that promtool would change. Alerts
//! and dashboards are checked against that table by `cargo xtask check`.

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
use pacsvault_model::{catalog::command::Govern, ids::ObjectKey, wire::v1};
use pacsvault_ports::peer::Request;
use pacsvault_testkit::{Operator, PATIENCE, TestCluster, history::Content};

#[path = "../../../node/src/telemetry/table.rs"]
#[allow(dead_code, reason = "labels and words are for people")]
mod table;

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
/// Told with the first event of their kind, which may not come here.
const OF_EVENTS: [&str; 8] = [
    "pacsvault_peer_failures_total",
    "pacsvault_warning",
    "pacsvault_fault_injection_enabled",
    "pacsvault_gc_deleted_shards_total",
    "pacsvault_scrub_corrupt_shards_total",
    "pacsvault_compaction_moved_bytes_total",
    "pacsvault_compaction_moved_shards_total",
    "pacsvault_compaction_freed_segments_total",
];

/// What a node tells now.
fn told(address: &str) -> anyhow::Result<String> {
    let mut socket = TcpStream::connect(address)?;
    socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let mut reply = String::new();
    socket.read_to_string(&mut reply)?;
    Ok(reply.split_once("\r\n\r\n").context("no HTTP reply")?.1.to_owned())
}

/// Names and types in it.
fn types(text: &str) -> impl Iterator<Item = (String, String)> {
    let rows = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    rows.map(|(name, kind)| (name.to_owned(), kind.to_owned()))
}

#[test]
fn nodes_tell_what_the_table_of_metrics_promises_and_nothing_else() -> anyhow::Result<()> {
    TestCluster::running(TMP, 3, 1)?.run(|bed| {
        let key: ObjectKey = "main/1.2.826.0.8/1.2.826.0.8.1/1.2.826.0.8.1.1".parse()?;
        let (content, bytes) = Content::draw(8, 3 << 20);
        let client = bed.client(true)?;
        let read = bed.runtime.block_on(async {
            let header = PutHeader::new(key.clone(), "application/dicom");
            client.put(header, &Source::Bytes(bytes), &|_| {}).await?;
            client.get(GetQuery::whole(key)).await?.bytes().await
        })?;
        ensure!(read == content.bytes(), "other bytes were read");
        let backup = v1::JobReport { kind: "backup".into(), name: "main".into(), ok: true, ..v1::JobReport::default() };
        bed.order(&Govern::Report(backup.try_into()?).into(), PATIENCE)?;
        for node in &bed.cluster.nodes {
            bed.ask(&node.name, Request::ScrubNow(None), Duration::from_secs(10))?;
            // Who may not ask counts as a failure.
            ensure!(bed.ask(&node.name, Request::ReadIndex, Duration::from_secs(10)).is_err());
        }
        let promised: BTreeMap<String, String> = table::SECTIONS
            .iter()
            .flat_map(|section| section.metrics)
            .map(|metric| (metric.name.to_owned(), metric.kind.as_str().to_owned()))
            .collect();
        bed.until(PATIENCE, "every metric to be told", || {
            let mut all = BTreeMap::new();
            for node in &bed.cluster.nodes {
                all.extend(types(&told(&node.ops)?));
            }
            let unknown: Vec<_> = all.iter().filter(|(name, kind)| promised.get(*name) != Some(*kind)).collect();
            assert!(unknown.is_empty(), "not so in node/src/telemetry/table.rs: {unknown:?}");
            let missing: Vec<_> = promised
                .keys()
                .filter(|name| !all.contains_key(*name) && !OF_EVENTS.contains(&name.as_str()))
                .collect();
            ensure!(missing.is_empty(), "nobody tells {missing:?}");
            Ok(true)
        })?;
        let node = &bed.cluster.nodes[0];
        let text = told(&node.ops)?;
        let own = format!("site=\"{}\",node=\"{}\"", node.site, node.name);
        ensure!(text.lines().filter(|line| line.starts_with("pacsvault_")).all(|line| line.contains(&own)), "{text}");
        let mut promtool = Command::new("promtool")
            .args(["check", "metrics"])
            .stdin(Stdio::piped())
            .spawn()
            .context("cannot run promtool")?;
        promtool.stdin.take().context("a pipe")?.write_all(text.as_bytes())?;
        ensure!(promtool.wait()?.success(), "promtool has something against the metrics; it is told above");
        Ok(())
    })
}
