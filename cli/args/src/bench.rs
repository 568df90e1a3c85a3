//! Arguments of `pacsvault tools bench`.

use std::time::Duration;

use clap::{Args, Subcommand};
use pacsvault_model::ids::{ProfileName, Uid};

use crate::{
    examples::examples,
    values::{parse_bounded_duration, parse_duration, parse_size},
};

#[derive(Debug, Subcommand)]
pub enum Bench {
    #[command(flatten)]
    Benchmark(Benchmark),
    /// Measure how long an outage interrupts reads and writes
    ///
    /// The command continuously writes small documents and reads them back, and then reports the
    /// longest interruption. It stops after `--duration`, on SIGINT or SIGTERM, or when standard
    /// input is a pipe and is closed. The documents remain in the study.
    #[command(after_help = examples(&[
        ("Probe for 30 seconds while you stop a site", "pacsvault tools bench probe --study 2.25.99 --duration 30s"),
    ]))]
    Probe(Probe),
}

/// The commands that measure throughput and latency.
#[derive(Debug, Subcommand)]
pub enum Benchmark {
    /// Measure write throughput and latency
    ///
    /// The command writes objects with random content, and deletes them afterward.
    #[command(after_help = examples(&[
        (
            "Write objects of the size of a CT slice for ten seconds",
            "pacsvault tools bench put --size 512KiB --clients 16 --duration 10s",
        ),
        (
            "Write 64 large objects through a node",
            "pacsvault tools bench put --size 32MiB --clients 4 --requests 64 --via-node",
        ),
    ]))]
    Put(Load),
    /// Measure read throughput and latency
    ///
    /// The command writes a set of objects, measures reading them in random order, and deletes them
    /// afterward.
    #[command(after_help = examples(&[
        ("Read from a set of eight large objects", "pacsvault tools bench get --size 32MiB --clients 4 --objects 8"),
    ]))]
    Get {
        #[command(flatten)]
        load: Load,
        /// Number of objects to read from
        #[arg(long, value_name = "N", default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..))]
        objects: u16,
    },
    /// Measure the commit rate and latency of the catalog
    ///
    /// Each request deletes a key that does not exist, so it commits a Raft log entry without
    /// transferring any shards.
    #[command(after_help = examples(&[
        ("Measure three levels of concurrency", "pacsvault tools bench metadata --clients 1,64,256 --duration 5s"),
    ]))]
    Metadata {
        /// Number of concurrent clients. A comma-separated list starts one run for each number
        #[arg(
            long,
            value_name = "N",
            value_delimiter = ',',
            default_value = "1,64,256",
            value_parser = clap::value_parser!(u16).range(1..=8192)
        )]
        clients: Vec<u16>,
        /// Length of each run, from 100ms to 24h
        #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_bounded_duration)]
        duration: Duration,
    },
}

#[derive(Debug, Args)]
pub struct Load {
    /// Size of each object, in bytes or with the unit KiB, MiB or GiB
    #[arg(long, value_name = "SIZE", default_value = "512KiB", value_parser = parse_size)]
    pub size: u64,
    /// Number of concurrent clients
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub clients: u16,
    /// Length of the run, from 100ms to 24h
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_bounded_duration, conflicts_with = "requests")]
    pub duration: Duration,
    /// Stop after this many requests instead of after a fixed time
    #[arg(long, value_name = "N")]
    pub requests: Option<u64>,
    /// Study to store the objects in [default: a new study]
    #[arg(long, value_name = "UID")]
    pub study: Option<Uid>,
    /// Do not delete the objects afterward
    #[arg(long)]
    pub keep: bool,
    /// Profile to store the objects with [default: the cluster's default profile]
    #[arg(long, value_name = "PROFILE")]
    pub profile: Option<ProfileName>,
}

#[derive(Debug, Args)]
pub struct Probe {
    /// Study to store the documents in
    #[arg(long, value_name = "UID")]
    pub study: Uid,
    /// Length of the run [default: until stopped]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub duration: Option<Duration>,
    /// Pause between consecutive writes, and between consecutive reads
    #[arg(long, value_name = "DURATION", default_value = "20ms", value_parser = parse_duration)]
    pub interval: Duration,
}
