//! Tests gateways that are running but cannot do their work, and gateways that disappear.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, ensure};
use pacsvault_harness::{ALLOW_UNLISTED, Gateway, free_ports, output};
use pacsvault_model::ids::WallMillis;
use pacsvault_runtime::wall_now;
use pacsvault_security::{Authority, Role, pki::CertificateRequest};
use pacsvault_testkit::{
    Operator, TestCluster, WAIT_TIMEOUT,
    assertions::ensure_contains,
    health::{find_check, wait_for_check, wait_for_report},
    python,
};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
const NAME: &str = "demo@tested";
const ALL_REQUESTS: &str = "c_store stow qido wado s3";
const DAY_MILLIS: u64 = 86_400_000;

/// A gateway that has its own copies of the certificate and the keyring.
struct TestedGateway {
    process: Gateway,
    dir: PathBuf,
    /// The JSON output of `pacsvault access key create`.
    access_key: String,
}

impl TestedGateway {
    fn start(cluster: &TestCluster, keyring: &str) -> anyhow::Result<Self> {
        let s3 = format!("[s3]\nlisten = \"127.0.0.1:{}\"", free_ports(1)?[0]);
        let mut process = Gateway::start(&cluster.processes, "gateway", &s3, ALLOW_UNLISTED)?;
        process.signal("TERM")?;
        process.wait_for_exit(WAIT_TIMEOUT)?;
        // The last gateway is reported after its shutdown, until one with any name replaces it.
        wait_for_check(cluster, "gateways", "critical")?;
        let config = fs::read_to_string(&process.config_path)?.replace("../pki/", "");
        fs::write(
            &process.config_path,
            format!("instance_name = \"tested\"\n{config}"),
        )?;
        let mut gateway = Self {
            process,
            dir: cluster.processes.dir.join("gateway"),
            access_key: admin(cluster, "access key create pacs --json")?,
        };
        gateway.install_files(cluster, keyring)?;
        gateway.process.spawn()?;
        gateway.wait_for_readiness(cluster, 200, "ready\n")?;
        Ok(gateway)
    }

    fn install_files(&self, cluster: &TestCluster, keyring: &str) -> anyhow::Result<()> {
        for name in ["ca.pem", "gateway-demo.pem", "gateway-demo.key"] {
            fs::copy(cluster.processes.pki_dir().join(name), self.dir.join(name))?;
        }
        fs::copy(
            cluster.processes.dir.join(keyring),
            self.dir.join("keyring.toml"),
        )?;
        Ok(())
    }

    fn wait_for_readiness(
        &self,
        cluster: &TestCluster,
        status: u16,
        text: &str,
    ) -> anyhow::Result<()> {
        cluster.wait_until(WAIT_TIMEOUT, "the expected readiness", || {
            let response = self.process.probe("/readyz")?;
            ensure!(
                response.0 == status && response.1.contains(text),
                "{response:?}"
            );
            Ok(true)
        })
    }

    /// Checks that `requests` fail in time with `cause`, or succeed if it is `none`.
    fn check_requests(&self, requests: &str, cause: &str) -> anyhow::Result<()> {
        let mut command = Command::new(python()?);
        command
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/gateway_requests.py"))
            .arg(&self.process.config_path)
            .args([self.access_key.as_str(), cause])
            .args(requests.split(' '));
        eprint!("{}", output(&mut command)?);
        Ok(())
    }
}

fn run(cluster: &TestCluster, mut command: Command, arguments: &str) -> anyhow::Result<String> {
    output(
        command
            .current_dir(&cluster.processes.dir)
            .args(arguments.split(' ')),
    )
}

fn admin(cluster: &TestCluster, arguments: &str) -> anyhow::Result<String> {
    run(cluster, cluster.processes.admin(), arguments)
}

fn ensure_fails(result: anyhow::Result<String>, fragments: &[&str]) -> anyhow::Result<()> {
    let error = result.err().context("the command succeeded")?;
    ensure_contains(&format!("{error:#}"), fragments)
}

