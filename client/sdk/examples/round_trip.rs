//! Stores a DICOM file, finds its study, and retrieves that study into a directory.

use std::{
    env,
    fs::{self, File},
    io::Write,
    path::Path,
};

use anyhow::{Context, Result, bail};
use pacsvault_sdk::{
    Client, Config,
    api::{FindRequest, RetrieveRequest, StoreHeader, StoreResponse, retrieve_response::Part},
};

const TENANT: &str = "main";

#[tokio::main]
async fn main() -> Result<()> {
    let [_, file, dir] = &Vec::from_iter(env::args())[..] else {
        bail!("usage: round_trip FILE DIR")
    };
    let variable = |name| env::var(name).context(name);
    let client = Client::new(Config {
        endpoints: variable("PACSVAULT_ENDPOINTS")?
            .split(',')
            .map(str::to_owned)
            .collect(),
        ca_pem: fs::read(variable("PACSVAULT_CA")?)?,
        certificate_pem: fs::read(variable("PACSVAULT_CERT")?)?,
        key_pem: fs::read(variable("PACSVAULT_KEY")?)?,
        site: None,
    })?;
    round_trip(&client, Path::new(file), Path::new(dir)).await?;
    Ok(())
}

pub async fn round_trip(client: &Client, file: &Path, dir: &Path) -> Result<StoreResponse> {
    let header = StoreHeader {
        tenant: TENANT.to_owned(),
        ..Default::default()
    };
    let stored = client.store_file(header, file).await?;
    let receipt = stored.receipt.clone().context("no receipt")?;
    println!("The instance survives {:?}", receipt.durability);
    let study = receipt
        .key
        .and_then(|key| key.name)
        .context("no UIDs")?
        .study;

    let query = FindRequest {
        tenant: TENANT.to_owned(),
        filters: [("StudyInstanceUID".to_owned(), study.clone())].into(),
        ..Default::default()
    };
    println!("{:#?}", client.find(&query).await?.matches);

    let mut retrieval = client.retrieve(RetrieveRequest {
        tenant: TENANT.to_owned(),
        study,
        ..Default::default()
    });
    let partial = dir.join("partial");
    let mut output = None;
    while let Some(part) = retrieval.next().await? {
        match part {
            Part::Start(_) => output = Some(File::create(&partial)?),
            Part::Data(data) => output.as_mut().context("no file")?.write_all(&data)?,
            Part::End(name) => fs::rename(&partial, dir.join(name.instance + ".dcm"))?,
        }
    }
    Ok(stored)
}
