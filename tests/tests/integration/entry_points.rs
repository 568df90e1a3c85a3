//! Tests that all entry points apply the same DICOM rules, and tests the clients of the public API.

use std::{fs, io, path::Path, process::Command, time::Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_harness::{Gateway, free_ports, output};
use pacsvault_sdk::{Builder, Error, Query, Selection, api::Level, verify_receipt};
use pacsvault_testkit::{TestCluster, WAIT_TIMEOUT, assertions::ensure_contains, python};
use tokio_util::io::StreamReader;

const STUDY: &str = "2.25.7000000000001";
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
fn sdk_stores_a_stream_completely_or_not_at_all() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 2)?.run(|cluster| {
        let cluster = &mut cluster.processes;
        let dir = cluster.dir.join("study");
        output(
            cluster
                .admin()
                .args([
                    "study", "generate", "--slices", "2", "--frames", "0", "--seed", "1",
                ])
                .arg(&dir),
        )?;
        let pki = cluster.pki_dir();
        let read = |name| fs::read(pki.join(name));
        let ca = read("ca.pem")?;
        let endpoint = cluster.nodes[0].address.clone();
        let builder = Builder::new([&endpoint]);
        let wrong_key = builder
            .clone()
            .tls(ca.clone(), ca.clone(), read("operator-admin.key")?);
        let builder = builder.tls(
            ca.clone(),
            read("operator-admin.pem")?,
            read("operator-admin.key")?,
        );
        tokio::runtime::Runtime::new()?.block_on(async {
            ensure!(matches!(
                wrong_key.connect().await,
                Err(Error::Certificate(_))
            ));
            let client = builder.connect().await?;
            client.store_file(&dir.join("ct-0001.dcm")).await?;

            // The file is complete, but its source does not confirm that.
            let file = Bytes::from(fs::read(dir.join("ct-0002.dcm"))?);
            let cut_off = stream::iter([Ok(file.clone()), Err(io::Error::other("reset"))]);
            ensure!(matches!(
                client.store(StreamReader::new(cut_off)).await,
                Err(Error::Io(_))
            ));
            let instances = Query::new(Level::Image).filter("StudyInstanceUID", STUDY);
            ensure!(client.find(instances.clone()).count().await == 1);
            ensure!(client.count(Query::studies()).await? == Some(1));

            // The only endpoint fails while the reader is halfway through.
            let halves = stream::iter([file.slice(..300_000), file.slice(300_000..)]).enumerate();
            let halves = halves.map(|(index, half)| {
                if index == 1 {
                    cluster
                        .kill(|node| node.address == endpoint)
                        .map_err(io::Error::other)?;
                }
                io::Result::Ok(half)
            });
            let stored = client.store(StreamReader::new(halves)).await?;
            let name = stored
                .receipt
                .and_then(|receipt| receipt.key?.name)
                .context("no UIDs")?;
            let retrieved: Vec<_> = client
                .retrieve(Selection::study(STUDY))
                .try_collect()
                .await?;
            ensure!(
                retrieved.len() == 2
                    && retrieved
                        .iter()
                        .any(|instance| instance.name == name && instance.file == file)
            );

            let found: Vec<_> = client
                .find(instances.filter("KVP", ""))
                .try_collect()
                .await?;
            ensure!(found.len() == 2 && found[0]["KVP"] == "120", "{found:?}");
            let unsupported = client.count(Query::studies().filter("KVP", "80")).await;
            ensure!(matches!(unsupported, Err(Error::UnsupportedFilters(_))));

            let mut forged = stored.signed_receipt.to_vec();
            let position = forged
                .windows(name.instance.len())
                .position(|bytes| bytes == name.instance.as_bytes());
            forged[position.context("no UID in the receipt")?] ^= 1;
            ensure!(verify_receipt(&forged, &ca).is_err());

            let feed = client.read_feed("oldest").await?;
            ensure!(
                feed.events
                    .iter()
                    .any(|event| event.instance() == name.instance)
            );
            client.get_receipt(name).await?;

            // Applications must be able to spawn the futures of the client.
            let refusal =
                tokio::spawn(async move { client.store(&b"not DICOM"[..]).await }).await?;
            ensure!(
                refusal.err().and_then(|error| error.code()).as_deref() == Some("PV-INVALID-DICOM")
            );
            Ok(())
        })
    })
}

#[test]
fn example_gateway_serves_dcmtk() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 2)?.run(|cluster| {
        let cluster = &cluster.processes;
        let study = cluster.dir.join("study");
        output(
            cluster
                .admin()
                .args([
                    "study", "generate", "--slices", "3", "--frames", "4", "--seed", "1",
                ])
                .arg(&study),
        )?;
        let mut example = Command::new(env!("CARGO_BIN_EXE_example-gateway"));
        example.env("PACSVAULT_ENDPOINTS", &cluster.nodes[0].address);
        for (variable, file) in [
            ("CA", "ca.pem"),
            ("CERT", "gateway-demo.pem"),
            ("KEY", "gateway-demo.key"),
        ] {
            example.env(
                format!("PACSVAULT_{variable}"),
                cluster.pki_dir().join(file),
            );
        }
        let port = free_ports(1)?[0].to_string();
        let address = format!("127.0.0.1:{port}");
        let mut gateway = example.args([&address, "CT1=127.0.0.1"]).spawn()?;
        let dcmtk = |program, title| {
            let mut command = Command::new(program);
            command.args(["-aet", title, "127.0.0.1", &port]);
            command
        };
        let check = || {
            let started_at = Instant::now();
            while output(&mut dcmtk("echoscu", "CT1")).is_err() {
                ensure!(
                    started_at.elapsed() < WAIT_TIMEOUT,
                    "the example does not answer"
                );
            }
            let rejection = dcmtk("echoscu", "STRANGER").output()?.stderr;
            ensure_contains(
                &String::from_utf8_lossy(&rejection),
                &["Calling AE Title Not Recognized"],
            )?;
            output(dcmtk("storescu", "CT1").arg("+sd").arg(&study))?;
            let keys = [
                "QueryRetrieveLevel=STUDY",
                "PatientID=PHANTOM-1",
                "NumberOfStudyRelatedInstances",
                "PatientName",
            ];
            let mut find = dcmtk("findscu", "CT1");
            find.arg("-S").args(keys.iter().flat_map(|key| ["-k", key]));
            // Without a receipt, searches find an instance up to a second later.
            loop {
                let found = String::from_utf8_lossy(&find.output()?.stderr).into_owned();
                let result = ensure_contains(&found, &["[Phantom^Demo]", "IS [4 ]"]);
                if result.is_ok() || started_at.elapsed() > WAIT_TIMEOUT {
                    return result;
                }
            }
        };
        let result = check();
        gateway.kill()?;
        gateway.wait()?;
        result
    })
}
