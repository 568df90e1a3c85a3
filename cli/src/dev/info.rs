//! The description of a running development cluster, as JSON and as text.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::output::{shown, table};

/// The output of `pacsvault dev --json` and of its subcommands.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClusterInfo {
    pub data_dir: PathBuf,
    /// Whether the data directory is deleted when the cluster stops.
    pub temporary: bool,
    /// Client configuration file with an operator certificate.
    pub config: PathBuf,
    /// Client configuration file with a gateway certificate.
    pub gateway_client_config: PathBuf,
    pub dicom: Dicom,
    pub dicomweb_url: String,
    pub study_browser_url: String,
    pub s3: S3,
    /// The console of the first running node.
    pub console_url: Option<String>,
    pub processes: Vec<ProcessInfo>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Dicom {
    pub host: String,
    pub port: u16,
    pub ae_title: String,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct S3 {
    pub endpoint_url: String,
    #[serde(flatten)]
    pub access_key: AccessKey,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AccessKey {
    pub access_key_id: String,
    pub secret_access_key: String,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ProcessInfo {
    pub name: String,
    /// Absent for the gateway.
    pub site: Option<String>,
    /// Absent if the process is not running.
    pub pid: Option<u32>,
    /// Absent for the gateway.
    pub grpc_address: Option<String>,
    /// Serves `/metrics` and `/readyz`, and the console on a node.
    pub operations_url: String,
    pub log: PathBuf,
}

impl ClusterInfo {
    /// Returns how many of the named processes are running.
    pub fn running_count(&self, names: &[&str]) -> usize {
        let is_running = |process: &&ProcessInfo| process.pid.is_some() && names.contains(&process.name.as_str());
        self.processes.iter().filter(is_running).count()
    }

    /// Returns the shell commands that make other `pacsvault` commands use this cluster.
    pub fn selection_commands(&self) -> String {
        let config = self.config.to_string_lossy().replace('\'', r"'\''");
        format!(
            "unset PACSVAULT_ENDPOINTS PACSVAULT_CA PACSVAULT_CERT PACSVAULT_KEY PACSVAULT_KEYRING \
             PACSVAULT_TOKEN\nexport PACSVAULT_CONFIG='{config}'"
        )
    }

    /// Returns example commands, each with a description. `needs_export` adds the command that selects this cluster.
    pub fn examples(&self, needs_export: bool) -> Vec<(&'static str, String)> {
        let Dicom { host, port, ae_title } = &self.dicom;
        let AccessKey { access_key_id, secret_access_key } = &self.s3.access_key;
        let mut examples = Vec::new();
        if needs_export {
            examples.push((
                "Select this cluster. Without this step, pacsvault commands do not use it",
                self.selection_commands(),
            ));
        }
        examples.extend([
            (
                "Store a synthetic study",
                "pacsvault study generate first-study --slices 20 --seed 101 && pacsvault study put first-study"
                    .to_owned(),
            ),
            (
                "Send DICOM files with DCMTK",
                format!(
                    "pacsvault study generate second-study --slices 20 --seed 102\nstorescu -aec {ae_title} {host} \
                     {port} +sd second-study"
                ),
            ),
            ("Search with DICOMweb", format!("curl {}/studies", self.dicomweb_url)),
            (
                "List studies with S3",
                format!(
                    "export AWS_ACCESS_KEY_ID={access_key_id} AWS_SECRET_ACCESS_KEY={secret_access_key}\naws \
                     --endpoint-url {} s3 ls s3://studies/",
                    self.s3.endpoint_url
                ),
            ),
            (
                "Simulate a 30-second outage of site b, and watch failover and repair",
                "pacsvault dev restart b & pacsvault status --watch".to_owned(),
            ),
        ]);
        examples
    }

    /// Returns the addresses and the example commands as text.
    pub fn summary(&self, needs_export: bool) -> String {
        let Dicom { host, port, ae_title } = &self.dicom;
        let lifetime = if self.temporary { "deleted when the cluster stops" } else { "kept when the cluster stops" };
        let mut lines = vec![
            format!("  DICOM           {host}:{port}, AE title {ae_title}"),
            format!("  DICOMweb        {}", self.dicomweb_url),
            format!("  Study browser   {}", self.study_browser_url),
            format!("  S3              {}", self.s3.endpoint_url),
            format!("  Console         {}", self.console_url.as_deref().unwrap_or("unavailable: no node is running")),
            format!("  Data directory  {} ({lifetime})", shown(&self.data_dir)),
            String::new(),
            "Try these commands in another terminal:".to_owned(),
        ];
        for (description, commands) in self.examples(needs_export) {
            lines.push(format!("\n  # {description}"));
            lines.extend(commands.lines().map(|command| format!("  {command}")));
        }
        lines.join("\n")
    }

    pub fn process_table(&self) -> String {
        let row = |process: &ProcessInfo| {
            let or_dash = |value: &Option<String>| value.clone().unwrap_or_else(|| "-".to_owned());
            vec![
                process.name.clone(),
                or_dash(&process.site),
                if process.pid.is_some() { "running" } else { "stopped" }.to_owned(),
                or_dash(&process.pid.map(|pid| pid.to_string())),
                or_dash(&process.grpc_address),
                process.operations_url.clone(),
            ]
        };
        let rows: Vec<Vec<String>> = self.processes.iter().map(row).collect();
        table(&["PROCESS", "SITE", "STATE", "PID", "GRPC", "OPERATIONS"], &rows)
    }
}
