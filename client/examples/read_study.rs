//! Downloads all DICOM instances of a study.
//!
//! Run `cargo run -p pacsvault-client --example read_study -- CONFIG STUDY_UID DIRECTORY`, where
//! `CONFIG` is a client configuration file. For a development cluster, use the `config` path from
//! `pacsvault dev info --json`.

use std::{env, path::Path};

use anyhow::{Context, Result, bail, ensure};
use futures::TryStreamExt;
use pacsvault_client::{Client, Config, Freshness, GetQuery, ListScope, Settings, Uid};
use tokio::{fs, io::AsyncWriteExt};

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [config_path, study, directory] = arguments.as_slice() else {
        bail!("usage: read_study CONFIG STUDY_UID DIRECTORY")
    };
    let config = Config::try_from(Settings::from_file(Path::new(config_path))?)?;
    let client = Client::connect(config)?;

    let count = read_study(&client, study.parse()?, Path::new(directory)).await?;
    println!("Wrote {count} instances to {directory}");
    Ok(())
}

/// Writes each instance of `study` to `directory/SERIES_UID/INSTANCE_UID.dcm` and returns the
/// number of instances.
///
/// The files are exactly as they were stored. Corrections to the study are not applied to them.
pub async fn read_study(client: &Client, study: Uid, directory: &Path) -> Result<usize> {
    let instances = client
        .list_instances(&client.config().tenant, ListScope::Study(study.clone()))
        .await?;
    ensure!(!instances.is_empty(), "study {study} has no instances");

    for instance in &instances {
        let key = instance.key();
        let series_uid = key.series().context("the object is not a DICOM instance")?;
        let instance_uid = key
            .instance()
            .context("the object is not a DICOM instance")?;
        let series_directory = directory.join(series_uid.as_str());
        fs::create_dir_all(&series_directory).await?;
        let path = series_directory.join(format!("{instance_uid}.dcm"));

        let mut query = GetQuery::whole(key);
        query.version = Some(instance.version);
        query.freshness = Freshness::AtLeast(instance.index);
        let mut content = client.get(query).await?;

        // A read can fail partway, so the file gets its final name only after the stream has ended
        // without an error.
        let partial_path = path.with_extension("partial");
        let mut file = fs::File::create(&partial_path).await?;
        while let Some(chunk) = content.try_next().await? {
            file.write_all(&chunk).await?;
        }
        file.flush().await?;
        fs::rename(&partial_path, &path).await?;
    }
    Ok(instances.len())
}
