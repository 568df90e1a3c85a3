//! Stores a DICOM file and verifies its receipt.
//!
//! Run `cargo run -p pacsvault-client --example store_file -- CONFIG FILE`, where `CONFIG` is a
//! client configuration file. For a development cluster, use the `config` path from `pacsvault dev
//! info --json`.

use std::{env, fs::File, path::Path};

use anyhow::{Result, bail, ensure};
use pacsvault_client::{
    Client, Config, ObjectKey, PutHeader, Receipt, Settings, Source, dicom, receipt,
};

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [config_path, file_path] = arguments.as_slice() else {
        bail!("usage: store_file CONFIG FILE")
    };
    let config = Config::try_from(Settings::from_file(Path::new(config_path))?)?;
    let client = Client::connect(config)?;

    let receipt = store_file(&client, Path::new(file_path)).await?;
    println!(
        "Stored {} as version {} ({} bytes)",
        receipt.key, receipt.version, receipt.size_bytes
    );
    Ok(())
}

/// Stores the DICOM file at `path` and returns its verified receipt.
pub async fn store_file(client: &Client, path: &Path) -> Result<Receipt> {
    // Creating the source first makes the write fail if the file changes after its header has been
    // read.
    let source = Source::file(path)?;
    let dicom_header = dicom::read_file(&File::open(path)?)?;
    let key = ObjectKey::for_instance(&client.config().tenant, &dicom_header);

    let mut header = PutHeader::new(key.clone(), "application/dicom");
    // The cluster does not parse the content. Searches match only these attributes.
    header.attributes = dicom_header.attributes;
    let output = client.put(header, &source, &|_bytes_sent| {}).await?;

    // Verification needs only the CA certificate, so a saved receipt can also be verified later
    // without the cluster.
    let (receipt, _signer) =
        receipt::verify(&output.signed_receipt, client.credentials().ca_pem())?;
    ensure!(receipt.key == key, "the receipt is for a different object");
    ensure!(
        receipt.digest == source.digest().await?,
        "the receipt is for different content"
    );
    Ok(receipt)
}
