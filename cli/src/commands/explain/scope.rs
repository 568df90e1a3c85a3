//! The `explain` command for a study, bucket or object, which shows what prevents its deletion.

use pacsvault_model::{ids::Extent, wire::v1};
use pacsvault_ports::peer::ErrorCode;
use serde_json::json;

use crate::{
    commands::{
        hold::{HOLD_FIELDS, hold_value},
        shared::retention_status::{about, standings},
        tier,
    },
    context::Context,
    failure::Failure,
    output::{counted, show, time_text},
    resolve::object::{extent, parse_key},
};

/// Tells what keeps a study, a bucket, or the one that an object is in.
pub async fn run(context: &Context, name: &str) -> Result<(), Failure> {
    let client = context.connect()?;
    let extent =
        extent(&client, name).or_else(|_| parse_key(name, &client.config().tenant).map(|key| Extent::of(&key)))?;
    let it = standings(&client, about(&extent)).await?.pop().filter(|it| it.objects + it.trashed > 0);
    let it = it.ok_or_else(|| Failure::failed(ErrorCode::NotFound, format!("no objects found in {extent}")))?;
    let date = |it: &v1::RetentionDate| json!({"rule": it.rule, "until": time_text(it.until_millis), "if_latest": it.if_latest});
    let (dates, holds) = (Vec::from_iter(it.dates.iter().map(date)), Vec::from_iter(it.holds.iter().map(hold_value)));
    let value = json!({"scope": it.scope, "objects": it.objects, "trashed": it.trashed, "blocked_by": it.retention_reason, "retention": dates, "holds": holds, "tier": tier::value(&it)});
    context.out.either(&value, || {
        let verdict = if it.retention_reason.is_empty() {
            "not blocked by a legal hold or retention rule"
        } else {
            &it.retention_reason
        };
        let tier = extent.study().map(|_| format!("\n{}", tier::words(&it))).unwrap_or_default();
        format!(
            "{extent}: {}, {} in the trash\nDeletion: {verdict}{tier}",
            counted(it.objects, "object"),
            counted(it.trashed, "version")
        )
    });
    for (fields, rows) in [(&["rule", "until", "if_latest"][..], dates), (&HOLD_FIELDS, holds)] {
        if !context.out.json && !rows.is_empty() {
            context.out.say("");
            show(context.out, fields, rows);
        }
    }
    Ok(())
}
