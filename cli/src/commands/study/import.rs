//! The `study import` command, which decides the patient of outside studies before it stores them.

use pacsvault_cli_args::StudyImport;
use pacsvault_client::curation::{
    import::Import,
    patient::{patient_text, summary_of},
};
use pacsvault_dicom::Patient;
use pacsvault_transfer::upload::{Options, read_headers};

use crate::{
    commands::{object::put, shared::assignment},
    context::Context,
    failure::Failure,
    output::{eprint_line, print_records, report_dry_run},
};

const FIELDS: [&str; 8] = [
    "study",
    "instances",
    "already_stored",
    "patient",
    "name",
    "birth_date",
    "sex",
    "same_id_in_archive",
];

pub async fn run(context: &Context, args: StudyImport) -> Result<(), Failure> {
    let client = context.connect()?;
    let issuer = args.issuer.unwrap_or_default();
    let mut options = Options::from(args.files);
    let headers = read_headers(&options.paths)?.into_iter();
    let instances = headers.map(|header| (header.study, header.attributes));
    let import = Import::preview(&client, instances.collect(), &issuer).await?;
    print_records(context.out, &FIELDS, import.rows.clone());
    if let Some(label) = &args.patient {
        let (values, differences) = import.local_patient(&client, label).await?;
        let target = summary_of(Patient::from_attributes(&values).as_ref());
        eprint_line(format!("\nAssign to {}", patient_text(&target)));
        assignment::check(&differences, args.yes, args.force)?;
        if args.yes {
            import.assign(&client, &values).await?;
        }
    } else if issuer.is_empty() {
        eprint_line("\nTo import the files, add --patient ID or --issuer ISSUER.");
    } else {
        import.check_own_ids()?;
    }
    if !args.yes {
        return report_dry_run(context.out);
    }
    options.default_issuer = Some(issuer);
    put::run(context, options).await
}
