//! The `queue` commands, which review the instances that an isolated site has accepted.

use std::{io::Write, path::Path};

use futures::TryStreamExt;
use pacsvault_cli_args::Queue;
use pacsvault_client::Client;
use pacsvault_coordinator::queue::{Content, Entry, QueueClient, Reach};
use pacsvault_model::ids::WriteId;
use pacsvault_ports::peer::{ErrorCode, Warning};
use pacsvault_runtime::files::{IfExists, PendingFile, sync_parent_dir};
use pacsvault_view::text::{count_text, path_text, time_text};
use serde_json::json;

use crate::{
    context::Context,
    failure::Failure,
    output::{Output, print_records, report_done, report_dry_run},
};

pub async fn run(context: &Context, command: Queue) -> Result<(), Failure> {
    let client = context.connect()?;
    let queue = QueueClient::new(client.coordinator());
    let out = context.out;
    let entries = fetch_entries(out, &client, &queue).await?;
    match command {
        Queue::List => {
            print_entries(out, &entries);
            Ok(())
        }
        Queue::Retry {
            ids,
            override_erasure,
        } => {
            for entry in select(&entries, &ids)? {
                entry.retry(&queue, override_erasure).await?;
            }
            let count = count_text(ids.len(), "instance");
            report_done(out, format!("Released {count} for forwarding."))
        }
        Queue::Export { id, file } => {
            save(find(&entries, id)?.read(&queue), &file).await?;
            report_done(out, format!("Saved the instance as {}.", path_text(&file)))
        }
        Queue::Discard { ids, yes } => {
            let selected = select(&entries, &ids)?;
            if !yes {
                print_entries(out, selected);
                return report_dry_run(out);
            }
            for entry in selected {
                entry.discard(&queue).await?;
            }
            let count = count_text(ids.len(), "instance");
            report_done(out, format!("Permanently deleted {count}."))
        }
    }
}

/// Returns the entries of the tenant, and prints a warning for each node that did not respond.
async fn fetch_entries(
    out: Output,
    client: &Client,
    queue: &QueueClient,
) -> Result<Vec<Entry>, Failure> {
    let inventory = queue
        .entries(&client.config().tenant, Reach::Cluster)
        .await?;
    let layout = client.coordinator().layout().await?;
    for (id, error) in inventory.failures {
        if error.is_denial() {
            return Err(error.into());
        }
        let node = layout.nodes.get(&id);
        let name = node.map_or_else(|| id.to_string(), |node| node.name.to_string());
        out.print_to_stderr(&Warning::new(
            error.code,
            format!("the queue of node {name} is not included: {error}"),
            "repeat the command when this host can reach the node",
        ));
    }
    Ok(inventory.entries)
}

fn find(entries: &[Entry], id: WriteId) -> Result<&Entry, Failure> {
    entries.iter().find(|entry| entry.id == id).ok_or_else(|| {
        Failure::new(
            ErrorCode::NotFound,
            format!("queue entry {id} does not exist"),
        )
        .with_hint("list the entries of the tenant with `pacsvault gateway queue list`")
    })
}

fn select<'a>(entries: &'a [Entry], ids: &[WriteId]) -> Result<Vec<&'a Entry>, Failure> {
    ids.iter().map(|id| find(entries, *id)).collect()
}

fn print_entries<'a>(out: Output, entries: impl IntoIterator<Item = &'a Entry>) {
    let to_row = |entry: &Entry| {
        let reason = entry.quarantine_code();
        let nodes: Vec<&str> = entry.copies.iter().map(|copy| copy.node.as_str()).collect();
        json!({
            "id": entry.id.to_string(),
            "received": time_text(entry.id.time().0),
            "state": if reason.is_some() { "quarantined" } else { "queued" },
            "reason": reason,
            "size_bytes": entry.size_bytes,
            "nodes": nodes,
            "key": entry.key.as_ref().map(ToString::to_string),
        })
    };
    let fields = [
        "id",
        "received",
        "state",
        "reason",
        "size_bytes",
        "nodes",
        "key",
    ];
    print_records(out, &fields, entries.into_iter().map(to_row));
}

/// Creates `path` durably, because the operator may discard the entry next.
async fn save(mut content: Content, path: &Path) -> Result<(), Failure> {
    let write_failure = |error: std::io::Error| Failure::file("write", path, &error);
    let mut file = PendingFile::for_path(path, 0o600).map_err(write_failure)?;
    while let Some(bytes) = content.try_next().await? {
        file.write_all(&bytes).map_err(write_failure)?;
    }
    file.publish(path, IfExists::Fail)
        .map_err(|failure| write_failure(failure.error))?;
    sync_parent_dir(path).map_err(write_failure)
}
