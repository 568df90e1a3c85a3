//! Tests a running cluster against misbehaving clients: truncated, oversized and mislabeled
//! uploads, dropped connections, untrusted certificates, malformed traffic, impossible profiles and
//! large clock errors.
//!
//! If a request is rejected, the error must explain the problem. No partial object may become
//! visible, and previously acknowledged data must remain intact.

use std::{
    io::{Read, Write},
    net::TcpStream,
    sync::Arc,
    time::Duration,
};

use anyhow::Context;
use bytes::Bytes;
use hyper_util::rt::TokioIo;
use pacsvault_coordinator::{Coordinator, Options, PutHeader};
use pacsvault_keys::{Keys, file::KEYRING_FILE};
use pacsvault_model::{
    ids::{Digest, ObjectKey, WallMillis},
    wire::v1::{self, put_request::Part},
};
use pacsvault_ports::{
    BoxFuture,
    env::{Env, Job, MonoTime},
    peer::{Class, ErrorCode, Peer, Request, RequestError, Target},
};
use pacsvault_proto::{
    admin::v1::admin_client::AdminClient,
    internal::v1::{archive_client::ArchiveClient, catalog_client::CatalogClient},
};
use pacsvault_runtime::{TokioEnv, wall_now};
use pacsvault_security::{Authority, Credentials, tls};
use pacsvault_testkit::{
    Operator, Scenario, TestCluster, WAIT_TIMEOUT, assertions::ensure_contains,
    cluster::load_credentials, history::Content, libfaketime, session::Session,
};
use pacsvault_transport::{CertificateSigner, TonicPeer};
use rustls_pki_types::ServerName;
use tokio_rustls::TlsConnector;
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint},
};
use tonic_types::StatusExt;

const TMP: &str = env!("CARGO_TARGET_TMPDIR");

fn test_key(text: &str) -> ObjectKey {
    format!("main/1.2.826.0.9/1.2.826.0.9.1/{text}")
        .parse()
        .expect("the key is valid")
}

/// Returns a key for a write that is not recorded in the history. The key is in a separate study,
/// because the final checks list the study of `write_baseline` and expect only recorded writes
/// there.
fn unrecorded_key(text: &str) -> ObjectKey {
    format!("main/1.2.826.0.10/1.2.826.0.10.1/{text}")
        .parse()
        .expect("the key is valid")
}

/// Starts a three-node cluster without a workload.
fn start_scenario() -> anyhow::Result<Scenario> {
    Scenario::new(TestCluster::start(TMP, 3, 1)?)
}

/// Writes objects of several sizes through the client with the given index. The test checks at its
/// end that they are intact.
fn write_baseline(scenario: &Scenario, client_index: usize, label: u64) -> anyhow::Result<()> {
    let session = Session {
        number: 1,
        client: scenario.clients[client_index].clone(),
        recorder: scenario.recorder.clone(),
    };
    for (index, size) in [0, 1, 70_000, 3 << 20, 20 << 20].into_iter().enumerate() {
        let header = PutHeader::new(
            test_key(&format!("1.2.826.0.9.2.{label}.{index}")),
            "application/octet-stream",
        );
        let content = Content::generate(label * 100 + index as u64, size).0;
        scenario
            .cluster
            .runtime
            .block_on(session.put(&header, content))?;
    }
    Ok(())
}

/// Opens a raw gRPC channel, on which a test can send requests that the client library would never
/// produce.
async fn connect_raw(address: &str, credentials: &Credentials) -> anyhow::Result<Channel> {
    let config = tls::client_config(credentials, None)?;
    let address = address.to_owned();
    let connector = tower::service_fn(move |_: http::Uri| {
        let config = config.clone();
        let address = address.clone();
        async move {
            let socket = tokio::net::TcpStream::connect(&address).await?;
            socket.set_nodelay(true)?;
            let name = ServerName::try_from(tls::SERVER_NAME)
                .expect("the server name is a valid DNS name");
            let stream = TlsConnector::from(config).connect(name, socket).await?;
            Ok::<_, std::io::Error>(TokioIo::new(stream))
        }
    });
    let endpoint = Endpoint::from_static("http://node.pacsvault.internal");
    endpoint
        .connect_with_connector(connector)
        .await
        .context("cannot connect")
}

fn put_header(key: &ObjectKey) -> v1::PutHeader {
    v1::PutHeader {
        key: Some(key.into()),
        ..v1::PutHeader::default()
    }
}

