//! The `backup status` and `backup retire` commands.

use pacsvault_cli_args::backup::Reports;
use pacsvault_model::{catalog::reports::Kind, wire::v1};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::wall_now;
use pacsvault_view::way_back;

use crate::{
    context::Context,
    failure::Failure,
    output::{done, show},
};

pub async fn run(context: &Context, command: Reports) -> Result<(), Failure> {
    let client = context.connect()?;
    let records = client.governance().overview().await?.reports;
    let Reports::Retire { name } = command else {
        let fields = ["kind", "name", "state", "last_success", "due", "reported_by", "detail"];
        show(context.out, &fields, records.iter().map(|record| way_back::record(record, wall_now())));
        return Ok(());
    };
    let is_meant = |last: &v1::JobReport| last.name == name && last.kind != Kind::Medium.as_str();
    let meant: Vec<v1::JobReport> = records.into_iter().filter_map(|record| record.last).filter(is_meant).collect();
    if meant.is_empty() {
        let failure = Failure::failed(
            ErrorCode::NotFound,
            format!("cannot retire backup repository {name}: no backup job has reported on it"),
        );
        return Err(failure.hint("run `pacsvault backup status` to list the repositories"));
    }
    for last in meant {
        client.reports().submit(v1::JobReport { retired: true, ..last }).await?;
    }
    done(context.out, format!("Stopped monitoring backup repository {name}. The repository itself was not modified."))
}
