//! Tests the conditions under which a node must not start: wrong certificates, configuration
//! errors, foreign or unmounted disks, and ports or directories that are in use. The tests check
//! that each error states its cause and, in many cases, the remedy.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use pacsvault_harness::{Gateway, output};
use pacsvault_runtime::wall_now;
use pacsvault_security::Authority;
use pacsvault_testkit::{
    TestCluster, WAIT_TIMEOUT,
    assertions::{ensure_contains, expect_startup_failure},
};
use rcgen::{
    CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair, KeyUsagePurpose, SanType,
};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");

fn stopped_node() -> anyhow::Result<TestCluster> {
    let mut cluster = TestCluster::start(TMP, 1, 1)?;
    cluster.processes.stop(WAIT_TIMEOUT, |_| true)?;
    Ok(cluster)
}

/// Writes a copy of the first node's configuration with `from` replaced by `to`, and returns its
/// path. In `to`, `../` is the cluster's directory.
fn write_modified_config(cluster: &TestCluster, from: &str, to: &str) -> anyhow::Result<PathBuf> {
    let config = &cluster.processes.nodes[0].config_path;
    let text = fs::read_to_string(config)?;
    anyhow::ensure!(
        text.contains(from),
        "the configuration has no {from:?}:\n{text}"
    );
    let path = config.with_file_name("changed.toml");
    fs::write(&path, text.replace(from, &to.replace("../", "../../../")))?;
    Ok(path)
}

fn expect_config_error(
    cluster: &TestCluster,
    from: &str,
    to: &str,
    expected: &[&str],
) -> anyhow::Result<()> {
    ensure_contains(
        &expect_startup_failure(
            &cluster.processes.bin_dir,
            &write_modified_config(cluster, from, to)?,
        )?,
        expected,
    )
}

/// Issues a certificate with an arbitrary identity URI from the CA in `pki`.
fn issue_with_identity(pki: &Path, uri: &str, stem: &str) -> anyhow::Result<()> {
    let ca_key = KeyPair::from_pem(&fs::read_to_string(pki.join("ca.key"))?)?;
    let issuer = Issuer::from_ca_cert_pem(&fs::read_to_string(pki.join("ca.pem"))?, &ca_key)?;
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![SanType::URI(uri.to_owned().try_into()?)];
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ClientAuth,
        ExtendedKeyUsagePurpose::ServerAuth,
    ];
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    fs::write(
        pki.join(format!("{stem}.pem")),
        params.signed_by(&key, &issuer)?.pem(),
    )?;
    Ok(fs::write(
        pki.join(format!("{stem}.key")),
        key.serialize_pem(),
    )?)
}

#[test]
fn wrong_certificate_prevents_startup() -> anyhow::Result<()> {
    stopped_node()?.run(|cluster| {
        let other_pki = cluster.processes.dir.join("other");
        Authority::create(&other_pki, wall_now())?;
        cluster
            .processes
            .issue_certificate(&other_pki, "node", "a1")?;
        // The CA of another cluster with this cluster's node certificate, and the reverse.
        let expected = ["belongs to cluster", "a ca from the same cluster"];
        expect_config_error(cluster, "node/ca.pem", "../other/ca.pem", &expected)?;
        expect_config_error(cluster, "node/host.", "../other/node-a1.", &expected)?;
        // A node certificate in place of the CA certificate, a missing file, and the key of another
        // certificate.
        expect_config_error(
            cluster,
            "node/ca.pem",
            "../pki/node-a1.pem",
            &["not a node or client certificate"],
        )?;
        expect_config_error(
            cluster,
            "node/ca.pem",
            "../pki/none.pem",
            &["none.pem", "check the path"],
        )?;
        expect_config_error(
            cluster,
            "node/host.key",
            "../other/node-a1.key",
            &["private key does not match"],
        )?;
        // Certificates with the wrong role.
        expect_config_error(
            cluster,
            "node/host.",
            "../pki/operator-admin.",
            &["requires a node certificate", "operator"],
        )?;
        let cluster_id = Authority::open(&cluster.processes.pki_dir())?.cluster();
        issue_with_identity(
            &cluster.processes.pki_dir(),
            &format!("pacsvault://{cluster_id}/janitor/a1"),
            "janitor-a1",
        )?;
        expect_config_error(
            cluster,
            "node/host.",
            "../pki/janitor-a1.",
            &["janitor", "the role node, gateway, operator"],
        )?;
        // A forged identity, which names this cluster but is signed by another CA.
        issue_with_identity(
            &other_pki,
            &format!("pacsvault://{cluster_id}/node/a1"),
            "forged-a1",
        )?;
        expect_config_error(
            cluster,
            "node/host.",
            "../other/forged-a1.",
            &["not signed by this cluster's ca", "check that ca.pem"],
        )?;
        // A certificate with the correct role but the name of another node.
        cluster
            .processes
            .issue_certificate(&cluster.processes.pki_dir(), "node", "b9")?;
        expect_config_error(
            cluster,
            "node/host.",
            "../pki/node-b9.",
            &["is for node b9", "use the certificate of a1"],
        )
    })
}

