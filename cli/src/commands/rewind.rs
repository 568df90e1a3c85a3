//! The `rewind` commands, which review the changes that a rewind has undone.

use pacsvault_cli_args::rewind::{Decision, Filter, Rewind};
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::{Command, command::GovernanceCommand, review::kind_name},
    wire::v1,
};
use pacsvault_ports::peer::{Class, ErrorCode};
use serde_json::json;

use super::shared::destructive::execute_or_request_approval;
use crate::{
    context::Context,
    failure::Failure,
    output::{count_text, eprint_line, print_records, report_done, report_dry_run, time_text},
    resolve::object::parse_scope,
};

pub async fn run(context: &Context, command: Rewind) -> Result<(), Failure> {
    let client = context.connect()?;
    match command {
        Rewind::List(filter) => list(context, &client, filter).await.map(drop),
        Rewind::Replay(decision) => decide(context, &client, decision, true).await,
        Rewind::Discard(decision) => decide(context, &client, decision, false).await,
    }
}

/// Prints the selected items, and returns them.
async fn list(
    context: &Context,
    client: &Client,
    filter: Filter,
) -> Result<Vec<v1::ReviewItem>, Failure> {
    let study = filter.study.map(|name| parse_scope(client, &name));
    let study = study.transpose()?.map(|scope| scope.to_string());
    let mut items = Vec::new();
    let mut rows = Vec::new();
    let mut next_after = Some(0);
    while let Some(after) = next_after {
        let page = client.call(v1::ListReviewItemsRequest { after }).await?;
        next_after = page.items.last().map(|item| item.id);
        for item in page.items {
            let kind = item.kind();
            let via = item.origin.clone().unwrap_or_default().principal;
            let is_actor = |subject: &String| *subject == item.actor || *subject == via;
            if (filter.items.is_empty() || filter.items.contains(&item.id))
                && filter.actor.as_ref().is_none_or(is_actor)
                && filter.kind.is_none_or(|wanted| wanted == kind)
                && study.as_ref().is_none_or(|study| *study == item.scope)
            {
                rows.push(json!({
                    "item": item.id,
                    "time": time_text(item.time_millis),
                    "kind": kind_name(kind),
                    "scope": item.scope,
                    "actor": item.actor,
                    "via": via,
                    "count": item.count,
                    "opposed_by": item.opposed_by,
                    "detail": item.detail,
                }));
                items.push(item);
            }
        }
    }
    if let Some(id) = filter
        .items
        .iter()
        .find(|id| items.iter().all(|item| item.id != **id))
    {
        let message = format!("no undecided item {id} matches the selection");
        return Err(Failure::new(ErrorCode::NotFound, message));
    }
    let fields = [
        "item",
        "time",
        "kind",
        "scope",
        "actor",
        "via",
        "count",
        "opposed_by",
        "detail",
    ];
    print_records(context.out, &fields, rows);
    Ok(items)
}

/// Continues after a rejected item, so that it does not keep unrelated studies withheld.
async fn decide(
    context: &Context,
    client: &Client,
    decision: Decision,
    replay: bool,
) -> Result<(), Failure> {
    let skips_opposed = replay && decision.filter.items.is_empty();
    let mut items = Vec::new();
    for item in list(context, client, decision.filter).await? {
        if skips_opposed && !item.opposed_by.is_empty() {
            eprint_line(format!(
                "item {} stays undecided: it is opposed by {}; discard it, or replay it by its number",
                item.id, item.opposed_by
            ));
        } else {
            items.push(item.id);
        }
    }
    if !decision.yes {
        return report_dry_run(context.out);
    }
    let mut unapproved = Vec::new();
    let mut first_error = None;
    let bar = context.out.count_bar(items.len() as u64);
    for &item in &items {
        let command = [Command::from(GovernanceCommand::Decide { item, replay })];
        match client.governance().execute(&command).await {
            Ok(()) => {}
            Err(error) if error.code == ErrorCode::ApprovalRequired => unapproved.extend(command),
            Err(error) if error.class == Class::Unknown || error.code == ErrorCode::NoLeader => {
                return Err(error.into());
            }
            Err(error) => {
                bar.suspend(|| eprint_line(format!("item {item} stays undecided: {error}")));
                first_error.get_or_insert(error);
            }
        }
        bar.inc(1);
    }
    bar.finish_and_clear();
    execute_or_request_approval(context, client, &unapproved).await?;
    if let Some(error) = first_error {
        return Err(error.into());
    }
    let verb = if replay { "Replayed" } else { "Discarded" };
    let count = count_text(items.len(), "item");
    report_done(context.out, format!("\n{verb} {count}."))
}
