//! Attacks the DIMSE endpoint of a gateway, and tests `pacsvault security check`. The attacks are
//! implemented in `tests/tools/security_dimse.py`.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, ensure};
use pacsvault_harness::{ALLOW_UNLISTED, Cluster, Gateway, free_ports, output};
use pacsvault_testkit::{TestCluster, WAIT_TIMEOUT, assertions::ensure_contains, python};
use serde_json::Value;

const TMP: &str = env!("CARGO_TARGET_TMPDIR");

/// A gateway with the peers that the script expects.
struct Target<'a> {
    cluster: &'a Cluster,
    gateway: Gateway,
    tls_port: u16,
}

impl<'a> Target<'a> {
    fn start(cluster: &'a Cluster) -> anyhow::Result<Self> {
        issue_modality_certificates(&cluster.dir)?;
        let ports = free_ports(2)?;
        let tls_port = ports[0];
        let closed_port = ports[1];
        let dicom = format!(
            r#"
            listen_tls = "127.0.0.1:{tls_port}"
            trusted_proxies = ["127.0.0.9"]
            tls.cert = "../pki/node-server.pem"
            tls.key = "../pki/node-server.key"
            tls.client_ca = "../modalities.pem"
            "#
        );
        let peers = format!(
            r#"
            [peers.MAIN]
            certificate_name = "main.example.org"
            allow = ["retrieve"]

            [peers.CLINIC]
            certificate_name = "clinic.example.org"
            allow = ["store", "retrieve"]
            tenant = "clinic"

            [peers.VIEWER]
            source_addresses = ["127.0.0.2"]
            allow = ["store", "commit", "retrieve"]

            [peers.COMMITTER]
            source_addresses = ["127.0.0.1"]
            address = "127.0.0.1:{closed_port}"
            allow = ["commit"]

            [peers.IMPOSTOR]
            source_addresses = ["127.0.0.5"]
            allow = ["store"]

            [peers.PROXIED]
            source_addresses = ["10.1.7.11"]
            allow = ["store"]
            "#
        );
        Ok(Self {
            cluster,
            gateway: Gateway::start(cluster, "gateway", &dicom, &peers)?,
            tls_port,
        })
    }

    fn attack(&self, case: &str) -> anyhow::Result<()> {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/security_dimse.py");
        let ports = [self.gateway.dicom_port, self.tls_port].map(|port| port.to_string());
        let mut command = Command::new(python()?);
        command
            .arg(script)
            .arg(case)
            .args(ports)
            .arg(&self.cluster.dir);
        output(&mut command).map(drop)
    }

    fn admin(&self, arguments: &str) -> anyhow::Result<String> {
        output(self.cluster.admin().args(arguments.split(' ')))
    }

    /// Returns the number of stored storage commitment requests whose names start with `prefix`.
    fn pending_requests(&self, prefix: &str) -> anyhow::Result<usize> {
        match self.admin(&format!("ls @dicom-commitments/{prefix} --json")) {
            Ok(listing) => Ok(listing.lines().count()),
            Err(error) if format!("{error:#}").contains("PV-NOT-FOUND") => Ok(0),
            Err(error) => Err(error),
        }
    }
}

fn with_target(test: impl FnOnce(&Target<'_>) -> anyhow::Result<()>) -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 1)?.run(|cluster| test(&Target::start(&cluster.processes)?))
}

/// Creates the CA `modalities.pem`, and the client certificates `main.pem` and `clinic.pem`.
fn issue_modality_certificates(dir: &Path) -> anyhow::Result<()> {
    let issue = |name: &str, options: &str| {
        let arguments = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj \
             /CN={name} -keyout {name}.key -out {name}.pem {options}"
        );
        let mut command = Command::new("openssl");
        output(command.current_dir(dir).args(arguments.split_whitespace()))
    };
    issue("modalities", "")?;
    for name in ["main", "clinic"] {
        let options = format!(
            "-CA modalities.pem -CAkey modalities.key -addext basicConstraints=CA:FALSE -addext \
             subjectAltName=DNS:{name}.example.org"
        );
        issue(name, &options)?;
    }
    Ok(())
}