#[test]
fn configuration_error_is_reported_with_its_location() -> anyhow::Result<()> {
    stopped_node()?.run(|cluster| {
        expect_config_error(
            cluster,
            "site = ",
            "sight = ",
            &["sight", "line 9", "unknown field"],
        )?;
        expect_config_error(
            cluster,
            "capacity = ",
            "capacty = ",
            &["capacty", "unknown field"],
        )?;
        expect_config_error(
            cluster,
            "16GiB",
            "16 bananas",
            &["capacity = ", "bananas", "TiB", "line 17"],
        )?;
        expect_config_error(
            cluster,
            "\"127.0.0.1:",
            "\"127.0.0.1.",
            &["127.0.0.1.", "line 5"],
        )?;
        let missing = cluster.processes.dir.join("nowhere/node.toml");
        fs::create_dir_all(missing.parent().unwrap_or(Path::new("/")))?;
        ensure_contains(
            &expect_startup_failure(&cluster.processes.bin_dir, &missing)?,
            &["cannot read configuration", "nowhere/node.toml"],
        )
    })
}

#[test]
fn foreign_disk_is_rejected_without_modification() -> anyhow::Result<()> {
    TestCluster::prepare(TMP, 2, 1)?.run(|cluster| {
        cluster.processes.start(|_| true)?;
        cluster.initialize()?;
        cluster.processes.stop(WAIT_TIMEOUT, |_| true)?;
        let node_dirs: Vec<PathBuf> = cluster
            .processes
            .nodes
            .iter()
            .map(|node| node.dir.clone())
            .collect();
        let volume_dir = node_dirs[0].join("volume");
        let moved_dir = node_dirs[0].join("aside");
        let startup_error = |cluster: &TestCluster| {
            expect_startup_failure(
                &cluster.processes.bin_dir,
                &cluster.processes.nodes[0].config_path,
            )
        };

        // The disk of another node of the same cluster.
        fs::rename(&volume_dir, &moved_dir)?;
        fs::rename(node_dirs[1].join("volume"), &volume_dir)?;
        cluster.processes.start(|node| node.name == "a1")?;
        cluster.wait_until(WAIT_TIMEOUT, "the node to run without the disk", || {
            let log = fs::read_to_string(&cluster.processes.nodes[0].log_path)?;
            Ok(log.contains("runs without volume") && log.contains("belongs to node b1"))
        })?;
        cluster.processes.kill(|_| true)?;
        fs::rename(&volume_dir, node_dirs[1].join("volume"))?;

        // A new volume path that contains unrelated files.
        fs::rename(&moved_dir, &volume_dir)?;
        let text = fs::read_to_string(&cluster.processes.nodes[0].config_path)?;
        fs::create_dir(node_dirs[0].join("letters"))?;
        fs::write(node_dirs[0].join("letters/mother.txt"), "dear")?;
        fs::write(
            &cluster.processes.nodes[0].config_path,
            format!("{text}\n[[volumes]]\npath = \"../../letters\"\n"),
        )?;
        ensure_contains(
            &startup_error(cluster)?,
            &["letters", "mother.txt", "specify an empty directory"],
        )?;
        anyhow::ensure!(
            fs::read_to_string(node_dirs[0].join("letters/mother.txt"))? == "dear",
            "an unrelated file was modified"
        );
        fs::write(&cluster.processes.nodes[0].config_path, text)?;

        // The identity file is missing, but the node's data still exists.
        fs::rename(
            node_dirs[0].join("data/identity.toml"),
            node_dirs[0].join("identity.aside"),
        )?;
        ensure_contains(
            &startup_error(cluster)?,
            &["identity.toml", "--reset-replica"],
        )?;
        fs::rename(
            node_dirs[0].join("identity.aside"),
            node_dirs[0].join("data/identity.toml"),
        )?;

        // With everything restored, the cluster starts normally.
        cluster.processes.start(|_| true)?;
        cluster.wait_until_ready(WAIT_TIMEOUT)
    })
}

