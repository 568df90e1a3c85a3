//! The `explain` command for a study, bucket or object, which shows what prevents its deletion.

use pacsvault_model::{ids::Extent, wire::v1};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    commands::{
        hold::{HOLD_FIELDS, hold_value},
        shared::retention_status::{about, standings},
        tier,
    },
    context::Context,
    failure::Failure,
    output::{Report, counted, show, time_text},
    resolve::object::{extent, parse_key},
};

/// Tells what keeps a study, a bucket, or the one that an object is in.
pub async fn run(context: &Context, name: &str) -> Result<(), Failure> {
    let client = context.connect()?;
    let extent =
        extent(&client, name).or_else(|_| parse_key(name, &client.config().tenant).map(|key| Extent::of(&key)))?;
    let it = standings(&client, about(&extent)).await?.pop().filter(|it| it.objects + it.trashed > 0);
    let it = it.ok_or_else(|| Failure::failed(ErrorCode::NotFound, format!("no objects found in {extent}")))?;
    let report = ScopeExplanation {
        scope: &extent,
        status: &it,
        dates: it.dates.iter().map(date_row).collect(),
        holds: it.holds.iter().map(hold_value).collect(),
    };
    context.out.print(&report);
    for (fields, rows) in [(&["rule", "until", "if_latest"][..], report.dates), (&HOLD_FIELDS, report.holds)] {
        if !context.out.json && !rows.is_empty() {
            context.out.say("");
            show(context.out, fields, rows);
        }
    }
    Ok(())
}

fn date_row(date: &v1::RetentionDate) -> Value {
    json!({"rule": date.rule, "until": time_text(date.until_millis), "if_latest": date.if_latest})
}

/// The retention status of a study or bucket. In the text format, `dates` and `holds` follow as tables.
struct ScopeExplanation<'a> {
    scope: &'a Extent,
    status: &'a v1::RetentionStatus,
    dates: Vec<Value>,
    holds: Vec<Value>,
}

impl Report for ScopeExplanation<'_> {
    fn json(&self) -> Value {
        let status = self.status;
        json!({
            "scope": status.scope, "objects": status.objects, "trashed": status.trashed,
            "blocked_by": status.retention_reason, "retention": self.dates, "holds": self.holds,
            "tier": tier::value(status),
        })
    }

    fn text(&self) -> String {
        let Self { scope, status, .. } = *self;
        let verdict = if status.retention_reason.is_empty() {
            "not blocked by a legal hold or retention rule"
        } else {
            &status.retention_reason
        };
        let tier = scope.study().map(|_| format!("\n{}", tier::words(status))).unwrap_or_default();
        format!(
            "{scope}: {}, {} in the trash\nDeletion: {verdict}{tier}",
            counted(status.objects, "object"),
            counted(status.trashed, "version")
        )
    }
}