/// The attacks share a gateway. The last one stores a storage commitment request, so it must follow
/// the one that expects none.
#[test]
fn dimse_endpoint_withstands_hostile_peers() -> anyhow::Result<()> {
    with_target(|target| {
        unlisted_ae_title_is_rejected_with_a_remedy(target).context("unlisted AE title")?;
        peer_is_limited_to_its_addresses_and_operations(target)
            .context("address and operations")?;
        certificate_cannot_use_the_ae_title_of_another_peer(target).context("certificate")?;
        proxy_header_is_accepted_only_from_a_trusted_proxy(target).context("PROXY header")?;
        oversized_commitment_request_is_not_stored(target)
            .context("oversized commitment request")?;
        reused_uids_cannot_amplify_a_lookup(target).context("reused UIDs")?;
        commitment_does_not_confirm_the_instance_of_another_sender(target)
            .context("commitment for another sender")
    })
}

/// An unknown system connects to a gateway with default settings, in order to store instances under
/// the UIDs of an existing study.
fn unlisted_ae_title_is_rejected_with_a_remedy(target: &Target<'_>) -> anyhow::Result<()> {
    target.attack("unlisted_ae_title")?;
    ensure_contains(
        &fs::read_to_string(&target.gateway.log_path)?,
        &["`pacsvault gateway peer add 'STRANGER' --source-addresses 127.0.0.4 --allow store`"],
    )?;
    let description = "the rejection to be audited";
    target.cluster.wait_until(WAIT_TIMEOUT, description, || {
        let records = target.admin("security audit show --json")?;
        let mut records = records.lines();
        Ok(records.any(|line| line.contains("ae/STRANGER") && line.contains("127.0.0.4")))
    })
}

/// A host on the network claims the AE title of a workstation and retrieves images. A peer that is
/// configured only for storage commitment tries to query and retrieve.
fn peer_is_limited_to_its_addresses_and_operations(target: &Target<'_>) -> anyhow::Result<()> {
    target.attack("ae_title_from_another_address")
}

/// A modality presents its own valid certificate together with the AE title of a peer in another
/// tenant, and retrieves that tenant's images.
fn certificate_cannot_use_the_ae_title_of_another_peer(target: &Target<'_>) -> anyhow::Result<()> {
    target.admin("access grant gateway/demo reader writer --tenant clinic")?;
    target.attack("certificate_of_another_peer")
}

/// A host sends a PROXY protocol header that names the address of a modality, either directly or
/// through the trusted proxy.
fn proxy_header_is_accepted_only_from_a_trusted_proxy(target: &Target<'_>) -> anyhow::Result<()> {
    target.attack("proxy_protocol")
}

/// A peer sends storage commitment requests with millions of items and disconnects. If they were
/// stored, every gateway would load them again after each restart.
fn oversized_commitment_request_is_not_stored(target: &Target<'_>) -> anyhow::Result<()> {
    target.attack("oversized_commitment_requests")?;
    ensure!(target.pending_requests("")? == 0, "a request was stored");
    Ok(())
}

/// A peer stores many instances with one SOP Instance UID and then repeats that UID in a request,
/// so that the lookup would return far more records than the gateway has reserved memory for.
fn reused_uids_cannot_amplify_a_lookup(target: &Target<'_>) -> anyhow::Result<()> {
    target.attack("reused_uids")
}

/// A peer stores its own content under the UID that a modality is about to use. If the gateway
/// confirmed that instance, the modality would delete the only copy of the genuine image.
fn commitment_does_not_confirm_the_instance_of_another_sender(
    target: &Target<'_>,
) -> anyhow::Result<()> {
    target.attack("commitment_for_another_sender")?;
    ensure_contains(
        &fs::read_to_string(&target.gateway.log_path)?,
        &["ae/IMPOSTOR", "commitment_senders"],
    )
}

