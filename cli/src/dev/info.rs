//! The description of a running development cluster.

use std::path::PathBuf;

use pacsvault_cli_args::dev::Topology;
use serde::{Deserialize, Serialize};

/// The output of `pacsvault dev --json` and of its subcommands.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClusterInfo {
    pub data_dir: PathBuf,
    pub topology: Topology,
    /// Whether the data directory is deleted when the cluster stops.
    pub temporary: bool,
    /// Client configuration file with an operator certificate.
    pub config: PathBuf,
    /// Client configuration file with a gateway certificate.
    pub gateway_client_config: PathBuf,
    /// The DIMSE endpoint of the gateway.
    pub dicom: Dicom,
    /// The base URL of the DICOMweb service.
    pub dicomweb_url: String,
    /// The URL of the web application.
    pub web_url: String,
    /// A one-time link that signs in as the administrator. Only `pacsvault dev` itself prints it.
    pub sign_in_link: Option<String>,
    /// The directory of a study that can be imported, unless the cluster was created empty.
    pub sample_cd: Option<PathBuf>,
    /// The token for the web interfaces that are reachable from other machines, if there are any.
    pub web_token: Option<String>,
    /// The S3 endpoint of the gateway.
    pub s3: S3,
    /// The console of the first running node.
    pub console_url: Option<String>,
    /// The nodes and the gateway.
    pub processes: Vec<ProcessInfo>,
}

/// A DIMSE endpoint.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Dicom {
    /// The IP address.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// The called AE title.
    pub ae_title: String,
}

/// An S3 endpoint with its credentials.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct S3 {
    /// The URL of the endpoint.
    pub endpoint_url: String,
    /// An access key that can use all buckets.
    #[serde(flatten)]
    pub access_key: AccessKey,
}

/// An S3 access key.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AccessKey {
    pub access_key_id: String,
    pub secret_access_key: String,
}

/// A node or the gateway.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ProcessInfo {
    /// The name of the node, or `gateway`.
    pub name: String,
    /// The site of a node, or `None` for the gateway.
    pub site: Option<String>,
    /// The process ID, or `None` if the process is not running.
    pub pid: Option<u32>,
    /// The gRPC address of a node, or `None` for the gateway.
    pub grpc_address: Option<String>,
    /// The URL at which the process serves `/metrics` and `/readyz`. A node also serves the console
    /// there.
    pub operations_url: String,
    /// The file that receives the output of the process.
    pub log: PathBuf,
}

impl ClusterInfo {
    /// Returns how many of the named processes are running.
    pub fn running_count(&self, names: &[&str]) -> usize {
        let is_running = |process: &&ProcessInfo| {
            process.pid.is_some() && names.contains(&process.name.as_str())
        };
        self.processes.iter().filter(is_running).count()
    }
}