#[test]
fn volume_of_another_cluster_is_rejected() -> anyhow::Result<()> {
    stopped_node()?.run(|cluster| {
        // Another cluster, whose node has the same name.
        let other_pki = cluster.processes.dir.join("other");
        Authority::create(&other_pki, wall_now())?;
        cluster
            .processes
            .issue_certificate(&other_pki, "node", "a1")?;
        let text = fs::read_to_string(&cluster.processes.nodes[0].config_path)?;
        let path = cluster.processes.nodes[0]
            .config_path
            .with_file_name("foreign.toml");
        let text = text
            .replace("node/ca.", "../../../other/ca.")
            .replace("node/host.", "../../../other/node-a1.");
        fs::write(&path, text.replace("/data\"", "/foreign-data\""))?;
        ensure_contains(
            &expect_startup_failure(&cluster.processes.bin_dir, &path)?,
            &["belongs to node a1 of cluster", "not to this node"],
        )?;
        // The data directory of another cluster is rejected too.
        fs::write(&path, text)?;
        ensure_contains(
            &expect_startup_failure(&cluster.processes.bin_dir, &path)?,
            &[
                "identity.toml belongs to node a1 of cluster",
                "check data_dir",
            ],
        )
    })
}

#[test]
fn port_or_directory_in_use_prevents_startup() -> anyhow::Result<()> {
    TestCluster::prepare(TMP, 1, 1)?.run(|cluster| {
        cluster.processes.start(|_| true)?;
        cluster.initialize()?;
        let node = &cluster.processes.nodes[0];
        let text = fs::read_to_string(&node.config_path)?;
        let path = node.config_path.with_file_name("second.toml");
        let with_other_data = |text: &str| text.replace("/data\"", "/data-two\"");
        // The same port with different directories.
        fs::write(
            &path,
            with_other_data(&text).replace("/volume\"", "/volume-two\""),
        )?;
        ensure_contains(
            &expect_startup_failure(&cluster.processes.bin_dir, &path)?,
            &["cannot listen on", &node.address, "in use"],
        )?;
        // The same directories with different ports.
        let free_address = format!("127.0.0.1:{}", pacsvault_harness::free_ports(1)?[0]);
        let text = text
            .replace(&node.address, &free_address)
            .replace(&node.ops, "127.0.0.1:2");
        fs::write(&path, with_other_data(&text))?;
        ensure_contains(
            &expect_startup_failure(&cluster.processes.bin_dir, &path)?,
            &["was formatted for another data directory"],
        )?;
        fs::copy(
            node.dir.join("data/identity.toml"),
            node.dir.join("data-two/identity.toml"),
        )?;
        ensure_contains(
            &expect_startup_failure(&cluster.processes.bin_dir, &path)?,
            &["another process", "volume"],
        )?;
        fs::write(&path, text)?;
        ensure_contains(
            &expect_startup_failure(&cluster.processes.bin_dir, &path)?,
            &["data directory", "another process"],
        )?;
        // The running node is unaffected.
        cluster.wait_until_ready(WAIT_TIMEOUT)
    })
}

#[test]
fn node_reports_failed_optional_components_instead_of_stopping() -> anyhow::Result<()> {
    TestCluster::prepare(TMP, 1, 1)?.run(|cluster| {
        cluster.processes.start(|_| true)?;
        cluster.initialize()?;
        cluster.processes.kill(|_| true)?;
        cluster
            .processes
            .append_config("[console]\ntoken_file = \"absent.token\"\n")?;
        let data_dir = cluster.processes.nodes[0].dir.join("data");
        for name in ["isolation", "site-cache"] {
            let path = data_dir.join(name);
            if path.exists() {
                fs::remove_dir_all(&path)?;
            }
            std::os::unix::fs::symlink("unmounted", path)?;
        }
        cluster.processes.start(|_| true)?;
        cluster.wait_until_ready(WAIT_TIMEOUT)?;
        let status = cluster
            .processes
            .admin()
            .args(["status", "--json"])
            .output()?;
        ensure_contains(
            &String::from_utf8(status.stdout)?,
            &[
                "PV-COMPONENT-FAILED",
                "absent.token",
                "data/isolation",
                "data/site-cache",
            ],
        )
    })
}

#[test]
fn check_config_finds_a_typo_without_certificates() -> anyhow::Result<()> {
    let cluster = stopped_node()?;
    let processes = &cluster.processes;
    let gateway = Gateway::prepare(processes, "gateway", "")?;
    fs::remove_dir_all(processes.pki_dir())?;
    fs::remove_dir_all(processes.nodes[0].keys_dir())?;
    for (binary, config) in [
        ("pacsvault-node", &processes.nodes[0].config_path),
        ("pacsvault-gateway", &gateway.config_path),
    ] {
        let mut command = Command::new(processes.bin_dir.join(binary));
        command.arg("--check-config").arg("--config").arg(config);
        ensure_contains(&output(&mut command)?, &["settings are valid"])?;
        let text = fs::read_to_string(config)?;
        fs::write(config, format!("misspelled = 1\n{text}"))?;
        let error = output(&mut command).expect_err("the setting is unknown");
        ensure_contains(&format!("{error:#}"), &["misspelled"])?;
    }
    Ok(())
}
