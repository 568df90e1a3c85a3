//! Checks that heavy load alone never makes a health check fail.

use std::{path::Path, process::Command, sync::Arc, thread, time::Duration};

use anyhow::{Context, anyhow, ensure};
use pacsvault_harness::{ALLOW_UNLISTED, Gateway, output};
use pacsvault_testkit::{
    Load, LoadConfig, TestCluster, WAIT_TIMEOUT, health, history::Recorder, python, test_seed,
};

const DEFAULT_DURATION_S: u64 = 30 * 60;
const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[test]
#[ignore = "saturates the machine for 30 minutes, or for PACSVAULT_SOAK_SECONDS"]
fn heavy_load_raises_no_warning() -> anyhow::Result<()> {
    let duration_s = match std::env::var("PACSVAULT_SOAK_SECONDS") {
        Ok(text) => text
            .parse()
            .context("PACSVAULT_SOAK_SECONDS must be a number")?,
        Err(_) => DEFAULT_DURATION_S,
    };
    let mut script = Command::new(python()?);
    script.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/health_soak.py"));
    TestCluster::start(env!("CARGO_TARGET_TMPDIR"), 3, 2)?.run(|cluster| {
        let gateway = Gateway::start(&cluster.processes, "gateway", "", ALLOW_UNLISTED)?;
        health::wait_for_report(cluster, "a healthy cluster with a gateway", |report| {
            report["status"] == "ok" && report["gateways"][0]["ready"] == true
        })?;

        // These clients write through the nodes, whose outcomes are also evidence.
        let clients = vec![cluster.client(true)?, cluster.client(true)?];
        let recorder = Arc::new(Recorder::default());
        let config = LoadConfig {
            seed: test_seed(),
            ..LoadConfig::unpaced()
        };
        let load = Load::start(cluster.runtime.handle(), clients, &recorder, config);
        script.arg(&gateway.web_url).arg(duration_s.to_string());
        let gateway_load = thread::spawn(move || output(&mut script));

        let mut report_count = 0;
        let mut failure_count = 0;
        while !gateway_load.is_finished() {
            let report = health::report(cluster)?;
            report_count += 1;
            failure_count += u32::from(report["status"] != "ok");
            let checks = report["checks"].as_array().into_iter().flatten();
            for check in checks.filter(|check| check["status"] != "ok") {
                eprintln!(
                    "report {report_count}: {}: {}",
                    check["name"], check["summary"]
                );
            }
            thread::sleep(POLL_INTERVAL);
        }
        cluster
            .runtime
            .block_on(load.stop(WAIT_TIMEOUT))
            .map_err(anyhow::Error::msg)?;
        let summary = gateway_load
            .join()
            .map_err(|_| anyhow!("the gateway load panicked"))??;
        eprintln!(
            "{}, {} objects stored through nodes, {report_count} health reports",
            summary.trim(),
            recorder.acked_count()
        );
        ensure!(
            failure_count == 0,
            "{failure_count} of {report_count} health reports were not OK"
        );
        Ok(())
    })
}