fn wait_for_finding(cluster: &TestCluster, check: &str, text: &str) -> anyhow::Result<()> {
    wait_for_report(cluster, text, |report| {
        find_check(report, check).is_ok_and(|check| check.to_string().contains(text))
    })
    .map(drop)
}

/// One gateway misses a key rotation. Later, the nodes lose the new generation.
#[test]
fn outdated_keyring_never_causes_a_silently_wrong_result() -> anyhow::Result<()> {
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    let dir = cluster.processes.dir.clone();
    fs::copy(dir.join("pki/keyring.toml"), dir.join("old.toml"))?;
    admin(&cluster, "security key rotate")?;
    fs::copy(dir.join("pki/keyring.toml"), dir.join("new.toml"))?;
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    cluster.run(|cluster| {
        cluster.wait_until(WAIT_TIMEOUT, "the activation", || {
            Ok(cluster.layout()?.key_generation == 2)
        })?;
        let mut gateway = TestedGateway::start(cluster, "old.toml")?;
        wait_for_finding(
            cluster,
            "keyrings",
            &format!("{NAME} lacks key generation 2"),
        )?;
        gateway.check_requests("c_store", "none")?;
        let retire = "security key retire --keyring new.toml";
        ensure_fails(admin(cluster, retire), &[NAME, "uses generation 1"])?;
        // The command fails until the leader has rewrapped the keys.
        cluster.wait_until(WAIT_TIMEOUT, "the retirement", || {
            admin(cluster, &format!("{retire} --force")).map(|_| true)
        })?;

        let put = "object put pki/ca.pem --study 1.9 --name late --keyring";
        let put_with = |keyring| {
            run(
                cluster,
                cluster.processes.client(),
                &format!("{put} {keyring}"),
            )
        };
        ensure_fails(put_with("old.toml"), &["has been retired"])?;
        gateway.wait_for_readiness(cluster, 503, "has been retired")?;
        gateway.check_requests("c_store stow wado s3", "PV-KEYS-UNAVAILABLE")?;
        wait_for_check(cluster, "keyrings", "critical")?;
        gateway.install_files(cluster, "new.toml")?;

        fs::create_dir(dir.join("foreign"))?;
        fs::copy(dir.join("pki/ca.pem"), dir.join("foreign/ca.pem"))?;
        fs::write(dir.join("foreign/root"), "7".repeat(64))?;
        admin(
            cluster,
            "security key import foreign/root --generations 2 --keyring foreign/keyring.toml",
        )?;
        ensure_fails(put_with("foreign/keyring.toml"), &["same root key"])?;

        gateway.wait_for_readiness(cluster, 200, "ready\n")?;
        gateway.check_requests(ALL_REQUESTS, "none")?;

        gateway.process.kill()?;
        fs::copy(dir.join("old.toml"), dir.join("pki/keyring.toml"))?;
        cluster.restart_with_keyring("old.toml")?;
        ensure_fails(
            admin(cluster, "find PatientID=P1"),
            &["key generation 2 is required"],
        )?;
        wait_for_finding(
            cluster,
            "keyrings",
            "keyring of node a1 uses key generation 1",
        )?;
        ensure_fails(
            admin(cluster, retire),
            &[&format!("{NAME} does not respond")],
        )
    })
}

fn start_with_isolation_period(max_duration: &str) -> anyhow::Result<TestCluster> {
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    cluster
        .processes
        .add_settings(&format!("[isolation]\nmax_duration = {max_duration}\n"));
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    Ok(cluster)
}

#[test]
fn isolated_gateway_is_ready_until_the_period_ends() -> anyhow::Result<()> {
    start_with_isolation_period("\"45s\"")?.run(|cluster| {
        let gateway = TestedGateway::start(cluster, "pki/keyring.toml")?;
        gateway.check_requests("c_store", "none")?;
        cluster.processes.signal("STOP", |node| node.site != "a")?;
        gateway.wait_for_readiness(cluster, 200, "PV-SITE-ISOLATED")?;
        ensure!(gateway.process.probe("/readyz/store")?.0 == 503);
        gateway.check_requests("qido", "none")?;
        gateway.check_requests("c_store stow s3", "isolated")?;
        gateway.wait_for_readiness(cluster, 503, "PV-SITE-ISOLATED")?;
        gateway.check_requests("qido wado", "PV-ISOLATION-EXPIRED")?;
        cluster.processes.signal("CONT", |_| true)?;
        gateway.wait_for_readiness(cluster, 200, "ready\n")?;
        gateway.check_requests(ALL_REQUESTS, "none")
    })
}