/// A peer keeps sending valid storage commitment requests and never accepts their reports, in order
/// to fill the cluster and to delay the reports of other peers.
#[test]
fn undelivered_commitment_requests_are_bounded_per_peer() -> anyhow::Result<()> {
    with_target(|target| {
        // A gateway must be able to delete a finished request without the right to delete studies.
        target.admin("access revoke gateway/* curator")?;
        target.attack("too_many_commitment_requests")?;
        ensure!(target.pending_requests("COMMITTER/")? == 7);
        let description = "the finished request to be deleted";
        target.cluster.wait_until(WAIT_TIMEOUT, description, || {
            Ok(target.pending_requests("VIEWER/")? == 0)
        })
    })
}

/// Runs `pacsvault security check`, and returns its exit code and its report.
fn security_check(cluster: &Cluster, arguments: &[&str]) -> anyhow::Result<(Option<i32>, Value)> {
    let mut command = cluster.admin();
    command
        .args(["security", "check", "--json"])
        .args(arguments);
    let result = command.output()?;
    let report = serde_json::from_slice(&result.stdout)
        .with_context(|| String::from_utf8_lossy(&result.stderr).into_owned())?;
    Ok((result.status.code(), report))
}

/// Returns one field of each element of `list`.
fn column<'a>(list: &'a Value, field: &str) -> Vec<&'a str> {
    let elements = list.as_array().into_iter().flatten();
    elements.filter_map(|row| row[field].as_str()).collect()
}

/// A cluster lets every AE title read and write, and its operators receive no warning.
#[test]
fn security_check_reports_weak_settings_until_they_are_corrected() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        let cluster = &cluster.processes;
        let _gateway = Gateway::start(cluster, "gateway", "", ALLOW_UNLISTED)?;
        let wait_for_gateway = |is_weak: bool| {
            cluster.wait_until(WAIT_TIMEOUT, "the gateway's report", || {
                let (_, report) = security_check(cluster, &[])?;
                let checks = column(&report["findings"], "check");
                Ok(report["examined"].to_string().contains("gateway/demo")
                    && checks.contains(&"dicom-unlisted-peers") == is_weak)
            })
        };
        wait_for_gateway(true)?;
        let (code, report) = security_check(cluster, &[])?;
        ensure!(code == Some(1), "{report}");
        let revoke = "pacsvault access revoke 'ae/*' reader writer --tenant main";
        ensure_contains(&report.to_string(), &[revoke, "ca-key-on-server"])?;

        output(
            cluster
                .admin()
                .args(["cluster", "config", "unset", "dicom.default_allow"]),
        )?;
        wait_for_gateway(false)?;
        let arguments = ["access", "revoke", "ae/*", "reader", "writer"];
        output(cluster.admin().args(arguments))?;
        let (_, report) = security_check(cluster, &[])?;
        ensure!(!report.to_string().contains(revoke), "{report}");

        let remaining = column(&report["findings"], "check").join(",");
        let (code, report) = security_check(cluster, &["--accept", &remaining])?;
        ensure!(code == Some(0), "{report}");
        Ok(())
    })
}

#[test]
fn security_check_fails_for_components_that_it_cannot_examine() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        let cluster = &mut cluster.processes;
        let (_, report) = security_check(cluster, &[])?;
        let findings = column(&report["findings"], "check").join(",");
        let (leader_site, _) = cluster.leader()?;
        let site = if leader_site == "a" { "b" } else { "a" };
        let killed = cluster.kill(|node| node.site == site)?;
        let (code, report) = security_check(cluster, &["--accept", &findings])?;
        let node = format!("node/{}", killed[0]);
        let missing = column(&report["not_examined"], "component");
        ensure!(missing == [node.as_str(), "gateway/*"], "{report}");
        ensure!(code == Some(1), "{report}");
        Ok(())
    })
}
