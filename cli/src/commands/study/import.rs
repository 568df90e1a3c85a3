//! The `study import` command, which decides the patient of outside studies before it stores them.

use std::collections::BTreeMap;

use pacsvault_admin::identity::correction::assignment;
use pacsvault_cli_args::StudyImport;
use pacsvault_client::{Attribute, Client, ErrorCode, Find, FindLevel, Freshness, Uid};
use pacsvault_dicom::{Patient, PatientId, correction::check_value, tags};
use pacsvault_model::{limits::LIST_ROWS_MAX, study_view::assign_issuer};
use pacsvault_transfer::upload::{Options, read_headers};
use serde_json::json;

use crate::{
    commands::{
        object::put,
        shared::patient::{patient_text, summary_of, with_patient},
    },
    context::Context,
    failure::Failure,
    output::{eprint_line, print_records, report_dry_run},
};

/// The attributes that the instances will be stored with, by study and patient.
type Contents = BTreeMap<(Uid, Option<Patient>), Vec<Vec<Attribute>>>;

pub async fn run(context: &Context, args: StudyImport) -> Result<(), Failure> {
    let client = context.connect()?;
    let issuer = args.issuer.unwrap_or_default();
    check_value(&Attribute {
        tag: tags::ISSUER_OF_PATIENT_ID,
        value: issuer.clone(),
    })
    .map_err(Failure::usage)?;
    let mut options = Options::from(args.files);
    let mut contents = Contents::new();
    for mut header in read_headers(&options.paths)? {
        assign_issuer(&mut header.attributes, &issuer);
        contents
            .entry((header.study, Patient::from_attributes(&header.attributes)))
            .or_default()
            .push(header.attributes);
    }
    if contents.is_empty() {
        return Err(Failure::usage("no DICOM instances were found"));
    }
    let has_collision = print_preview(context, &client, &contents).await?;
    if let Some(label) = &args.patient {
        let patients = Vec::from_iter(contents.keys().filter_map(|(_, patient)| patient.as_ref()));
        if patients
            .iter()
            .any(|left| patients.iter().any(|right| left.differs_from(right)))
        {
            return Err(Failure::new(
                ErrorCode::AmbiguousPatient,
                "cannot assign the files to one patient, because they name several",
            )
            .with_hint("import the files of each patient separately"));
        }
        let received = patients
            .first()
            .map(|patient| patient.demographics.clone())
            .unwrap_or_default();
        let values = assignment(&client, label, &received).await?;
        let target = Patient::from_attributes(&values);
        for (study, _) in contents.keys() {
            check_not_stored_for_another(&client, study, target.as_ref()).await?;
        }
        eprint_line(format!(
            "\nAssign to {}",
            patient_text(&summary_of(target.as_ref()))
        ));
        for ((study, _), instances) in contents.iter().filter(|_| args.yes) {
            client
                .corrections()
                .correct_in_advance(
                    study,
                    &values,
                    instances,
                    "imported from another institution",
                )
                .await?;
        }
    } else if issuer.is_empty() {
        eprint_line("\nTo import the files, add --patient ID or --issuer ISSUER.");
    } else if has_collision {
        return Err(Failure::new(
            ErrorCode::AmbiguousPatient,
            "cannot import the files: the archive has another person with the same ID and issuer",
        )
        .with_hint("choose another issuer, or use --patient"));
    }
    if !args.yes {
        return report_dry_run(context.out);
    }
    options.default_issuer = Some(issuer);
    put::run(context, options).await
}

/// Prints the studies, and returns whether the identity of one belongs to another person in the archive.
async fn print_preview(
    context: &Context,
    client: &Client,
    contents: &Contents,
) -> Result<bool, Failure> {
    let mut has_collision = false;
    let mut rows = Vec::new();
    for ((study, patient), instances) in contents {
        let mut namesakes = Vec::new();
        if let Some(Patient {
            id: Some(id),
            demographics,
        }) = patient
        {
            namesakes = patients_with_id(client, &id.id).await?;
            has_collision |= namesakes.iter().any(|other| {
                other.id.as_ref() == Some(id) && other.demographics.contradicts(demographics)
            });
        }
        let same_id = Vec::from_iter(
            namesakes
                .iter()
                .map(|other| patient_text(&summary_of(Some(other)))),
        );
        let row = json!({"study": study.to_string(), "instances": instances.len(), "same_id_in_archive": same_id});
        rows.push(with_patient(row, &summary_of(patient.as_ref())));
    }
    print_records(
        context.out,
        &[
            "study",
            "instances",
            "patient",
            "name",
            "birth_date",
            "sex",
            "same_id_in_archive",
        ],
        rows,
    );
    Ok(has_collision)
}

async fn patients_with_id(client: &Client, id: &str) -> Result<Vec<Patient>, Failure> {
    let any_issuer = PatientId {
        id: id.to_owned(),
        issuer: "*".to_owned(),
    };
    let query = Find {
        tenant: client.config().tenant.clone(),
        level: FindLevel::Patient,
        filters: any_issuer.to_attributes(),
        fuzzy: false,
        order: None,
        skip_rows: 0,
        page_token: Vec::new(),
        page_size: LIST_ROWS_MAX,
        count: false,
        freshness: Freshness::Linearizable,
    };
    Ok(client
        .search(query)
        .await?
        .rows
        .iter()
        .filter_map(|row| Patient::from_attributes(row))
        .collect())
}

async fn check_not_stored_for_another(
    client: &Client,
    uid: &Uid,
    target: Option<&Patient>,
) -> Result<(), Failure> {
    let study = client.open_study(uid).await?;
    let mut stored = study.instances.iter().map(|instance| {
        PatientId::from_attributes(&study.view.corrected_attributes(instance.attributes()))
    });
    if stored.all(|id| id.as_ref() == target.and_then(|target| target.id.as_ref())) {
        return Ok(());
    }
    Err(Failure::new(
        ErrorCode::AmbiguousPatient,
        format!("study {uid} is already stored under another patient ID"),
    )
    .with_hint("reassign it with `pacsvault study correct`"))
}
