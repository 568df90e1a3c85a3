//! Tests that all entry points apply the same DICOM rules, and tests the clients of the public API.

// The test runner does not build example binaries.
#[allow(dead_code, reason = "the example's `main` is not called")]
#[path = "../../../client/sdk/examples/round_trip.rs"]
mod round_trip;

use std::{fs, path::Path, process::Command};

use anyhow::{Context, ensure};
use pacsvault_harness::{Gateway, free_ports, output};
use pacsvault_sdk::{Client, Config, api, verify_receipt};
use pacsvault_testkit::{TestCluster, python};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");

#[test]
fn all_entry_points_and_outputs_agree() -> anyhow::Result<()> {
    let python = &python()?;
    TestCluster::start(TMP, 3, 2)?.run(|cluster| {
        let cluster = &cluster.processes;
        let ports = free_ports(2)?;
        let settings = format!(
            r#"[tenants.main]
            issuer = "HOME"
            [peers.PEER]
            address = "127.0.0.1:{}"
            source_addresses = ["127.0.0.1"]
            allow = ["store", "commit", "query", "retrieve", "reject"]
            "#,
            ports[0]
        );
        let gateway = Gateway::start(cluster, "gateway", "", &settings)?;
        let mut script = Command::new(python);
        script
            .current_dir(&cluster.dir)
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/entry_points.py"))
            .arg(cluster.bin_dir.join("pacsvault"))
            .arg(gateway.dicom_port.to_string())
            .arg(&gateway.web_url)
            .args(ports.iter().map(u16::to_string));
        eprint!("{}", output(&mut script)?);
        Ok(())
    })
}

#[test]
fn sdk_fails_over_to_a_discovered_node() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 2)?.run(|cluster| {
        let cluster = &mut cluster.processes;
        let dir = cluster.dir.join("study");
        output(
            cluster
                .admin()
                .args(["study", "generate", "--slices", "2", "--frames", "0"])
                .arg(&dir),
        )?;
        let read = |name| fs::read(cluster.pki_dir().join(name));
        let config = Config {
            endpoints: vec![cluster.nodes[0].address.clone()],
            site: None,
            ca_pem: read("ca.pem")?,
            certificate_pem: read("operator-admin.pem")?,
            key_pem: read("operator-admin.key")?,
        };
        tokio::runtime::Runtime::new()?.block_on(async {
            let client = Client::new(config.clone())?;
            round_trip::round_trip(&client, &dir.join("ct-0001.dcm"), &dir).await?;
            cluster.kill(|node| node.address == config.endpoints[0])?;
            let file = dir.join("ct-0002.dcm");
            let stored = round_trip::round_trip(&client, &file, &dir).await?;
            let key = stored
                .receipt
                .and_then(|receipt| receipt.key)
                .context("no key")?;
            let instance = &key.name.as_ref().context("no UIDs")?.instance;
            ensure!(fs::read(dir.join(format!("{instance}.dcm")))? == fs::read(&file)?);

            let mut forged = stored.signed_receipt.to_vec();
            let position = forged
                .windows(instance.len())
                .position(|bytes| bytes == instance.as_bytes());
            forged[position.context("no UID in the receipt")?] ^= 1;
            ensure!(verify_receipt(&forged, &config.ca_pem).is_err());

            let tenant = key.tenant.clone();
            client
                .get_receipt(&api::GetReceiptRequest {
                    key: Some(key.clone()),
                })
                .await?;
            let feed = client
                .read_feed(&api::ReadFeedRequest {
                    tenant: tenant.clone(),
                    ..Default::default()
                })
                .await?;
            ensure!(feed.events.iter().any(|event| event.instance() == instance));

            // Applications must be able to spawn the futures of the client.
            let header = api::StoreHeader {
                tenant,
                ..Default::default()
            };
            let refusal =
                tokio::spawn(async move { client.store_bytes(header, "not DICOM".into()).await })
                    .await?;
            ensure!(
                refusal.err().and_then(|error| error.code()).as_deref() == Some("PV-INVALID-DICOM")
            );
            Ok(())
        })
    })
}
