//! Attacks on the authentication of S3, DICOMweb, the console and the eviction webhook. The test
//! cases are in `tools/security_http.py`.

use std::{fs, path::Path, process::Command, time::Duration};

use pacsvault_harness::{Cluster, Gateway, free_ports, output};
use pacsvault_testkit::{TestCluster, python};

/// Starts a gateway without anonymous access, with additional keys in `[web]` and `[s3]`.
fn start_gateway(
    cluster: &Cluster,
    name: &str,
    web_keys: &str,
    s3_keys: &str,
) -> anyhow::Result<Gateway> {
    let port = free_ports(1)?[0];
    let s3 = format!("[s3]\nlisten = \"127.0.0.1:{port}\"\n{s3_keys}\n");
    let mut gateway = Gateway::start(cluster, name, &s3, "")?;
    gateway.kill()?;
    let config = fs::read_to_string(&gateway.config_path)?;
    let config = config.replace("allow_anonymous = true", web_keys);
    fs::write(&gateway.config_path, config)?;
    gateway.spawn()?;
    cluster.wait_until(Duration::from_secs(30), "the gateway to be ready", || {
        let response = gateway.probe("/readyz");
        Ok(response.is_ok_and(|(status, _)| status == 200))
    })?;
    Ok(gateway)
}

/// Runs `cases` in order against two gateways. The first has the default settings, and `keys` in its
/// `[web]` and `[s3]` tables. The second has a shared token and trusts a proxy at 127.0.0.2.
fn run_cases(cases: &[&str], keys: &str) -> anyhow::Result<()> {
    let python = python()?;
    TestCluster::start(env!("CARGO_TARGET_TMPDIR"), 3, 1)?.run(|cluster| {
        let processes = &cluster.processes;
        fs::write(processes.dir.join("token"), "0123456789abcdef".repeat(2))?;
        let proxies = "trusted_proxies = [\"127.0.0.2\"]";
        let web_keys = format!("token_file = \"../token\"\n{proxies}");
        let _default = start_gateway(processes, "default", keys, keys)?;
        let _configured = start_gateway(processes, "configured", &web_keys, proxies)?;
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/security_http.py");
        let mut command = Command::new(python);
        command.arg(script).arg(cases.join(","));
        command.arg(&processes.bin_dir).arg(&processes.dir);
        eprint!("{}", output(&mut command)?);
        Ok(())
    })
}

#[test]
fn http_endpoints_withstand_hostile_clients() -> anyhow::Result<()> {
    let cases = [
        // A client sends `X-Forwarded-For` to have its requests recorded under another address.
        "forwarded_addresses",
        // An attacker reuses a session cookie after the sign-out, or sends requests from another site.
        "browser_sessions",
        // The holder of an expired or limited S3 signature repeats, respells or rearranges parts of the
        // request, to make it valid again or to select another operation such as removing a legal hold.
        "s3_signatures",
        // A client sends a credential that is larger than a node accepts, so that the node closes the
        // connections that all clients of the gateway share.
        "oversized_credentials",
        // A writer stores a web page with a script, and sends its presigned URL to a user.
        "stored_scripts",
        // A client that is not the API server asks the eviction webhook for the disruption lease.
        "eviction_webhook",
        // A reverse proxy on the same host forwards requests that look as if they came from a local user.
        // This case deletes the token file, so it comes last.
        "local_requests",
    ];
    run_cases(&cases, "")
}

/// A client without a certificate connects to HTTPS endpoints that require one.
#[test]
fn rejected_client_certificate_is_recorded_in_the_audit_log() -> anyhow::Result<()> {
    let tls = "tls = { cert = \"../pki/node-server.pem\", key = \"../pki/node-server.key\", client_ca = \"../pki/ca.pem\" }";
    run_cases(&["rejected_certificates"], tls)
}
