//! A running cluster and clients that break the rules: uploads that end early, run over or lie, callers that vanish,
//! strangers, garbage on the port, impossible profiles, clocks that are wrong by hours. The answer says what to do,
//! nothing half-visible stays, and what was acknowledged before is still there.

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
use pacsvault_keys::{Keys, file::KEYRING};
use pacsvault_model::{
    ids::{Digest, ObjectKey, WallMillis},
    wire::v1::{self, put_request::Part},
};
use pacsvault_ports::{
    BoxFuture,
    env::{Env, Job, MonoTime},
    peer::{Class, ErrorCode, Peer, Request, RequestError, Target},
};
use pacsvault_proto::v1::{admin_client::AdminClient, archive_client::ArchiveClient, catalog_client::CatalogClient};
use pacsvault_runtime::{TokioEnv, wall_now};
use pacsvault_security::{Authority, Credentials, tls};
use pacsvault_testkit::{
    Operator, PATIENCE, Scene, TestCluster, cluster::credentials, history::Content, libfaketime, refusal::says,
    session::Session,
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

fn key(text: &str) -> ObjectKey {
    format!("main/1.2.826.0.9/1.2.826.0.9.1/{text}").parse().expect("a valid key")
}

/// A key of another study than the treasure's, whose listing must show nothing else.
fn elsewhere(text: &str) -> ObjectKey {
    format!("main/1.2.826.0.10/1.2.826.0.10.1/{text}").parse().expect("a valid key")
}

/// A running cluster of three nodes.
fn scene() -> anyhow::Result<Scene> {
    Scene::of(TestCluster::running(TMP, 3, 1)?)
}

/// Writes a few contents whose survival every test proves at its end, as one client.
fn treasure(scene: &Scene, client: usize, label: u64) -> anyhow::Result<()> {
    let session = Session { number: 1, client: scene.clients[client].clone(), recorder: scene.recorder.clone() };
    for (index, size) in [0, 1, 70_000, 3 << 20, 20 << 20].into_iter().enumerate() {
        let header = PutHeader::new(key(&format!("1.2.826.0.9.2.{label}.{index}")), "application/octet-stream");
        let content = Content::draw(label * 100 + index as u64, size).0;
        scene.bed.runtime.block_on(session.put(&header, content))?;
    }
    Ok(())
}

/// A connection to `address` that shows `credentials`: for uploads that break the rules.
async fn channel(address: &str, credentials: &Credentials) -> anyhow::Result<Channel> {
    let config = tls::client_config(credentials, None)?;
    let address = address.to_owned();
    let connector = tower::service_fn(move |_: http::Uri| {
        let (config, address) = (config.clone(), address.clone());
        async move {
            let socket = tokio::net::TcpStream::connect(&address).await?;
            socket.set_nodelay(true)?;
            let name = ServerName::try_from(tls::SERVER_NAME).expect("a valid DNS name");
            let stream = TlsConnector::from(config).connect(name, socket).await?;
            Ok::<_, std::io::Error>(TokioIo::new(stream))
        }
    });
    let endpoint = Endpoint::from_static("http://node.pacsvault.internal");
    endpoint.connect_with_connector(connector).await.context("cannot connect")
}

fn header(key: &ObjectKey) -> v1::PutHeader {
    v1::PutHeader { key: Some(key.into()), ..v1::PutHeader::default() }
}

fn data(len: usize) -> Part {
    Part::Data(Bytes::from(vec![0x5A; len]))
}

/// Sends exactly these parts and ends the stream cleanly.
async fn upload(archive: &mut ArchiveClient<Channel>, parts: Vec<Part>) -> Result<v1::PutResponse, Status> {
    let messages = parts.into_iter().map(|part| v1::PutRequest { part: Some(part) });
    Ok(archive.put(futures::stream::iter(messages)).await?.into_inner())
}

/// The refusal of an upload: its code, its reason for programs, its words for people.
async fn refusal(
    archive: &mut ArchiveClient<Channel>,
    parts: Vec<Part>,
    code: Code,
    words: &[&str],
) -> anyhow::Result<()> {
    let Err(status) = upload(archive, parts).await else { anyhow::bail!("it was stored, but should say {words:?}") };
    anyhow::ensure!(status.code() == code, "{code:?} was expected: {status:?}");
    let details = status.get_error_details();
    let reason = details.error_info().map(|info| info.reason.clone()).unwrap_or_default();
    anyhow::ensure!(reason.starts_with("PV-"), "it has no stable reason: {status:?}");
    says(&format!("{reason} {}", status.message()), words)
}

fn absent(scene: &Scene, key: &ObjectKey) -> anyhow::Result<()> {
    match scene.bed.runtime.block_on(scene.clients[0].lookup(key, None)) {
        Err(fault) if fault.class == Class::NotFound => Ok(()),
        other => anyhow::bail!("{key} should not exist: {other:?}"),
    }
}

#[test]
fn uploads_that_break_their_word_store_nothing() -> anyhow::Result<()> {
    scene()?.run(|scene| {
        let bed = &scene.bed;
        treasure(scene, 1, 1)?;
        let credentials = credentials(&bed.cluster.pki(), "gateway-demo")?;
        let address = bed.cluster.nodes[0].address.clone();
        let bad = key("1.2.826.0.9.66");
        bed.runtime.block_on(async {
            let mut archive = ArchiveClient::new(channel(&address, &credentials).await?);
            let sized = |size_bytes| Part::Header(v1::PutHeader { size_bytes: Some(size_bytes), ..header(&bad) });
            let mismatch = ["PV-SIZE-MISMATCH", "declared", "nothing was stored"];
            let invalid = Code::InvalidArgument;
            refusal(&mut archive, vec![sized(1_000_000), data(999_999)], invalid, &mismatch).await?;
            refusal(&mut archive, vec![sized(100), data(64), data(37)], invalid, &mismatch).await?;
            // Longer than declared by stripes, so that shards of it are on disk already.
            let over = std::iter::once(sized(20 << 20)).chain((0..25).map(|_| data(1 << 20))).collect();
            refusal(&mut archive, over, invalid, &mismatch).await?;
            let lie = v1::PutHeader { digest: Bytes::from(vec![7; 32]), ..header(&bad) };
            let words = ["PV-DIGEST-MISMATCH", "declared digest", "nothing was stored"];
            refusal(&mut archive, vec![Part::Header(lie.clone()), data(5_000)], invalid, &words).await?;
            // Malformed from the start.
            let short = v1::PutHeader { digest: Bytes::from(vec![7; 31]), ..lie };
            refusal(&mut archive, vec![Part::Header(short), data(1)], Code::InvalidArgument, &["digest", "32"]).await?;
            refusal(&mut archive, vec![data(10)], Code::InvalidArgument, &["header", "first"]).await?;
            let twice = vec![Part::Header(header(&bad)), Part::Header(header(&bad))];
            refusal(&mut archive, twice, Code::InvalidArgument, &["header", "once"]).await?;
            refusal(&mut archive, vec![], Code::InvalidArgument, &["header"]).await?;
            let mut nobody = header(&bad);
            nobody.profile = "platinum".to_owned();
            let words = ["PV-PROFILE-NOT-FOUND", "platinum", "available profiles"];
            refusal(&mut archive, vec![Part::Header(nobody), data(1)], Code::FailedPrecondition, &words).await?;
            for (uid, rule) in [("../2", "start with a digit"), ("1.2/3", "characters other than"), ("", "empty")] {
                let mut named = header(&bad);
                let (series, instance) = ("1.2".to_owned(), "1.3".to_owned());
                let name = v1::InstanceName { study: uid.to_owned(), series, instance };
                named.key.as_mut().context("a key")?.name = Some(v1::object_key::Name::Instance(name));
                let words = ["PV-INVALID-ARGUMENT", "study", rule];
                refusal(&mut archive, vec![Part::Header(named), data(1)], Code::InvalidArgument, &words).await?;
            }
            // 18 MiB in one message: above every limit. The connection or the call ends; the node does not.
            let huge = upload(&mut archive, vec![Part::Header(header(&bad)), data(18 << 20)]).await;
            let status = huge.err().context("an oversized message was accepted")?;
            let told = [Code::OutOfRange, Code::ResourceExhausted].contains(&status.code());
            anyhow::ensure!(told && status.message().contains("17825792"), "the limit should be named: {status:?}");
            anyhow::Ok(())
        })?;
        absent(scene, &bad)?;
        scene.check()
    })
}

#[test]
fn clients_that_vanish_in_mid_stream_leave_neither_content_nor_memory() -> anyhow::Result<()> {
    scene()?.run(|scene| {
        let bed = &scene.bed;
        treasure(scene, 1, 2)?;
        let credentials = credentials(&bed.cluster.pki(), "gateway-demo")?;
        let address = bed.cluster.nodes[0].address.clone();
        let bad = key("1.2.826.0.9.67");
        let vanish = |bed: &TestCluster| {
            bed.runtime.block_on(async {
                let mut archive = ArchiveClient::new(channel(&address, &credentials).await?);
                let head = Part::Header(v1::PutHeader { size_bytes: Some(200 << 20), ..header(&bad) });
                let (sender, receiver) = tokio::sync::mpsc::channel(1);
                let messages =
                    futures::stream::unfold(receiver, |mut receiver: tokio::sync::mpsc::Receiver<Part>| async {
                        let part = receiver.recv().await?;
                        Some((v1::PutRequest { part: Some(part) }, receiver))
                    });
                let call = tokio::spawn(async move { archive.put(messages).await });
                sender.send(head).await?;
                for _ in 0..50 {
                    sender.send(data(1 << 20)).await?;
                }
                // Gone without a word: neither the end of the stream nor a cancellation of ours is waited for.
                call.abort();
                drop(sender);
                anyhow::Ok(())
            })
        };
        // The first ones fill pools and caches that are kept on purpose.
        for _ in 0..10 {
            vanish(bed)?;
        }
        std::thread::sleep(Duration::from_secs(1));
        let before = bed.cluster.resident_bytes_max();
        for _ in 0..20 {
            vanish(bed)?;
        }
        // Twenty times 50 MiB were abandoned; allocators keep some of what was freed, but never a large share of that.
        let allowed = before + (160 << 20);
        bed.until(PATIENCE, "the memory of twenty abandoned uploads to be given back", || {
            let now = bed.cluster.resident_bytes_max();
            anyhow::ensure!(now <= allowed, "{} MiB before, {} MiB now", before >> 20, now >> 20);
            Ok(true)
        })?;
        eprintln!("resident: {} MiB before, {} MiB after", before >> 20, bed.cluster.resident_bytes_max() >> 20);
        absent(scene, &bad)?;
        scene.check()
    })
}

#[test]
fn garbage_and_strangers_on_the_port_harm_nobody() -> anyhow::Result<()> {
    scene()?.run(|scene| {
        let bed = &scene.bed;
        treasure(scene, 0, 3)?;
        let address = bed.cluster.nodes[0].address.clone();
        let mut silent = Vec::new();
        for number in 0..40_u8 {
            // Noise, HTTP without TLS, HTTP/2 without TLS, the first bytes of a TLS hello and then nothing.
            let pieces: [&[u8]; 4] = [
                &[number.wrapping_mul(37); 4_096],
                b"GET / HTTP/1.1\r\nHost: node\r\n\r\n",
                b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0",
                &[0x16, 3, 1, 2, 0, 1, 0, 1, 0xFC, 3, 3],
            ];
            let mut socket = TcpStream::connect(&address)?;
            let hello = usize::from(number) % pieces.len();
            // The other side may hang up at any moment.
            let _ = socket.write_all(pieces[hello]);
            if hello == 3 {
                silent.push(socket);
            } else {
                socket.set_read_timeout(Some(Duration::from_secs(10)))?;
                let mut answer = Vec::new();
                let _ = socket.read_to_end(&mut answer);
                anyhow::ensure!(!String::from_utf8_lossy(&answer).contains("200 OK"), "plain HTTP was served");
            }
        }
        // A member of another cluster, by its own CA.
        let other = bed.cluster.dir.join("other");
        Authority::create(&other, wall_now())?;
        bed.cluster.issue(&other, "gateway", "demo")?;
        let peer = TonicPeer::new(credentials(&other, "gateway-demo")?);
        let target = Target { address: address.clone(), name: None };
        let call = async { peer.call(&target, Request::Status, Duration::from_secs(5)).await };
        let fault = bed.runtime.block_on(call).err().context("a stranger was served")?;
        anyhow::ensure!(fault.code == ErrorCode::UntrustedCertificate, "{fault:?}");
        says(&fault.message, &["belongs to cluster", "a ca from the same cluster"])?;
        // An operator may not write shards, a gateway may not administer: it is told which certificate is needed.
        let gateway = credentials(&bed.cluster.pki(), "gateway-demo")?;
        bed.runtime.block_on(async {
            let mut admin = AdminClient::new(channel(&address, &gateway).await?);
            let asked = v1::TransferLeaderRequest { to: 1 };
            let refused = admin.transfer_leader(asked).await.err().context("it was allowed")?;
            anyhow::ensure!(refused.code() == Code::PermissionDenied, "{refused:?}");
            says(refused.message(), &["administer", "operator", "gateway/demo"])
        })?;
        drop(silent);
        scene.check()?;
        anyhow::ensure!(scene.bed.cluster.reap()?.is_empty(), "a node has ended");
        Ok(())
    })
}

#[test]
fn a_stranger_node_is_not_let_in_and_is_told_why() -> anyhow::Result<()> {
    TestCluster::running(TMP, 3, 1)?.run(|bed| {
        let other = bed.cluster.dir.join("other");
        Authority::create(&other, wall_now())?;
        bed.cluster.issue(&other, "node", "z1")?;
        let home = bed.cluster.dir.join("z1");
        std::fs::create_dir_all(&home)?;
        let text = std::fs::read_to_string(&bed.cluster.nodes[0].config)?;
        let free = format!("127.0.0.1:{}", pacsvault_harness::free_ports(1)?[0]);
        let text = text
            .replace("\"a1\"", "\"z1\"")
            .replace("../pki/node-a1", "../other/node-z1")
            .replace("../pki", "../other");
        let text =
            text.replace(&format!("listen = \"{}\"", bed.cluster.nodes[0].address), &format!("listen = \"{free}\""));
        let text: String =
            text.lines().filter(|line| !line.starts_with("ops_listen")).map(|line| format!("{line}\n")).collect();
        std::fs::write(home.join("node.toml"), text)?;
        let log = home.join("node.log");
        let mut child = std::process::Command::new(bed.cluster.bin.join("pacsvault-node"))
            .arg("--config")
            .arg(home.join("node.toml"))
            .stdin(std::process::Stdio::null())
            .stderr(std::fs::File::create(&log)?)
            .spawn()?;
        let told = bed.until(PATIENCE, "the stranger to be told why it is not let in", || {
            let text = std::fs::read_to_string(&log)?;
            Ok(text.contains("belongs to cluster") && text.contains("a CA from the same cluster"))
        });
        child.kill()?;
        child.wait()?;
        if told.is_err() {
            eprintln!("{}", std::fs::read_to_string(&log)?);
        }
        told?;
        anyhow::ensure!(bed.layout()?.nodes.len() == 3, "the stranger is a member");
        bed.until_whole(PATIENCE)
    })
}

#[test]
fn an_impossible_profile_is_refused_with_the_arithmetic() -> anyhow::Result<()> {
    TestCluster::running(TMP, 3, 1)?.run(|bed| {
        let operator = credentials(&bed.cluster.pki(), "operator-admin")?;
        let address = bed.cluster.nodes[0].address.clone();
        bed.runtime.block_on(async {
            let mut catalog = CatalogClient::new(channel(&address, &operator).await?);
            let failures = |sites, nodes| vec![v1::FailureSet { sites, nodes }];
            let profile = |data, parity, contract| v1::Profile {
                name: "dream".to_owned(),
                version: 0,
                code: Some(v1::ErasureCode { data, parity }),
                durability_target: contract,
                minimum_durability: failures(0, 1),
                read_preference: v1::ReadPreference::OwnSite.into(),
            };
            let mut set = async |profile| {
                let set = v1::SetProfile { profile: Some(profile), make_default: true };
                let commands = vec![v1::Command { kind: Some(v1::command::Kind::SetProfile(set)) }];
                match catalog.propose(v1::Proposal { origin: None, commands }).await {
                    Ok(reply) => match reply.into_inner().outcomes.remove(0).kind {
                        Some(v1::outcome::Kind::Rejected(why)) => Ok(format!("{why:?}")),
                        other => anyhow::bail!("an impossible profile was accepted: {other:?}"),
                    },
                    Err(status) => Ok(format!("{:?} {}", status.code(), status.message())),
                }
            };
            // 4+2 over three sites loses 4 of 6 shards with two of them, and needs 4.
            says(
                &set(profile(4, 2, failures(2, 0))).await?,
                &["TargetUnachievable", "4+2", "any 2 sites", "3 sites", "4"],
            )?;
            says(&set(profile(30, 30, failures(1, 0))).await?, &["InvalidArgument", "32"])?;
            says(&set(profile(4, 2, Vec::new())).await?, &["InvalidArgument", "durability_target"])
        })?;
        let layout = bed.layout()?;
        anyhow::ensure!(!layout.profiles.keys().any(|name| name.as_str() == "dream"), "the profile is there");
        Ok(())
    })
}

/// An environment whose wall clock is wrong.
struct Shifted {
    inner: Arc<TokioEnv>,
    millis: i64,
}

impl Env for Shifted {
    fn now(&self) -> MonoTime {
        self.inner.now()
    }

    fn wall(&self) -> WallMillis {
        WallMillis(self.inner.wall().0.saturating_add_signed(self.millis))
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

/// Writes with a coordinator whose clock is `hours` wrong.
fn put_with_clock(
    bed: &TestCluster,
    hours: i64,
    key: &ObjectKey,
    content: &'static [u8],
) -> anyhow::Result<Result<(), RequestError>> {
    let credentials = credentials(&bed.cluster.pki(), "gateway-demo")?;
    let signer = Arc::new(CertificateSigner::new(&credentials)?);
    let principal = credentials.identity().principal().context("a gateway")?;
    let _inside = bed.runtime.enter();
    let env = Arc::new(Shifted { inner: TokioEnv::current(), millis: hours * 3_600_000 });
    let seeds = bed.cluster.nodes.iter().map(|node| Target { address: node.address.clone(), name: None }).collect();
    let mut options = Options::new(principal, seeds);
    options.keys = Keys::load(&bed.cluster.pki().join(KEYRING), credentials.cluster(), wall_now())?;
    let coordinator = Coordinator::new(options, env, Arc::new(TonicPeer::new(credentials)), signer);
    let put = coordinator.put(PutHeader::new(key.clone(), "text/plain"), Bytes::from_static(content));
    Ok(bed.runtime.block_on(put).map(|stored| assert_eq!(stored.receipt.digest, Digest::of(content))))
}

#[test]
fn a_writer_whose_clock_is_wrong_by_hours_is_served_or_told() -> anyhow::Result<()> {
    scene()?.run(|scene| {
        let bed = &scene.bed;
        treasure(scene, 0, 4)?;
        for (number, hours) in [-23, -3, 3, 23].into_iter().enumerate() {
            let key = elsewhere(&format!("1.2.826.0.9.68.{number}"));
            put_with_clock(bed, hours, &key, b"by a wrong clock")?
                .with_context(|| format!("a clock wrong by {hours} h was refused"))?;
            let found = bed.runtime.block_on(scene.clients[0].lookup(&key, None))?;
            anyhow::ensure!(found.commit.size_bytes == 16, "{found:?}");
        }
        // Beyond the write window its shards may be swept as orphans; far ahead, they would be kept for ever. Nothing is
        // acknowledged, and the message names the clock.
        for (hours, late) in [(-25, key("1.2.826.0.9.69.1")), (30, key("1.2.826.0.9.69.2"))] {
            let fault = put_with_clock(bed, hours, &late, b"too late")?.err();
            let fault = fault.with_context(|| format!("a clock wrong by {hours} h was served"))?;
            anyhow::ensure!(fault.class == Class::Reject, "{fault:?}");
            says(&fault.message, &["retry the write", "writer's clock"])?;
            absent(scene, &late)?;
        }
        scene.check()
    })
}

#[test]
fn a_node_whose_clock_is_wrong_by_hours_costs_nothing() -> anyhow::Result<()> {
    let library = libfaketime()?.display().to_string();
    let mut bed = TestCluster::prepared(TMP, 3, 1)?;
    for (node, offset) in bed.cluster.nodes.iter_mut().zip(["+5h", "-5h", "+0"]) {
        let variables = [("LD_PRELOAD", library.as_str()), ("FAKETIME", offset), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")];
        node.environment = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    }
    bed.cluster.start(|_| true)?;
    bed.form()?;
    Scene::of(bed)?.run(|scene| {
        treasure(scene, 0, 5)?;
        treasure(scene, 1, 6)?;
        // Leadership moves from clock to clock; time in the log never goes back.
        for round in 0..3 {
            let (_, leader) = scene.bed.leader()?;
            scene.bed.cluster.kill(|node| node.name == leader)?;
            scene.bed.until(PATIENCE, "another leader", || Ok(scene.bed.leader()?.1 != leader))?;
            scene.bed.cluster.start(|_| true)?;
            scene.bed.until_whole(PATIENCE)?;
            treasure(scene, 0, 7 + round)?;
        }
        scene.settle()
    })
}
