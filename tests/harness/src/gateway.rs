//! A gateway process on this machine.
//!
//! The process is killed when the [`Gateway`] is dropped. Its configuration file is inside the
//! cluster directory, so the cluster's [`CleanupGuard`](crate::CleanupGuard) also kills it if the
//! test process dies.

use std::{
    fs,
    path::PathBuf,
    process::{Child, ExitStatus},
    time::Duration,
};

use anyhow::Context;

use crate::{
    cluster::Cluster,
    http::http_get,
    ports::free_ports,
    process::{client_command, resident_bytes, send_signal, spawn_server, wait_for_exit},
};

/// Returns the record of a local peer that may use every operation. `settings` contains
/// additional keys.
pub fn peer_config(ae_title: &str, settings: &str) -> String {
    format!(
        r#"[peers.{ae_title}]
source_addresses = ["127.0.0.1"]
allow = ["store", "commit", "query", "retrieve"]
commitment_senders = ["ae/*"]
{settings}
"#
    )
}

/// A setting that lets every AE title store, query and retrieve. It must precede any table.
pub const ALLOW_UNLISTED: &str = "dicom.default_allow = 'store,query,retrieve'\n";

/// A configured gateway, and its process if it is running.
pub struct Gateway {
    /// The DIMSE port.
    pub dicom_port: u16,
    /// The base URL for DICOMweb and the browser interface, such as `http://127.0.0.1:8042`.
    pub web_url: String,
    /// The address of the operations endpoint.
    pub ops: String,
    pub config_path: PathBuf,
    pub log_path: PathBuf,
    binary: PathBuf,
    child: Option<Child>,
}

impl Gateway {
    /// Starts a gateway for `cluster` and waits until it is ready.
    ///
    /// `host_config` contains additional keys for the `[dicom]` table of its file, followed by other
    /// tables. `settings` is applied to the cluster configuration first.
    pub fn start(
        cluster: &Cluster,
        name: &str,
        host_config: &str,
        settings: &str,
    ) -> anyhow::Result<Self> {
        cluster.configure(settings)?;
        let mut gateway = Self::prepare(cluster, name, host_config)?;
        gateway.spawn()?;
        cluster.wait_until(Duration::from_secs(30), "the gateway to be ready", || {
            Ok(gateway
                .probe("/readyz")
                .is_ok_and(|(status, _)| status == 200))
        })?;
        Ok(gateway)
    }

    /// Writes the configuration file of a gateway without starting it.
    ///
    /// `trailing_config` follows the keys of the `[dicom]` table, which is the last one.
    pub fn prepare(cluster: &Cluster, name: &str, trailing_config: &str) -> anyhow::Result<Self> {
        let ports = free_ports(3)?;
        let gateway_dir = cluster.dir.join(name);
        fs::create_dir_all(&gateway_dir)?;
        let endpoints = cluster.seeds();
        let text = format!(
            "ops_listen = \"127.0.0.1:{}\"\n[cluster]\nendpoints = {endpoints:?}\nca = \
             \"../pki/ca.pem\"\ncert = \"../pki/gateway-demo.pem\"\nkey = \
             \"../pki/gateway-demo.key\"\n[web]\nallow_anonymous = true\nlisten = \"127.0.0.1:{}\"\n[dicom]\nlisten = \
             \"127.0.0.1:{}\"\n{trailing_config}",
            ports[2], ports[1], ports[0],
        );
        let config_path = gateway_dir.join("gateway.toml");
        fs::write(&config_path, text)?;
        Ok(Self {
            dicom_port: ports[0],
            web_url: format!("http://127.0.0.1:{}", ports[1]),
            ops: format!("127.0.0.1:{}", ports[2]),
            log_path: gateway_dir.join("gateway.log"),
            config_path,
            binary: cluster.bin_dir.join("pacsvault-gateway"),
            child: None,
        })
    }

    /// Starts the process unless it is already running. Does not wait for it to become ready.
    pub fn spawn(&mut self) -> anyhow::Result<()> {
        if self.child.is_none() {
            let child = spawn_server(
                client_command(&self.binary),
                &self.config_path,
                &self.log_path,
            );
            self.child = Some(child.context("cannot start the gateway")?);
        }
        Ok(())
    }

    /// Sends a GET request to the operations port, and returns the status code and the body.
    pub fn probe(&self, path: &str) -> anyhow::Result<(u16, String)> {
        http_get(&self.ops, path)
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        if let Some(mut child) = self.child.take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Sends a signal, such as `HUP`, to the process.
    pub fn signal(&self, signal: &str) -> anyhow::Result<()> {
        let pid = self.pid().context("the gateway is not running")?;
        send_signal(pid, signal)
    }

    /// Waits for the process to exit and returns its exit status.
    pub fn wait_for_exit(&mut self, timeout: Duration) -> anyhow::Result<ExitStatus> {
        let child = self.child.as_mut().context("the gateway is not running")?;
        let status = wait_for_exit(child, timeout)?
            .with_context(|| format!("the gateway did not exit within {} s", timeout.as_secs()))?;
        self.child = None;
        Ok(status)
    }

    /// Returns the PID, or `None` if the gateway is not running.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Returns the resident memory in bytes, or 0 if the gateway is not running.
    pub fn resident_bytes(&self) -> u64 {
        self.pid().map_or(0, resident_bytes)
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        // `Drop` cannot report a failure to kill the process.
        let _ = self.kill();
    }
}
