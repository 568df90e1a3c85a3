//! A DICOM gateway on this machine.
//!
//! **Invariants.** Its process is killed when it is dropped; the cluster's [`Guardian`](crate::Guardian) knows it, too.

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
    process::{client_of, resident_bytes, send_signal, spawn_server, wait_for_exit},
};

/// One gateway process.
pub struct Gateway {
    /// Port for DIMSE.
    pub dicom: u16,
    /// Address of DICOMweb and the browser, such as `http://127.0.0.1:8042`.
    pub web: String,
    /// Address of its operations port.
    pub ops: String,
    /// Its configuration file.
    pub config: PathBuf,
    /// What it logs.
    pub log: PathBuf,
    program: PathBuf,
    child: Option<Child>,
}

impl Gateway {
    /// Starts the gateway `name` in front of `cluster`. `dicom` (keys of `[dicom]`) and `more` (tables) follow what every gateway needs.
    /// Returns once it can take images.
    pub fn start(cluster: &Cluster, name: &str, dicom: &str, more: &str) -> anyhow::Result<Self> {
        let ports = free_ports(3)?;
        let home = cluster.dir.join(name);
        fs::create_dir_all(&home)?;
        let endpoints: Vec<&String> = cluster.nodes.iter().map(|node| &node.advertise).collect();
        let text = format!(
            "ops_listen = \"127.0.0.1:{}\"\n[cluster]\nendpoints = {endpoints:?}\nca = \"../pki/ca.pem\"\ncert = \
             \"../pki/gateway-demo.pem\"\nkey = \"../pki/gateway-demo.key\"\n[web]\nlisten = \
             \"127.0.0.1:{}\"\n[dicom]\nlisten = \"127.0.0.1:{}\"\n{dicom}\n{more}",
            ports[2], ports[1], ports[0],
        );
        let config = home.join("gateway.toml");
        fs::write(&config, text)?;
        let mut gateway = Self {
            dicom: ports[0],
            web: format!("http://127.0.0.1:{}", ports[1]),
            ops: format!("127.0.0.1:{}", ports[2]),
            log: home.join("gateway.log"),
            config,
            program: cluster.bin.join("pacsvault-gateway"),
            child: None,
        };
        gateway.run()?;
        cluster.until(Duration::from_secs(30), "the gateway to be ready", || {
            Ok(gateway.probe("/readyz").is_ok_and(|(status, _)| status == 200))
        })?;
        Ok(gateway)
    }

    /// Starts its process, if none runs.
    pub fn run(&mut self) -> anyhow::Result<()> {
        if self.child.is_none() {
            let child = spawn_server(client_of(&self.program), &self.config, &self.log);
            self.child = Some(child.context("cannot start the gateway")?);
        }
        Ok(())
    }

    /// Sends a GET request to the operations port, and returns the status code and the body.
    pub fn probe(&self, path: &str) -> anyhow::Result<(u16, String)> {
        http_get(&self.ops, path)
    }

    /// Kills it with SIGKILL.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        if let Some(mut child) = self.child.take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Sends it a signal, such as `HUP`.
    pub fn signal(&self, signal: &str) -> anyhow::Result<()> {
        let pid = self.pid().context("the gateway does not run")?;
        send_signal(pid, signal)
    }

    /// Waits until its process has ended by itself, and says how.
    pub fn ended(&mut self, limit: Duration) -> anyhow::Result<ExitStatus> {
        let child = self.child.as_mut().context("the gateway does not run")?;
        let status = wait_for_exit(child, limit)?
            .with_context(|| format!("the gateway did not end within {} s", limit.as_secs()))?;
        self.child = None;
        Ok(status)
    }

    /// Its process, while it runs.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Resident bytes of its process now.
    pub fn resident_bytes(&self) -> u64 {
        self.pid().map_or(0, resident_bytes)
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        // One that cannot be killed from here is left to the guardian.
        let _ = self.kill();
    }
}
