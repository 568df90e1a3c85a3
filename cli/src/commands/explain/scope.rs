//! The `explain` command for a study, bucket or object, which shows what prevents its deletion.

use pacsvault_model::{ids::ObjectScope, wire::v1};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    commands::{
        hold::{HOLD_FIELDS, hold_json},
        shared::retention_status::{fetch_statuses, retention_request},
        tier,
    },
    context::Context,
    failure::Failure,
    output::{Report, count_text, print_records, time_text},
    resolve::object::{parse_key, parse_scope},
};

/// Explains what prevents the deletion of a study or bucket. If `name` is an object key, explains
/// the study or bucket that contains the object.
pub async fn run(context: &Context, name: &str) -> Result<(), Failure> {
    let client = context.connect()?;
    let scope = parse_scope(&client, name).or_else(|_| {
        parse_key(name, &client.config().tenant).map(|key| ObjectScope::containing(&key))
    })?;
    let status = fetch_statuses(&client, retention_request(&scope))
        .await?
        .pop()
        .filter(|status| status.objects + status.trashed > 0);
    let status = status
        .ok_or_else(|| Failure::new(ErrorCode::NotFound, format!("no objects found in {scope}")))?;
    let report = ScopeExplanation {
        scope: &scope,
        status: &status,
        dates: status.dates.iter().map(date_row).collect(),
        holds: status.holds.iter().map(hold_json).collect(),
    };
    context.out.print(&report);
    for (fields, rows) in [
        (&["rule", "until", "if_latest"][..], report.dates),
        (&HOLD_FIELDS, report.holds),
    ] {
        if !context.out.json && !rows.is_empty() {
            context.out.print_line("");
            print_records(context.out, fields, rows);
        }
    }
    Ok(())
}

fn date_row(date: &v1::RetentionDate) -> Value {
    json!({"rule": date.rule, "until": time_text(date.until_millis), "if_latest": date.if_latest})
}

/// The retention status of a study or bucket. In the text format, `dates` and `holds` follow as
/// tables.
struct ScopeExplanation<'a> {
    scope: &'a ObjectScope,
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
            "tier": tier::study_tier_json(status),
        })
    }

    fn text(&self) -> String {
        let Self { scope, status, .. } = *self;
        let deletion_status = if status.retention_reason.is_empty() {
            "not blocked by a legal hold or retention rule"
        } else {
            &status.retention_reason
        };
        let tier = scope
            .study()
            .map(|_| format!("\n{}", tier::study_tier_text(status)))
            .unwrap_or_default();
        format!(
            "{scope}: {}, {} in the trash\nDeletion: {deletion_status}{tier}",
            count_text(status.objects, "object"),
            count_text(status.trashed, "version")
        )
    }
}
