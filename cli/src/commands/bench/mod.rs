//! The `bench` commands, which measure throughput and latency.

pub mod probe;

use pacsvault_bench::load::{self, Error, Load, Measurement};
use pacsvault_cli_args::{self as args, Benchmark};
use pacsvault_client::{Client, Mode};
use pacsvault_model::ids::Uid;
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{remark, size_text},
};

pub async fn run(context: &Context, command: Benchmark) -> Result<(), Failure> {
    let client = context.connect()?;
    match command {
        Benchmark::Put(args) => {
            let load = load_of(args);
            load::put(&client, &load, |study, measured| print_load(context, &client, "put", &load, study, measured))
                .await?;
        }
        Benchmark::Get { load, objects } => {
            let load = load_of(load);
            load::get(&client, &load, objects, |study, measured| {
                print_load(context, &client, "get", &load, study, measured)
            })
            .await?;
        }
        Benchmark::Metadata { clients, duration } => {
            if !context.out.json {
                remark(
                    "note: each commit deletes a nonexistent key, so it is replicated through Raft but changes no data",
                );
            }
            load::metadata(&client, &clients, duration, |count, measured| print_metadata(context, count, measured))
                .await?;
        }
    }
    Ok(())
}

fn load_of(args: args::Load) -> Load {
    let args::Load { size, clients, duration, count, study, keep, profile } = args;
    Load { size, clients, duration, count, study, keep, profile }
}

fn print_load(context: &Context, client: &Client, what: &str, load: &Load, study: &Uid, measured: &Measurement) {
    let per_second = measured.per_second();
    let size = u32::try_from(load.size).map_or(f64::MAX, f64::from);
    let (megabytes, gigabytes) = (per_second * size / 1e6, per_second * measured.took.as_secs_f64() * size / 1e9);
    let per_gigabyte = measured.cpu_seconds.map(|cpu| cpu / gigabytes.max(1e-9));
    let mode = match client.mode() {
        Mode::Direct => "direct",
        Mode::ViaNode => "via-node",
    };
    let value = json!({
        "bench": what, "mode": mode, "size_bytes": load.size, "clients": load.clients, "study": study.as_str(),
        "operations": measured.latencies.len(), "errors": measured.errors, "seconds": measured.took.as_secs_f64(),
        "mb_per_second": megabytes, "per_second": per_second, "p50_ms": measured.percentile(50),
        "p99_ms": measured.percentile(99), "cpu_seconds": measured.cpu_seconds, "cpu_seconds_per_gb": per_gigabyte,
    });
    context.out.either(&value, || {
        let cpu = match per_gigabyte {
            Some(per_gigabyte) => format!(", client CPU {per_gigabyte:.2} s/GB"),
            None => String::new(),
        };
        format!(
            "{what} {}, concurrency {} ({mode}): {megabytes:.1} MB/s, {per_second:.1} ops/s, p50 {:.1} ms, p99 {:.1} \
             ms, {} operations, {} errors{cpu}",
            size_text(load.size),
            load.clients,
            measured.percentile(50),
            measured.percentile(99),
            measured.latencies.len(),
            measured.errors
        )
    });
}

fn print_metadata(context: &Context, count: u16, measured: &Measurement) {
    let value: Value = json!({
        "bench": "metadata", "clients": count, "commits": measured.latencies.len(), "errors": measured.errors,
        "seconds": measured.took.as_secs_f64(), "commits_per_second": measured.per_second(),
        "p50_ms": measured.percentile(50), "p99_ms": measured.percentile(99), "cpu_seconds": measured.cpu_seconds,
    });
    context.out.either(&value, || {
        format!(
            "metadata, concurrency {count}: {:.0} commits/s, p50 {:.2} ms, p99 {:.2} ms, {} errors, client CPU \
             {:.2} s",
            measured.per_second(),
            measured.percentile(50),
            measured.percentile(99),
            measured.errors,
            measured.cpu_seconds.unwrap_or_default()
        )
    });
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Request(error) => error.into(),
            Error::InvalidKey(_) => Self::usage(error.to_string()),
            Error::SizeTooLarge => Self::usage("--size exceeds the addressable memory"),
            Error::OperationsFailed { .. } => Self::failed(ErrorCode::BenchmarkFailed, error.to_string()),
        }
    }
}