fn data_part(len: usize) -> Part {
    Part::Data(Content::generate(0, len).1)
}

/// Sends exactly these parts and ends the stream cleanly.
async fn upload(
    archive: &mut ArchiveClient<Channel>,
    parts: Vec<Part>,
) -> Result<v1::PutResponse, Status> {
    let messages = parts
        .into_iter()
        .map(|part| v1::PutRequest { part: Some(part) });
    Ok(archive
        .put(futures::stream::iter(messages))
        .await?
        .into_inner())
}

/// Checks that an upload fails with the gRPC status `code`, a stable `PV-` reason, and a message
/// that contains the `expected` fragments.
async fn expect_rejection(
    archive: &mut ArchiveClient<Channel>,
    parts: Vec<Part>,
    code: Code,
    expected: &[&str],
) -> anyhow::Result<()> {
    let Err(status) = upload(archive, parts).await else {
        anyhow::bail!("the upload succeeded instead of failing with {expected:?}")
    };
    anyhow::ensure!(status.code() == code, "{code:?} was expected: {status:?}");
    let details = status.get_error_details();
    let reason = details
        .error_info()
        .map(|info| info.reason.clone())
        .unwrap_or_default();
    anyhow::ensure!(
        reason.starts_with("PV-"),
        "the error has no stable reason: {status:?}"
    );
    ensure_contains(&format!("{reason} {}", status.message()), expected)
}

fn ensure_absent(scenario: &Scenario, key: &ObjectKey) -> anyhow::Result<()> {
    match scenario
        .cluster
        .runtime
        .block_on(scenario.clients[0].lookup(key, None))
    {
        Err(error) if error.class == Class::NotFound => Ok(()),
        other => anyhow::bail!("{key} should not exist: {other:?}"),
    }
}

#[test]
fn invalid_uploads_store_nothing() -> anyhow::Result<()> {
    start_scenario()?.run(|scenario| {
        let cluster = &scenario.cluster;
        write_baseline(scenario, 1, 1)?;
        let credentials = load_credentials(&cluster.processes.pki_dir(), "gateway-demo")?;
        let address = cluster.processes.nodes[0].address.clone();
        let rejected_key = test_key("1.2.826.0.9.66");
        cluster.runtime.block_on(async {
            let mut archive = ArchiveClient::new(connect_raw(&address, &credentials).await?);
            let header_with_size = |size_bytes| {
                Part::Header(v1::PutHeader {
                    size_bytes: Some(size_bytes),
                    ..put_header(&rejected_key)
                })
            };
            let mismatch = ["PV-SIZE-MISMATCH", "declared", "nothing was stored"];
            let invalid = Code::InvalidArgument;
            expect_rejection(
                &mut archive,
                vec![header_with_size(1_000_000), data_part(999_999)],
                invalid,
                &mismatch,
            )
            .await?;
            expect_rejection(
                &mut archive,
                vec![header_with_size(100), data_part(64), data_part(37)],
                invalid,
                &mismatch,
            )
            .await?;
            // This upload is larger than one stripe, so some of its shards are on disk before the
            // excess is detected.
            let oversized = std::iter::once(header_with_size(20 << 20))
                .chain((0..25).map(|_| data_part(1 << 20)))
                .collect();
            expect_rejection(&mut archive, oversized, invalid, &mismatch).await?;
            let wrong_digest = v1::PutHeader {
                digest: Bytes::from(vec![7; 32]),
                ..put_header(&rejected_key)
            };
            let expected = [
                "PV-DIGEST-MISMATCH",
                "declared digest",
                "nothing was stored",
            ];
            expect_rejection(
                &mut archive,
                vec![Part::Header(wrong_digest.clone()), data_part(5_000)],
                invalid,
                &expected,
            )
            .await?;
            // Requests that are malformed from the first message.
            let short_digest = v1::PutHeader {
                digest: Bytes::from(vec![7; 31]),
                ..wrong_digest
            };
            expect_rejection(
                &mut archive,
                vec![Part::Header(short_digest), data_part(1)],
                Code::InvalidArgument,
                &["digest", "32"],
            )
            .await?;
            expect_rejection(
                &mut archive,
                vec![data_part(10)],
                Code::InvalidArgument,
                &["header", "first"],
            )
            .await?;
            let two_headers = vec![
                Part::Header(put_header(&rejected_key)),
                Part::Header(put_header(&rejected_key)),
            ];
            expect_rejection(
                &mut archive,
                two_headers,
                Code::InvalidArgument,
                &["header", "once"],
            )
            .await?;
            expect_rejection(&mut archive, vec![], Code::InvalidArgument, &["header"]).await?;
            let mut unknown_profile = put_header(&rejected_key);
            unknown_profile.profile = "platinum".to_owned();
            let expected = ["PV-REJECTED", "platinum", "available profiles"];
            expect_rejection(
                &mut archive,
                vec![Part::Header(unknown_profile), data_part(1)],
                Code::FailedPrecondition,
                &expected,
            )
            .await?;
            for (uid, rule) in [
                ("../2", "start with a digit"),
                ("1.2/3", "characters other than"),
                ("", "empty"),
            ] {
                let mut invalid_name = put_header(&rejected_key);
                let series = "1.2".to_owned();
                let instance = "1.3".to_owned();
                let name = v1::InstanceName {
                    study: uid.to_owned(),
                    series,
                    instance,
                };
                invalid_name.key.as_mut().context("a key")?.name =
                    Some(v1::object_key::Name::Instance(name));
                let expected = ["PV-INVALID-ARGUMENT", "study", rule];
                expect_rejection(
                    &mut archive,
                    vec![Part::Header(invalid_name), data_part(1)],
                    Code::InvalidArgument,
                    &expected,
                )
                .await?;
            }
            // An 18 MiB message exceeds the maximum message size of 17 MiB. The call must fail
            // without crashing the node.
            let result = upload(
                &mut archive,
                vec![Part::Header(put_header(&rejected_key)), data_part(18 << 20)],
            )
            .await;
            let status = result.err().context("an oversized message was accepted")?;
            let has_expected_code =
                [Code::OutOfRange, Code::ResourceExhausted].contains(&status.code());
            anyhow::ensure!(
                has_expected_code && status.message().contains("17825792"),
                "the limit should be named: {status:?}"
            );
            anyhow::Ok(())
        })?;
        ensure_absent(scenario, &rejected_key)?;
        scenario.check_all()
    })
}

