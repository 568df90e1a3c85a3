//! The synthetic hospital of a new development cluster, in which each daily job of a PACS
//! administrator can be tried.

use std::{fs, path::Path, time::Duration};

use futures::{StreamExt, stream};
use pacsvault_dicom::{dataset::DataSet, tags, transfer_syntax::EXPLICIT_LITTLE};
use pacsvault_remote::{DimseSettings, Format, RemoteArchive, RemoteError, TlsOptions};

use crate::dev::{
    Error,
    command::run_cli,
    synthetic::{self, CT_IMAGE, StudySpec},
    topology::{AE_TITLE, Ports},
};

/// The directory, within the data directory, with a study from another hospital.
pub const SAMPLE_CD: &str = "sample-cd";
/// The peer that accepts studies and discards them.
pub const WORKSTATION: &str = "WORKSTATION";
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// The ID, the name, the birth date and the sex.
type Patient = [&'static str; 4];

const ALVAREZ: Patient = ["100101", "Alvarez^Maria", "19580314", "F"];
const BECKER: Patient = ["100102", "Becker^Jonas", "19711102", "M"];
const CHEN: Patient = ["100103", "Chen^Lian", "19860527", "F"];
const DUBOIS: Patient = ["100104", "Dubois^Henri", "19490809", "M"];
/// Arrived unidentified, and is to be merged into Becker.
const UNIDENTIFIED: Patient = ["ER-0007", "Trauma^Alpha", "", "M"];
/// Has the ID of Chen by mistake, which opens a review.
const MISTYPED: Patient = ["100103", "Eriksen^Nils", "19930121", "M"];
const VISITOR: Patient = ["X-5521", "Alvarez^Maria", "19580314", "F"];

/// The patient, the modality, the date and the description.
type Study = (Patient, &'static str, &'static str, &'static str);

const STUDIES: [Study; 8] = [
    (ALVAREZ, "CT", "20250618", "CT head without contrast"),
    (DUBOIS, "XA", "20251021", "Cerebral angiography"),
    (BECKER, "MR", "20251103", "MRI brain"),
    (CHEN, "CR", "20251215", "Skull radiograph"),
    (ALVAREZ, "MR", "20260102", "MRI brain, follow-up"),
    (CHEN, "CT", "20260103", "Test scan"),
    (UNIDENTIFIED, "CT", "20260104", "CT head, trauma"),
    (MISTYPED, "CT", "20260105", "CT sinuses"),
];
const FIRST_SEED: u64 = 900;
const DELETED_STUDY_SEED: u64 = FIRST_SEED + 5;

/// Adds the peers and the studies to a running cluster, and writes the sample CD.
pub async fn create(data_dir: &Path, ports: Ports) -> Result<(), Error> {
    let ports = ports.for_local_clients();
    let run = async |command: String| run_cli(data_dir, command.split(' ')).await.map(drop);
    for modality in ["CT1", "MR1"] {
        run(format!(
            "gateway peer add {modality} --source-addresses {} --allow store",
            ports.gateway_ip
        ))
        .await?;
    }
    run(format!(
        "gateway peer add {WORKSTATION} --address {}",
        ports.workstation_address()
    ))
    .await?;
    for (seed, study) in (FIRST_SEED..).zip(STUDIES) {
        let modality = if study.1 == "MR" { "MR1" } else { "CT1" };
        let result = send(ports, modality, instances(seed, study)).await;
        result.map_err(|error| {
            Error::unavailable(format!("cannot store the sample studies: {error}"))
        })?;
    }
    run(format!(
        "retention hold place case-17 --patient {} --reason litigation",
        DUBOIS[0]
    ))
    .await?;
    run(format!(
        "study delete {} --yes",
        synthetic::study_uid(spec(DELETED_STUDY_SEED, 0, 0))
    ))
    .await?;

    // The scanner has been given another address, so its next association is rejected.
    run("gateway peer set MR1 --source-addresses 192.0.2.11".to_owned()).await?;
    let _ = send(ports, "MR1", instances(FIRST_SEED + 2, STUDIES[2])).await;

    let cd = data_dir.join(SAMPLE_CD);
    let prior = (VISITOR, "CT", "20240911", "CT head, outside hospital");
    let write_cd = || {
        fs::create_dir_all(&cd)?;
        let mut files = (1..).zip(instances(FIRST_SEED + 99, prior));
        files.try_for_each(|(number, dataset)| {
            fs::write(
                cd.join(format!("IM{number:04}")),
                synthetic::encode_file(&dataset),
            )
        })
    };
    write_cd().map_err(|error| Error::file("write", &cd, error))
}

fn spec(seed: u64, slices: u32, frames: u32) -> StudySpec {
    StudySpec {
        seed,
        slices,
        frames,
    }
}

fn instances(seed: u64, (patient, modality, date, description): Study) -> Vec<DataSet> {
    // `SPEC: PS3.6 §A`
    let (sop_class, spec) = match modality {
        "MR" => ("1.2.840.10008.5.1.4.1.1.4", spec(seed, 4, 0)),
        "CR" => ("1.2.840.10008.5.1.4.1.1.1", spec(seed, 1, 0)),
        "XA" => ("1.2.840.10008.5.1.4.1.1.12.1", spec(seed, 0, 6)),
        _ => (CT_IMAGE, spec(seed, 6, 0)),
    };
    let [id, name, birth_date, sex] = patient;
    let attributes = [
        (tags::SOP_CLASS_UID, sop_class),
        (tags::MODALITY, modality),
        (tags::STUDY_DATE, date),
        (tags::CONTENT_DATE, date),
        (tags::STUDY_DESCRIPTION, description),
        (tags::PATIENT_ID, id),
        (tags::PATIENT_NAME, name),
        (tags::PATIENT_BIRTH_DATE, birth_date),
        (tags::PATIENT_SEX, sex),
    ];
    let describe = |(_, mut dataset): (String, DataSet)| {
        for (tag, value) in attributes {
            dataset.elements.retain(|element| element.tag != tag);
            dataset.push_bytes(tag, value);
        }
        dataset
    };
    synthetic::instances(spec).map(describe).collect()
}

async fn send(ports: Ports, modality: &str, instances: Vec<DataSet>) -> Result<(), RemoteError> {
    let gateway = RemoteArchive::dimse(DimseSettings {
        address: ports.dicom_address(),
        called_ae_title: AE_TITLE.to_owned(),
        calling_ae_title: modality.to_owned(),
        tls: TlsOptions::default(),
        timeout: SEND_TIMEOUT,
    })?;
    let mut sender = gateway.sender(instances.iter().map(|dataset| Format {
        sop_class: dataset.ascii(tags::SOP_CLASS_UID),
        transfer_syntax: EXPLICIT_LITTLE.to_owned(),
    }));
    for dataset in &instances {
        sender
            .send(stream::iter([Ok(synthetic::encode_file(dataset).into())]).boxed())
            .await?;
    }
    sender.finish().await;
    Ok(())
}
