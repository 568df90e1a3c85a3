//! The `retention` and `hold` commands, and `explain` for a study or an object.

use pacsvault_model::{
    catalog::{Command, govern::Govern},
    ids::Extent,
    wire::v1,
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use super::{about, access, destroy, done, dry_run, extent, reached, remove, show, standings, tier};
use crate::{
    Context,
    args::retention::{Hold, Retention},
    failure::Failure,
    inspect::parse_key,
    output::{counted, time_text},
};

const HOLD_FIELDS: [&str; 4] = ["name", "scope", "placed_by", "placed_at"];

fn hold_value(hold: &v1::HoldRecord) -> Value {
    json!({"name": hold.name, "scope": hold.scope, "placed_by": hold.placed_by, "placed_at": time_text(hold.since_millis)})
}

/// Tells what keeps a study, a bucket, or the one that an object is in.
pub async fn explain(context: &Context, name: &str) -> Result<(), Failure> {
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

pub async fn retain(context: &Context, command: Retention) -> Result<(), Failure> {
    let client = context.connect()?;
    let tenant = client.config().tenant.to_string();
    let (name, rule, yes) = match command {
        Retention::List => {
            let tenants = client.overview().await?.policy.unwrap_or_default().tenants;
            let rules = tenants.iter().filter(|own| own.name == tenant).flat_map(|own| &own.retention_rules);
            show(
                context.out,
                &["name", "when", "years", "years_if_latest", "until_age"],
                rules.map(|rule| json!(rule)),
            );
            return Ok(());
        }
        Retention::Expire { yes } => return remove::expire(context, &client, yes).await,
        Retention::Remove { name, yes } => (name, None, yes),
        Retention::Add { name, when, years, years_if_latest, until_age, yes } => {
            (name.clone(), Some(v1::RetentionRule { name, when, years, years_if_latest, until_age }), yes)
        }
    };
    let old = access::whole(&client).await?;
    let mut new = old.clone();
    if rule.is_some() || new.tenants.iter().any(|own| own.name == tenant) {
        let own = access::tenant_in(&mut new, &tenant);
        own.retention_rules.retain(|known| known.name != name);
        own.retention_rules.extend(rule);
    }
    access::replace(context, &client, (&old, new), yes).await
}

pub async fn hold(context: &Context, command: Hold) -> Result<(), Failure> {
    let (client, out) = (context.connect()?, context.out);
    match command {
        Hold::List => show(out, &HOLD_FIELDS, client.overview().await?.holds.iter().map(hold_value)),
        Hold::Place { name, reach, reason, dry_run } => {
            let tenant = reach.all.then(|| client.config().tenant.to_string());
            for extent in reached(&client, reach).await?.into_iter().map(|one| one.scope).chain(tenant) {
                if !dry_run {
                    let reason = reason.clone().unwrap_or_default();
                    client.call(v1::PlaceHoldRequest { scope: extent.clone(), name: name.clone(), reason }).await?;
                }
                let verb = if dry_run { "Would place" } else { "Placed" };
                out.either(&json!({"name": name, "scope": extent, "done": !dry_run}), || {
                    format!("{verb} legal hold {name} on {extent}")
                });
            }
        }
        Hold::Release { name, yes } => {
            let mut holds = client.overview().await?.holds;
            holds.retain(|hold| hold.name == name);
            if holds.is_empty() {
                return Err(Failure::usage(format!("cannot release legal hold {name}: it does not exist"))
                    .hint("run `pacsvault hold list` to list legal holds"));
            }
            show(out, &HOLD_FIELDS, holds.iter().map(hold_value));
            if !yes {
                return dry_run(out);
            }
            let release = |hold: v1::HoldRecord| Some(Govern::Release(hold.scope.parse().ok()?, hold.name).into());
            destroy(context, &client, &holds.into_iter().filter_map(release).collect::<Vec<Command>>()).await?;
            return done(out, format!("\nReleased legal hold {name}."));
        }
    }
    Ok(())
}