#[test]
fn abandoned_uploads_leak_no_content_or_memory() -> anyhow::Result<()> {
    start_scenario()?.run(|scenario| {
        let cluster = &scenario.cluster;
        write_baseline(scenario, 1, 2)?;
        let credentials = load_credentials(&cluster.processes.pki_dir(), "gateway-demo")?;
        let address = cluster.processes.nodes[0].address.clone();
        let rejected_key = test_key("1.2.826.0.9.67");
        let abandon_upload = |cluster: &TestCluster| {
            cluster.runtime.block_on(async {
                let mut archive = ArchiveClient::new(connect_raw(&address, &credentials).await?);
                let header = Part::Header(v1::PutHeader {
                    size_bytes: Some(200 << 20),
                    ..put_header(&rejected_key)
                });
                let (sender, receiver) = tokio::sync::mpsc::channel(1);
                let messages = futures::stream::unfold(
                    receiver,
                    |mut receiver: tokio::sync::mpsc::Receiver<Part>| async {
                        let part = receiver.recv().await?;
                        Some((v1::PutRequest { part: Some(part) }, receiver))
                    },
                );
                let call = tokio::spawn(async move { archive.put(messages).await });
                sender.send(header).await?;
                for _ in 0..50 {
                    sender.send(data_part(1 << 20)).await?;
                }
                // Abandon the call without finishing the stream or waiting for the cancellation.
                call.abort();
                drop(sender);
                anyhow::Ok(())
            })
        };
        // Warm up the pools and caches, which retain memory by design.
        for _ in 0..10 {
            abandon_upload(cluster)?;
        }
        std::thread::sleep(Duration::from_secs(1));
        let initial_bytes = cluster.processes.resident_bytes_max();
        for _ in 0..20 {
            abandon_upload(cluster)?;
        }
        // The clients abandoned 20 × 50 MiB. The allocator may retain some freed memory, but only a
        // small part of that total.
        let limit_bytes = initial_bytes + (160 << 20);
        cluster.wait_until(
            WAIT_TIMEOUT,
            "the memory of twenty abandoned uploads to be released",
            || {
                let current_bytes = cluster.processes.resident_bytes_max();
                anyhow::ensure!(
                    current_bytes <= limit_bytes,
                    "{} MiB before, {} MiB now",
                    initial_bytes >> 20,
                    current_bytes >> 20
                );
                Ok(true)
            },
        )?;
        eprintln!(
            "resident: {} MiB before, {} MiB after",
            initial_bytes >> 20,
            cluster.processes.resident_bytes_max() >> 20
        );
        ensure_absent(scenario, &rejected_key)?;
        scenario.check_all()
    })
}

