//! Arguments of `pacsvault dev`.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use clap::{Args, Subcommand, ValueEnum};
use serde::{Deserialize, Serialize};

use crate::values::parse_bounded_duration;

pub const AFTER_HELP: &str = "\
The cluster has the sites a, b and c, with nodes named a1, a2, b1 and so on, and one gateway. It \
                              listens on 127.0.0.1 by default and runs until you press Ctrl-C. All \
                              nodes share one machine, so do not store real patient data.

While it runs, other pacsvault commands use it unless you have configured another cluster.

Examples:
  pacsvault dev                       Start a cluster whose data is deleted when it stops
  pacsvault dev --empty               Start without the synthetic hospital
  pacsvault dev --data-dir ./cluster  Keep the data, or restart the cluster in that directory
  pacsvault dev --base-port 21000     Use ports 21000 to 21016
  pacsvault dev --bind 0.0.0.0        Accept DICOM, DICOMweb and S3 from other machines
  pacsvault dev restart b             In another terminal: simulate a 30-second outage of site b";

#[derive(Debug, Args)]
pub struct Dev {
    /// Data directory of the cluster. By default, `pacsvault dev` creates a temporary directory,
    /// and its subcommands control your running development cluster. If several are running, the
    /// subcommands control the one that was started first
    #[arg(long, global = true, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// First of the 17 consecutive ports that the cluster listens on [default: 11112, or the port
    /// that the data directory was created with]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1024..=65519))]
    pub base_port: Option<u16>,
    /// Address on which DICOM, DICOMweb and S3 listen. On an address other than loopback, DICOMweb
    /// requires a token, but DICOM accepts every client. 0.0.0.0 also opens the consoles, which then
    /// require the same token [default: PACSVAULT_DEV_BIND, or 127.0.0.1]
    #[arg(long, value_name = "IP")]
    pub bind: Option<IpAddr>,
    /// Sites and nodes of the cluster [default: three-sites, or the topology that the data
    /// directory was created with]
    #[arg(long)]
    pub topology: Option<Topology>,
    /// Do not fill a new cluster with the studies and peers of a synthetic hospital
    #[arg(long)]
    pub empty: bool,
    #[command(subcommand)]
    pub command: Option<DevCommand>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Topology {
    /// Three sites of two nodes
    #[default]
    ThreeSites,
    /// Two sites of two nodes, and the witness c1
    TwoSitesWitness,
}

#[derive(Debug, Subcommand)]
pub enum DevCommand {
    /// Show the addresses, example commands and processes of the running cluster
    #[command(
        after_help = "Examples:\n  pacsvault dev info\n  pacsvault dev info --json | jq -r \
                      .dicomweb_url"
    )]
    Info,
    /// Simulate a failure by killing the processes of a site or node with SIGKILL
    #[command(
        after_help = "Examples:\n  pacsvault dev stop b           Kill both nodes of site b\n  \
                      pacsvault dev stop c2 --wipe   Kill node c2 and delete its data"
    )]
    Stop {
        /// A site (a, b or c), a node (such as a1), or `gateway`
        target: String,
        /// Also delete the node's data, to simulate its permanent loss. Applies to a single node
        /// only
        #[arg(long)]
        wipe: bool,
    },
    /// Start a site or node that was stopped
    #[command(after_help = "Example:\n  pacsvault dev start b")]
    Start {
        /// A site (a, b or c), a node (such as a1), or `gateway`
        target: String,
    },
    /// Kill a site or node, wait, and start it again
    #[command(
        after_help = "Examples:\n  pacsvault dev restart b\n  pacsvault dev restart a1 --down-for \
                      5s"
    )]
    Restart {
        /// A site (a, b or c), a node (such as a1), or `gateway`
        target: String,
        /// Duration of the outage, from 100ms to 24h. Ctrl-C ends the outage early
        #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_bounded_duration)]
        down_for: Duration,
    },
    /// Shut down the whole cluster, as Ctrl-C does
    #[command(after_help = "Example:\n  pacsvault dev shutdown")]
    Shutdown,
}
