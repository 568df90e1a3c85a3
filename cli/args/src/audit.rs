//! Arguments of `pacsvault security audit`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use pacsvault_model::ids::Uid;

use crate::{
    examples::examples,
    values::{parse_bounded_duration, parse_duration},
};

#[derive(Debug, Subcommand)]
pub enum Audit {
    /// Show audit records
    ///
    /// If you are an auditor of all tenants, the command shows the records of all tenants unless
    /// you set `--tenant`.
    #[command(after_help = examples(&[
        ("Show the last 24 hours", "pacsvault security audit show"),
        (
            "Show what one user read in the last 30 days",
            "pacsvault security audit show --since 30d --actor user/alice --action read",
        ),
        ("Show failed authentications", "pacsvault security audit show --action authenticate"),
        ("Show the requests from one address", "pacsvault security audit show --source 10.1.4.20"),
        ("Show denied requests as JSON", "pacsvault security audit show --denied --json"),
    ]))]
    Show(Show),
    /// Verify the audit log or an export against its signed checkpoint
    ///
    /// Without options, the command downloads and verifies every record. With `--checkpoint`, it
    /// downloads only the hashes that prove that the log extends the checkpoint of the previous
    /// run. Keep that file outside the cluster.
    ///
    /// In an export, every record is verified, which needs only the CA certificate (`--ca`).
    #[command(after_help = examples(&[
        ("Verify every record", "pacsvault security audit verify"),
        ("Save the first checkpoint", "pacsvault security audit verify --checkpoint last.json --create-checkpoint"),
        ("Verify that the log extends the saved checkpoint", "pacsvault security audit verify --checkpoint last.json"),
        (
            "Verify the export of one study, without a cluster",
            "pacsvault security audit verify history.jsonl --partial --ca pki/ca.pem",
        ),
    ]))]
    Verify {
        /// File written by `pacsvault security audit export` [default: the cluster's log]
        file: Option<PathBuf>,
        /// Checkpoint that the log must extend. After verifying the cluster's log, the command
        /// updates this file
        #[arg(long, value_name = "FILE")]
        checkpoint: Option<PathBuf>,
        /// Create the checkpoint file if it does not exist
        #[arg(long, requires = "checkpoint", conflicts_with = "file")]
        create_checkpoint: bool,
        /// Accept an export in which omitted records are replaced by hashes, such as the export of
        /// one study or tenant
        #[arg(long)]
        partial: bool,
    },
    /// Export audit records and their proof as JSON Lines
    #[command(after_help = examples(&[
        ("Export the whole log", "pacsvault security audit export --out audit.jsonl"),
        ("Export the records of one study", "pacsvault security audit export --study 1.2.840.1 --out history.jsonl"),
    ]))]
    Export {
        /// File to create [default: standard output]
        #[arg(long, short, value_name = "PATH")]
        out: Option<PathBuf>,
        /// Export only the records of this study
        #[arg(long, value_name = "UID")]
        study: Option<Uid>,
        /// Number of the first record to export
        #[arg(long, value_name = "N", default_value_t = 0)]
        from_record: u64,
    },
    /// Forward audit records to a syslog server
    ///
    /// Records are sent as DICOM audit messages over TLS. The command runs until it is stopped,
    /// unless you use `--missing-in`.
    #[command(after_help = examples(&[
        (
            "Forward records continuously",
            "pacsvault security audit forward --server logs.example.org:6514 \\\n  \
             --server-ca logs-ca.pem --cursor audit.cursor",
        ),
        (
            "Resend the records that the server's log file is missing",
            "pacsvault security audit forward --server logs.example.org:6514 \\\n  \
             --server-ca logs-ca.pem --missing-in dicom-audit.log",
        ),
    ]))]
    Forward(Forward),
}

#[derive(Debug, Args)]
pub struct Show {
    /// Show records that are newer than this, such as 12h or 30d
    #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = parse_duration)]
    pub since: Duration,
    /// Show only the records of this user, certificate or system, as KIND/NAME or NAME
    #[arg(long, value_name = "SUBJECT")]
    pub actor: Option<String>,
    /// Show only records of requests from this IP address
    #[arg(long = "source", value_name = "IP")]
    pub address: Option<std::net::IpAddr>,
    /// Show only this action, such as read, delete or emergency
    #[arg(long, value_name = "ACTION")]
    pub action: Option<String>,
    /// Show only denied requests
    #[arg(long)]
    pub denied: bool,
}

#[derive(Debug, Args)]
pub struct Forward {
    /// Address of the syslog server
    #[arg(long, value_name = "HOST:PORT")]
    pub server: String,
    /// CA certificates for verifying the server. The file is read again for each connection
    #[arg(long, value_name = "FILE")]
    pub server_ca: PathBuf,
    /// File that stores the position in the log. If it does not exist, forwarding starts at the
    /// first record
    #[arg(long, value_name = "FILE", required_unless_present = "missing_in")]
    pub cursor: Option<PathBuf>,
    /// After a connection fails, resend the records that were sent within this time before the
    /// failure, from 100ms to 24h
    #[arg(long, value_name = "DURATION", default_value = "20m", value_parser = parse_bounded_duration)]
    pub replay: Duration,
    /// Compare the audit log with these log files from the syslog server, send the records that the
    /// files lack, and exit. Records older than the oldest record in the files are not sent
    #[arg(long, value_name = "FILE", num_args = 1.., conflicts_with = "cursor")]
    pub missing_in: Vec<PathBuf>,
}