#[test]
fn malformed_and_unauthorized_connections_are_harmless() -> anyhow::Result<()> {
    start_scenario()?.run(|scenario| {
        let cluster = &scenario.cluster;
        write_baseline(scenario, 0, 3)?;
        let address = cluster.processes.nodes[0].address.clone();
        let mut stalled_sockets = Vec::new();
        for number in 0..40_u8 {
            // Arbitrary bytes, HTTP/1.1 without TLS, HTTP/2 without TLS, and a truncated TLS
            // ClientHello.
            let payloads: [&[u8]; 4] = [
                &[number.wrapping_mul(37); 4_096],
                b"GET / HTTP/1.1\r\nHost: node\r\n\r\n",
                b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0",
                &[0x16, 3, 1, 2, 0, 1, 0, 1, 0xFC, 3, 3],
            ];
            let mut socket = TcpStream::connect(&address)?;
            let payload_index = usize::from(number) % payloads.len();
            // The node may close the connection at any time.
            let _ = socket.write_all(payloads[payload_index]);
            if payload_index == 3 {
                stalled_sockets.push(socket);
            } else {
                socket.set_read_timeout(Some(Duration::from_secs(10)))?;
                let mut response = Vec::new();
                let _ = socket.read_to_end(&mut response);
                anyhow::ensure!(
                    !String::from_utf8_lossy(&response).contains("200 OK"),
                    "plain HTTP was served"
                );
            }
        }
        // A client whose certificate was issued by the CA of another cluster.
        let other_pki = cluster.processes.dir.join("other");
        Authority::create(&other_pki, wall_now())?;
        cluster
            .processes
            .issue_certificate(&other_pki, "gateway", "demo")?;
        let peer = TonicPeer::new(load_credentials(&other_pki, "gateway-demo")?);
        let target = Target {
            address: address.clone(),
            name: None,
        };
        let call = async {
            peer.call(&target, Request::Status, Duration::from_secs(5))
                .await
        };
        let error = cluster
            .runtime
            .block_on(call)
            .err()
            .context("an untrusted client was served")?;
        anyhow::ensure!(error.code == ErrorCode::UntrustedCertificate, "{error:?}");
        ensure_contains(
            &error.message,
            &["belongs to cluster", "a ca from the same cluster"],
        )?;
        // A gateway may not administer the cluster. The error must name the certificate that is
        // required.
        let gateway = load_credentials(&cluster.processes.pki_dir(), "gateway-demo")?;
        cluster.runtime.block_on(async {
            let mut admin = AdminClient::new(connect_raw(&address, &gateway).await?);
            let request = v1::TransferLeaderRequest { to: 1 };
            let status = admin
                .transfer_leader(request)
                .await
                .err()
                .context("the gateway was allowed to transfer leadership")?;
            anyhow::ensure!(status.code() == Code::PermissionDenied, "{status:?}");
            ensure_contains(
                status.message(),
                &["cannot change", "role operator", "gateway/demo"],
            )
        })?;
        drop(stalled_sockets);
        scenario.check_all()?;
        anyhow::ensure!(
            scenario.cluster.processes.reap()?.is_empty(),
            "a node has exited"
        );
        Ok(())
    })
}