/// The gateway's site is cut off, its certificate expires, and finally its host is lost.
#[test]
fn gateway_that_cannot_work_is_reported() -> anyhow::Result<()> {
    start_with_isolation_period("0")?.run(|cluster| {
        let mut gateway = TestedGateway::start(cluster, "pki/keyring.toml")?;
        gateway.check_requests("c_store", "none")?;
        wait_for_finding(cluster, "gateways", "All registered gateways are ready")?;

        // Stopped processes neither respond nor close their connections, as behind a failed link.
        cluster.processes.signal("STOP", |node| node.site != "a")?;
        gateway.wait_for_readiness(cluster, 503, "PV-NO-LEADER")?;
        gateway.check_requests(ALL_REQUESTS, "leader")?;
        ensure_contains(
            &gateway.process.probe("/metrics")?.1,
            &[
                "pacsvault_gateway_ready 0",
                "rejected_instances_total{peer=\"other\"} 2",
            ],
        )?;
        cluster.processes.signal("CONT", |_| true)?;
        gateway.wait_for_readiness(cluster, 200, "ready\n")?;

        gateway.process.kill()?;
        let expiring =
            Authority::open(&cluster.processes.pki_dir())?.certify(&CertificateRequest {
                role: Role::Gateway,
                name: "demo",
                hosts: &[],
                now: WallMillis(wall_now().0 - DAY_MILLIS + 12_000),
                days: 1,
            })?;
        fs::write(
            gateway.dir.join("gateway-demo.pem"),
            &expiring.certificate_pem,
        )?;
        fs::write(gateway.dir.join("gateway-demo.key"), &expiring.key_pem)?;
        gateway.process.spawn()?;
        gateway.wait_for_readiness(cluster, 503, "PV-CERTIFICATE-EXPIRED")?;
        gateway.check_requests(ALL_REQUESTS, "expired")?;
        gateway.install_files(cluster, "pki/keyring.toml")?;
        gateway.wait_for_readiness(cluster, 200, "ready\n")?;
        gateway.check_requests(ALL_REQUESTS, "none")?;

        gateway.process.kill()?;
        cluster.restart_with_keyring("pki/keyring.toml")?;
        wait_for_check(cluster, "gateways", "critical")?;
        ensure_contains(&admin(cluster, "gateway list")?, &[NAME])?;
        admin(cluster, &format!("gateway forget {NAME}"))?;
        wait_for_check(cluster, "gateways", "ok").map(drop)
    })
}

#[test]
fn association_opened_during_the_shutdown_delay_finishes() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        let mut gateway = Gateway::prepare(&cluster.processes, "gateway", "")?;
        cluster.processes.configure(ALLOW_UNLISTED)?;
        let config = fs::read_to_string(&gateway.config_path)?;
        fs::write(
            &gateway.config_path,
            format!("shutdown_delay = '8s'\nshutdown_timeout = '10m'\n{config}"),
        )?;
        gateway.spawn()?;
        cluster.wait_until(WAIT_TIMEOUT, "the gateway to start", || {
            Ok(gateway.probe("/livez").is_ok())
        })?;
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/gateway_shutdown.py");
        let pid = gateway.pid().context("the gateway is not running")?;
        output(
            Command::new(python()?)
                .arg(script)
                .arg(pid.to_string())
                .arg(gateway.dicom_port.to_string())
                .arg(&gateway.ops),
        )?;
        ensure!(gateway.wait_for_exit(WAIT_TIMEOUT)?.success());
        Ok(())
    })
}
