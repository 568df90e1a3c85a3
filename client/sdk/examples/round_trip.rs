//! Stores a DICOM file, finds the studies of a patient, and retrieves them.

use futures::TryStreamExt;
use pacsvault_sdk::{Builder, Query, Selection};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = Builder::from_env()?.connect().await?;
    client.store_file("study/ct-0001.dcm").await?;

    let mut studies = client.find(Query::studies().filter("PatientName", "Phantom*"));
    while let Some(study) = studies.try_next().await? {
        let mut instances = client.retrieve(Selection::study(&study["StudyInstanceUID"]));
        while let Some(instance) = instances.try_next().await? {
            std::fs::write(instance.name.instance + ".dcm", instance.file)?;
        }
    }
    Ok(())
}