#[test]
fn node_with_foreign_certificate_cannot_join() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        let other_pki = cluster.processes.dir.join("other");
        Authority::create(&other_pki, wall_now())?;
        cluster
            .processes
            .issue_certificate(&other_pki, "node", "z1")?;
        let node_dir = cluster.processes.dir.join("z1");
        std::fs::create_dir_all(&node_dir)?;
        let text = std::fs::read_to_string(&cluster.processes.nodes[1].config_path)?;
        let free_address = format!("127.0.0.1:{}", pacsvault_harness::free_ports(1)?[0]);
        let text = text
            .replace("\"b1\"", "\"z1\"")
            .replace("/b1/", "/z1/")
            .replace("node/host.", "../other/node-z1.")
            .replace("node/ca.", "../other/ca.");
        let text = text.replace(
            &format!("listen = \"{}\"", cluster.processes.nodes[1].address),
            &format!("listen = \"{free_address}\""),
        );
        let text: String = text
            .lines()
            .filter(|line| !line.starts_with("ops_listen"))
            .map(|line| format!("{line}\n"))
            .collect();
        std::fs::write(node_dir.join("node.toml"), text)?;
        let log = node_dir.join("node.log");
        let mut child =
            std::process::Command::new(cluster.processes.bin_dir.join("pacsvault-node"))
                .arg("--config")
                .arg(node_dir.join("node.toml"))
                .stdin(std::process::Stdio::null())
                .stderr(std::fs::File::create(&log)?)
                .spawn()?;
        let wait_result = cluster.wait_until(
            WAIT_TIMEOUT,
            "the foreign node to log why it cannot join",
            || {
                let text = std::fs::read_to_string(&log)?;
                Ok(text.contains("belongs to cluster")
                    && text.contains("a CA from the same cluster"))
            },
        );
        child.kill()?;
        child.wait()?;
        if wait_result.is_err() {
            eprintln!("{}", std::fs::read_to_string(&log)?);
        }
        wait_result?;
        anyhow::ensure!(
            cluster.layout()?.nodes.len() == 3,
            "the foreign node joined the cluster"
        );
        cluster.wait_until_ready(WAIT_TIMEOUT)
    })
}

#[test]
fn impossible_profile_is_rejected_with_explanation() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        let operator = load_credentials(&cluster.processes.pki_dir(), "operator-admin")?;
        let address = cluster.processes.nodes[0].address.clone();
        cluster.runtime.block_on(async {
            let mut catalog = CatalogClient::new(connect_raw(&address, &operator).await?);
            let failures = |sites, nodes| vec![v1::FailureSet { sites, nodes }];
            let profile = |data, parity, target| v1::Profile {
                name: "dream".to_owned(),
                version: 0,
                code: Some(v1::ErasureCode { data, parity }),
                durability_target: target,
                minimum_durability: failures(0, 1),
                ..v1::Profile::default()
            };
            let mut set_profile = async |profile| {
                let command = v1::SetProfile {
                    profile: Some(profile),
                    make_default: true,
                };
                let commands = vec![v1::Command {
                    kind: Some(v1::command::Kind::SetProfile(command)),
                }];
                match catalog
                    .propose(v1::Proposal {
                        commands,
                        ..v1::Proposal::default()
                    })
                    .await
                {
                    Ok(reply) => match reply.into_inner().outcomes.remove(0).kind {
                        Some(v1::outcome::Kind::Rejected(rejection)) => {
                            Ok(format!("{rejection:?}"))
                        }
                        other => anyhow::bail!("an impossible profile was accepted: {other:?}"),
                    },
                    Err(status) => Ok(format!("{:?} {}", status.code(), status.message())),
                }
            };
            // With 4+2 over three sites, the loss of two sites leaves only 2 of the 6 shards, and 4
            // are required to read a stripe.
            ensure_contains(
                &set_profile(profile(4, 2, failures(2, 0))).await?,
                &["TargetUnachievable", "4+2", "any 2 sites", "3 sites", "4"],
            )?;
            ensure_contains(
                &set_profile(profile(30, 30, failures(1, 0))).await?,
                &["InvalidArgument", "32"],
            )?;
            ensure_contains(
                &set_profile(profile(4, 2, Vec::new())).await?,
                &["InvalidArgument", "durability_target"],
            )
        })?;
        let layout = cluster.layout()?;
        anyhow::ensure!(
            !layout.profiles.keys().any(|name| name.as_str() == "dream"),
            "the rejected profile was stored"
        );
        Ok(())
    })
}

/// An environment whose wall clock has a fixed offset.
struct SkewedEnv {
    inner: Arc<TokioEnv>,
    offset_millis: i64,
}

impl Env for SkewedEnv {
    fn now(&self) -> MonoTime {
        self.inner.now()
    }

    fn wall(&self) -> WallMillis {
        WallMillis(
            self.inner
                .wall()
                .0
                .saturating_add_signed(self.offset_millis),
        )
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.inner.sleep(duration)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.inner.spawn(task);
    }

    fn run_blocking(&self, job: Job) {
        self.inner.run_blocking(job);
    }

    fn random(&self) -> u64 {
        self.inner.random()
    }
}

