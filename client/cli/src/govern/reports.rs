//! `reports`: what backups, verifications, drills and media have last told the cluster.

use pacsvault_model::{catalog::govern::report::Kind, wire::v1};
use pacsvault_runtime::wall_now;
use pacsvault_view::way_back;

use super::{done, show};
use crate::{Context, args::govern::Reports, failure::Failure};

pub(super) async fn run(context: &Context, command: Reports) -> Result<(), Failure> {
    let client = context.connect()?;
    let records = client.overview().await?.reports;
    let Reports::Retire { name } = command else {
        let fields = ["kind", "name", "state", "last_good", "due", "by", "detail"];
        show(context.out, &fields, records.iter().map(|record| way_back::record(record, wall_now())));
        return Ok(());
    };
    let is_meant = |last: &v1::Report| last.name == name && last.kind != Kind::Medium.as_str();
    let meant: Vec<v1::Report> = records.into_iter().filter_map(|record| record.last).filter(is_meant).collect();
    if meant.is_empty() {
        let failure = Failure::failed("PV-NOT-FOUND", format!("nothing was reported of a repository {name}"));
        return Err(failure.hint("`pacsvault reports list` shows the names"));
    }
    for last in meant {
        client.report(v1::Report { retired: true, ..last }).await?;
    }
    done(context.out, format!("nothing is due of the repository {name} any more; it is itself untouched"))
}
