//! The `backup status` command, which shows the job reports that the cluster has received, and the
//! `backup retire` command, which stops the monitoring of a repository.

use pacsvault_cli_args::backup::Reports;
use pacsvault_model::{catalog::reports::JobKind, wire::v1};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::wall_now;
use pacsvault_view::protection;

use crate::{
    context::Context,
    failure::Failure,
    output::{print_records, report_done},
};

pub async fn run(context: &Context, command: Reports) -> Result<(), Failure> {
    let client = context.connect()?;
    let records = client.governance().overview().await?.reports;
    let Reports::Retire { name } = command else {
        let fields = [
            "kind",
            "name",
            "state",
            "last_success",
            "oldest_unsaved_change",
            "due",
            "reported_by",
            "detail",
        ];
        print_records(
            context.out,
            &fields,
            records
                .iter()
                .map(|record| protection::job_json(record, wall_now())),
        );
        return Ok(());
    };
    let is_selected =
        |report: &v1::JobReport| report.name == name && report.kind != JobKind::Medium.as_str();
    let selected: Vec<v1::JobReport> = records
        .into_iter()
        .filter_map(|record| record.last)
        .filter(is_selected)
        .collect();
    if selected.is_empty() {
        let failure = Failure::new(
            ErrorCode::NotFound,
            format!("cannot retire backup repository {name}: no backup job has reported on it"),
        );
        return Err(failure.with_hint("run `pacsvault backup status` to list the repositories"));
    }
    for report in selected {
        client
            .reports()
            .submit(v1::JobReport {
                retired: true,
                ..report
            })
            .await?;
    }
    report_done(
        context.out,
        format!(
            "Stopped monitoring backup repository {name}. The repository itself was not modified."
        ),
    )
}