/// Writes through a coordinator whose clock is offset by `hours`. If the first attempt fails, returns
/// its error after a second one has succeeded.
fn put_with_clock_skew(
    cluster: &TestCluster,
    hours: i64,
    key: &ObjectKey,
    content: &'static [u8],
) -> anyhow::Result<Option<RequestError>> {
    let credentials = load_credentials(&cluster.processes.pki_dir(), "gateway-demo")?;
    let signer = Arc::new(CertificateSigner::new(&credentials)?);
    let principal = credentials.identity().principal().context("a gateway")?;
    let _runtime_guard = cluster.runtime.enter();
    let env = Arc::new(SkewedEnv {
        inner: TokioEnv::current(),
        offset_millis: hours * 3_600_000,
    });
    let seeds = cluster
        .processes
        .nodes
        .iter()
        .map(|node| Target {
            address: node.address.clone(),
            name: None,
        })
        .collect();
    let mut options = Options::new(principal, seeds);
    options.keys = Keys::load(
        &cluster.processes.pki_dir().join(KEYRING_FILE),
        credentials.cluster(),
        wall_now(),
    )?;
    let coordinator = Coordinator::new(options, env, Arc::new(TonicPeer::new(credentials)), signer);
    let put = || {
        let header = PutHeader::new(key.clone(), "text/plain");
        let put = coordinator.put(header, Bytes::from_static(content));
        let stored = cluster.runtime.block_on(put);
        stored.map(|stored| assert_eq!(stored.receipt.digest, Digest::of(content)))
    };
    let Err(error) = put() else {
        return Ok(None);
    };
    put()?;
    Ok(Some(error))
}

#[test]
fn writer_outside_the_write_window_adopts_cluster_time() -> anyhow::Result<()> {
    start_scenario()?.run(|scenario| {
        let cluster = &scenario.cluster;
        write_baseline(scenario, 0, 4)?;
        for (number, hours) in [-23, -3, 3, 23].into_iter().enumerate() {
            let key = unrecorded_key(&format!("1.2.826.0.9.68.{number}"));
            let error = put_with_clock_skew(cluster, hours, &key, b"by a wrong clock")?;
            anyhow::ensure!(error.is_none(), "{hours} h: {error:?}");
            let committed = cluster
                .runtime
                .block_on(scenario.clients[0].lookup(&key, None))?;
            anyhow::ensure!(committed.commit.size_bytes == 16, "{committed:?}");
        }
        // A write ID contains the time of the writer's clock, and the write must commit within a
        // limited period after that time (the write window). If the clock is behind by more than
        // the window, the shards could be garbage collected before the commit. If it is far ahead,
        // the shards of a failed write would not be collected on time. In both cases the first
        // attempt must fail with a message that mentions the clock.
        for (hours, key) in [
            (-25, unrecorded_key("1.2.826.0.9.69.1")),
            (30, unrecorded_key("1.2.826.0.9.69.2")),
        ] {
            let error = put_with_clock_skew(cluster, hours, &key, b"too late")?;
            let error = error.with_context(|| format!("a clock wrong by {hours} h was served"))?;
            anyhow::ensure!(error.class == Class::Retry, "{error:?}");
            ensure_contains(&error.message, &["retry the write", "writer's clock"])?;
        }
        scenario.check_all()
    })
}

#[test]
fn node_clock_skew_loses_no_data() -> anyhow::Result<()> {
    let library = libfaketime()?.display().to_string();
    let mut cluster = TestCluster::start(TMP, 3, 1)?;
    cluster.processes.kill(|_| true)?;
    for (node, offset) in cluster.processes.nodes.iter_mut().zip(["+5h", "-5h", "+0"]) {
        let variables = [
            ("LD_PRELOAD", library.as_str()),
            ("FAKETIME", offset),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ];
        node.environment = variables
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .to_vec();
    }
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    Scenario::new(cluster)?.run(|scenario| {
        write_baseline(scenario, 0, 5)?;
        write_baseline(scenario, 1, 6)?;
        // Kill the leader repeatedly, so that leadership moves between nodes with different clocks.
        // Writes must still succeed after each change.
        for round in 0..3 {
            let (_, leader) = scenario.cluster.leader()?;
            scenario
                .cluster
                .processes
                .kill(|node| node.name == leader)?;
            scenario
                .cluster
                .wait_until(WAIT_TIMEOUT, "another leader", || {
                    Ok(scenario.cluster.leader()?.1 != leader)
                })?;
            scenario.cluster.processes.start(|_| true)?;
            scenario.cluster.wait_until_ready(WAIT_TIMEOUT)?;
            write_baseline(scenario, 0, 7 + round)?;
        }
        scenario.settle_and_check()
    })
}
