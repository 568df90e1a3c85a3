//! How far the way back is open: backups, drills, media and the trash at a glance, and what of it asks for somebody to act.
//!
//! **Invariants.** Nothing is remembered. A cluster that never had a backup gets no warning: each new one would fail its own status.
//! The console and a metric tell of that.

use pacsvault_model::{
    catalog::govern::report::{self, State},
    ids::{Span, WallMillis},
    policy::{Need, Within},
    wire::v1,
};
use pacsvault_ports::peer::{Class, Fault, Warning};

use crate::{Error, Governance, guard::Asking};

impl Asking<'_> {
    pub(crate) async fn protection(&self) -> Result<v1::ProtectionReply, Error> {
        self.require_within(Need::STATUS, Within::Anywhere, None).await?;
        self.catch_up().await;
        self.governance.protection()
    }
}

impl Governance {
    /// As this node's replica has it.
    pub(crate) fn protection(&self) -> Result<v1::ProtectionReply, Error> {
        let replica = self.replica()?;
        let none = || Fault::new(Class::Retry, "PV-NOT-MEMBER", "this node is no member yet");
        Ok(report::protection(replica.view().as_ref(), replica.layout().ok_or_else(none)?.as_ref(), self.now()?)?)
    }
}

/// On what of it an operator must act.
pub(crate) fn warnings(all: &v1::ProtectionReply) -> Vec<Warning> {
    let runs = all.reports.iter().filter_map(|record| of_run(record, WallMillis(all.now_millis)));
    runs.chain(all.media.as_ref().and_then(of_media)).chain(all.windows.iter().filter_map(of_window)).collect()
}

fn of_run(record: &v1::ReportRecord, now: WallMillis) -> Option<Warning> {
    let v1::Report { kind, name, detail, .. } = record.last.as_ref()?;
    let since = |millis: u64| Span(now.0.saturating_sub(millis));
    let good = match record.good_millis {
        0 => "there has been no good one".to_owned(),
        then => format!("the last good one was {} ago", since(then)),
    };
    let (run, command) = match kind.as_str() {
        "backup" => ("backup", "backup run"),
        "verify" => ("verification", "backup verify"),
        other => (other, other),
    };
    match State::of(record, now) {
        State::Good | State::Awaited => None,
        State::Failed => Some(Warning::new(
            "PV-REPORT-FAILED",
            format!("the {run} of repository {name} failed {} ago, and {good}: {detail}", since(record.at_millis)),
            format!("read the log of its job, mend the cause, and run `pacsvault {command}` again"),
        )),
        State::Overdue => Some(Warning::new(
            "PV-REPORT-OVERDUE",
            format!("the {run} of repository {name} is {} overdue, and {good}", since(record.due_millis)),
            format!(
                "see why its CronJob or timer does not run. If this repository is given up: `pacsvault reports retire {name}`"
            ),
        )),
    }
}

fn of_media(media: &v1::MediaSums) -> Option<Warning> {
    let v1::MediaSums { count, failed, overdue, .. } = media;
    let text = format!(
        "offline media need a look: {failed} failed when last read, {overdue} due to be read again, of {count}"
    );
    let action = "`pacsvault media list` names them: verify those that are due, and write anew what has failed";
    (failed + overdue > 0).then(|| Warning::new("PV-MEDIA-DUE", text, action))
}

fn of_window(window: &v1::TrashWindow) -> Option<Warning> {
    let percent = (u128::from(window.bytes) * 100).checked_div(window.bytes_max.into())?;
    let text = format!("the trash of tenant {} is at {percent} % of its bound, where deleting stops", window.tenant);
    let action = "see who deleted: `pacsvault audit show --action delete`. If it was meant: wait, or raise the bound with `pacsvault trash limit --size SIZE`";
    report::is_filling(window).then(|| Warning::new("PV-TRASH-FILLING", text, action))
}
