//! Stores a DICOM file.
//!
//! Run `cargo run -p pacsvault-client --example store_file -- CONFIG FILE`, where `CONFIG` is a
//! client configuration file. For a development cluster, use the `config` path from `pacsvault dev
//! info --json`.

use std::{env, path::Path};

use anyhow::{Result, bail};
use pacsvault_client::{Client, Config, Settings, Source, StoreOptions};

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [config_path, file_path] = arguments.as_slice() else {
        bail!("usage: store_file CONFIG FILE")
    };
    let config = Config::try_from(Settings::from_file(Path::new(config_path))?)?;
    let client = Client::connect(config)?;

    let source = Source::file(Path::new(file_path))?;
    let receipt = client
        .store(&StoreOptions::default(), &source, &|_bytes_sent| {})
        .await?
        .receipt;
    println!(
        "Stored {} as version {} ({} bytes)",
        receipt.key, receipt.version, receipt.size_bytes
    );
    Ok(())
}
