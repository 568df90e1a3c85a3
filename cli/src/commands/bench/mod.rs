//! The `bench` commands, which measure throughput and latency.

pub mod probe;

use pacsvault_cli::bench::load::{self, Error, Load, Measurement};
use pacsvault_cli_args::{self as args, Benchmark};
use pacsvault_client::Mode;
use pacsvault_model::ids::Uid;
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Report, eprint_line, size_text},
};

pub async fn run(context: &Context, command: Benchmark) -> Result<(), Failure> {
    let client = context.connect()?;
    match command {
        Benchmark::Put(args) => {
            let load = load_from_args(args);
            load::put(&client, &load, |study, measurement| {
                context.out.print(&LoadResult {
                    operation: "put",
                    mode: client.mode(),
                    load: &load,
                    study,
                    measurement,
                });
            })
            .await?;
        }
        Benchmark::Get { load, objects } => {
            let load = load_from_args(load);
            load::get(&client, &load, objects, |study, measurement| {
                context.out.print(&LoadResult {
                    operation: "get",
                    mode: client.mode(),
                    load: &load,
                    study,
                    measurement,
                });
            })
            .await?;
        }
        Benchmark::Metadata { clients, duration } => {
            if !context.out.json {
                eprint_line(
                    "note: each commit deletes a nonexistent key, so it is replicated through \
                     Raft but changes no data",
                );
            }
            load::metadata(&client, &clients, duration, |clients, measurement| {
                context.out.print(&MetadataResult {
                    clients,
                    measurement,
                });
            })
            .await?;
        }
    }
    Ok(())
}

fn load_from_args(args: args::Load) -> Load {
    let args::Load {
        size,
        clients,
        duration,
        requests: count,
        study,
        keep,
        profile,
    } = args;
    Load {
        size_bytes: size,
        clients,
        duration,
        count,
        study,
        keep,
        profile,
    }
}

/// The result of `tools bench put` or `tools bench get`.
struct LoadResult<'a> {
    operation: &'static str,
    mode: Mode,
    load: &'a Load,
    study: &'a Uid,
    measurement: &'a Measurement,
}

impl LoadResult<'_> {
    fn mode_name(&self) -> &'static str {
        match self.mode {
            Mode::Direct => "direct",
            Mode::ViaNode => "via-node",
        }
    }

    fn object_bytes(&self) -> f64 {
        u32::try_from(self.load.size_bytes).map_or(f64::MAX, f64::from)
    }

    fn megabytes_per_second(&self) -> f64 {
        self.measurement.per_second() * self.object_bytes() / 1e6
    }

    fn cpu_seconds_per_gigabyte(&self) -> Option<f64> {
        let gigabytes = self.measurement.per_second()
            * self.measurement.elapsed.as_secs_f64()
            * self.object_bytes()
            / 1e9;
        self.measurement
            .cpu_seconds
            .map(|cpu| cpu / gigabytes.max(1e-9))
    }
}

impl Report for LoadResult<'_> {
    fn json(&self) -> Value {
        let Self {
            operation,
            load,
            study,
            measurement,
            ..
        } = self;
        json!({
            "bench": operation, "mode": self.mode_name(), "size_bytes": load.size_bytes, "clients": load.clients,
            "study": study.as_str(), "operations": measurement.latencies.len(), "errors": measurement.errors,
            "seconds": measurement.elapsed.as_secs_f64(), "mb_per_second": self.megabytes_per_second(),
            "per_second": measurement.per_second(), "p50_ms": measurement.percentile_ms(50), "p99_ms": measurement.percentile_ms(99),
            "cpu_seconds": measurement.cpu_seconds, "cpu_seconds_per_gb": self.cpu_seconds_per_gigabyte(),
        })
    }

    fn text(&self) -> String {
        let Self {
            operation,
            load,
            measurement,
            ..
        } = self;
        let cpu = match self.cpu_seconds_per_gigabyte() {
            Some(per_gigabyte) => format!(", client CPU {per_gigabyte:.2} s/GB"),
            None => String::new(),
        };
        format!(
            "{operation} {}, concurrency {} ({}): {:.1} MB/s, {:.1} ops/s, p50 {:.1} ms, p99 \
             {:.1} ms, {} operations, {} errors{cpu}",
            size_text(load.size_bytes),
            load.clients,
            self.mode_name(),
            self.megabytes_per_second(),
            measurement.per_second(),
            measurement.percentile_ms(50),
            measurement.percentile_ms(99),
            measurement.latencies.len(),
            measurement.errors
        )
    }
}

/// The result of `tools bench metadata` for one number of clients.
struct MetadataResult<'a> {
    clients: u16,
    measurement: &'a Measurement,
}

impl Report for MetadataResult<'_> {
    fn json(&self) -> Value {
        let Self {
            clients,
            measurement,
        } = self;
        json!({
            "bench": "metadata", "clients": clients, "commits": measurement.latencies.len(), "errors": measurement.errors,
            "seconds": measurement.elapsed.as_secs_f64(), "commits_per_second": measurement.per_second(),
            "p50_ms": measurement.percentile_ms(50), "p99_ms": measurement.percentile_ms(99), "cpu_seconds": measurement.cpu_seconds,
        })
    }

    fn text(&self) -> String {
        let Self {
            clients,
            measurement,
        } = self;
        format!(
            "metadata, concurrency {clients}: {:.0} commits/s, p50 {:.2} ms, p99 {:.2} ms, {} \
             errors, client CPU {:.2} s",
            measurement.per_second(),
            measurement.percentile_ms(50),
            measurement.percentile_ms(99),
            measurement.errors,
            measurement.cpu_seconds.unwrap_or_default()
        )
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Request(error) => error.into(),
            Error::InvalidKey(_) => Self::usage(error.to_string()),
            Error::SizeTooLarge => Self::usage("--size exceeds the addressable memory"),
            Error::OperationsFailed { .. } => {
                Self::new(ErrorCode::TransferIncomplete, error.to_string())
            }
        }
    }
}
