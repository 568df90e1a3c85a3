//! Times single reads with the client library, for `cargo xtask bench packs`.
//!
//! Usage: `slice_bench CONFIG`, where `CONFIG` is a client configuration with a gateway certificate.
//! Each line of standard input has the form `OPERATION STUDY INDEX`, and reads one instance of a
//! study. The operation `get` includes the catalog lookup, and `read` uses the record from an
//! earlier listing. The result of each read is printed as a line of JSON.

use std::{collections::BTreeMap, env, io, path::Path, time::Instant};

use anyhow::{Context, bail, ensure};
use futures::TryStreamExt;
use pacsvault_client::{Client, Config, GetQuery, ListScope, Settings};
use pacsvault_model::{catalog::CommittedVersion, pack::is_member};
use pacsvault_runtime::allocator::{Allocator, keep_freed_memory};
use serde_json::{Value, json};

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> anyhow::Result<()> {
    keep_freed_memory();
    tokio::runtime::Runtime::new()?.block_on(run())
}

async fn run() -> anyhow::Result<()> {
    let config_path = env::args().nth(1).context("usage: slice_bench CONFIG")?;
    let config = Config::try_from(Settings::from_file(Path::new(&config_path))?)?;
    let client = Client::connect(config)?;
    let mut studies: BTreeMap<String, Vec<CommittedVersion>> = BTreeMap::new();
    for line in io::stdin().lines() {
        let line = line?;
        let fields: Vec<&str> = line.split(' ').collect();
        let [operation, study, index] = fields[..] else {
            bail!("expected OPERATION STUDY INDEX, but found {line:?}");
        };
        if !studies.contains_key(study) {
            let scope = ListScope::Study(study.parse()?);
            let instances = client
                .list_instances(&client.config().tenant, scope)
                .await?;
            studies.insert(study.to_owned(), instances);
        }
        let instance = studies[study].get(index.parse::<usize>()?);
        let instance = instance.context("the study has no instance with this index")?;
        println!("{}", time_read(&client, operation, instance).await?);
    }
    Ok(())
}

async fn time_read(
    client: &Client,
    operation: &str,
    instance: &CommittedVersion,
) -> anyhow::Result<Value> {
    let started_at = Instant::now();
    let mut size_bytes = 0;
    match operation {
        "get" => {
            let mut content = client.get(GetQuery::whole(instance.key())).await?;
            while let Some(chunk) = content.try_next().await? {
                size_bytes += chunk.len() as u64;
            }
        }
        "read" => {
            let mut download = client.coordinator().read(instance.clone(), 0, None)?;
            while let Some(chunk) = download.next().await.transpose()? {
                size_bytes += chunk.len() as u64;
            }
        }
        _ => bail!("unknown operation {operation:?}; use get or read"),
    }
    let elapsed = started_at.elapsed();
    ensure!(
        size_bytes == instance.commit.size_bytes,
        "the read was incomplete"
    );
    Ok(json!({
        "seconds": elapsed.as_secs_f64(),
        "size_bytes": size_bytes,
        "packed": is_member(&instance.commit),
    }))
}
