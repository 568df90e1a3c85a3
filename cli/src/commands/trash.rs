//! The `trash` commands, which list, restore and purge deleted data.

use pacsvault_cli_args::retention::{Reach, Trash};
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::{Command, command::Govern, trash::VERSIONS_AT_ONCE},
    ids::Extent,
    wire::v1,
};
use serde_json::{Value, json};

use super::{
    policy,
    shared::{
        destructive::destroy,
        retention_status::{about, reached, standings},
    },
};
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, counted, done, dry_run, show, size_text, span_text, time_text},
    resolve::object::extent,
};

/// Shows what of `reach` is in the trash.
async fn trashed(
    context: &Context,
    client: &Client,
    reach: Option<Reach>,
) -> Result<Vec<v1::RetentionStatus>, Failure> {
    let mut all = match reach.filter(|reach| !reach.all) {
        Some(reach) => reached(client, reach).await?,
        None => {
            standings(client, v1::ExplainRetentionRequest { trashed: true, ..about(&client.config().tenant) }).await?
        }
    };
    all.retain(|one| one.trashed > 0);
    let row = |it: &v1::RetentionStatus| json!({"scope": it.scope, "versions": it.trashed, "purge_at": time_text(it.purge_millis), "blocked_by": it.retention_reason});
    show(context.out, &["scope", "versions", "purge_at", "blocked_by"], all.iter().map(row));
    Ok(all)
}

/// As many commands as all that is in the trash of these needs.
fn for_all(
    client: &Client,
    all: &[v1::RetentionStatus],
    command: fn(Extent) -> Govern,
) -> Result<Vec<Command>, Failure> {
    let each = all.iter().flat_map(|one| (0..one.trashed).step_by(VERSIONS_AT_ONCE).map(move |_| one));
    each.map(|one| Ok(command(extent(client, &one.scope)?).into())).collect()
}

pub async fn run(context: &Context, command: Trash) -> Result<(), Failure> {
    let (client, out) = (context.connect()?, context.out);
    let versions = |all: &[v1::RetentionStatus]| counted(all.iter().map(|one| one.trashed).sum::<u64>(), "version");
    match command {
        Trash::List => {
            trashed(context, &client, None).await?;
            let overview = client.governance().overview().await?;
            out.print(&TrashUsage {
                size_bytes: overview.trash_bytes,
                max_bytes: overview.max_trash_bytes,
                retention_s: overview.trash_retention_s,
            });
            Ok(())
        }
        Trash::Configure { window, size, yes } => {
            let old = policy::whole(&client).await?;
            let mut new = old.clone();
            let own = policy::tenant_in(&mut new, client.config().tenant.as_str());
            own.trash_retention_s =
                window.map(|window| u32::try_from(window.as_secs()).unwrap_or(u32::MAX)).or(own.trash_retention_s);
            own.max_trash_bytes = size.or(own.max_trash_bytes);
            policy::replace(context, &client, (&old, new), yes).await
        }
        Trash::Restore { reach, yes } => {
            let all = trashed(context, &client, Some(reach)).await?;
            if !yes {
                return dry_run(out);
            }
            let commands = for_all(&client, &all, Govern::Restore)?;
            // One by one, so that writes come between them.
            for one in out.count_bar(commands.len() as u64).wrap_iter(commands.chunks(1)) {
                client.governance().execute(one).await?;
            }
            done(out, format!("\nRestored {}.", versions(&all)))
        }
        Trash::Empty { reach, yes } => {
            let is_all = reach.all;
            let mut all = trashed(context, &client, Some(reach)).await?;
            if !yes {
                return dry_run(out);
            }
            all.retain(|one| one.retention_reason.is_empty() || !is_all);
            destroy(context, &client, &for_all(&client, &all, Govern::Purge)?).await?;
            done(out, format!("\nPermanently deleted {}.", versions(&all)))
        }
        Trash::Resume => {
            let state = if client.governance().overview().await?.deletions_suspended {
                "are allowed again."
            } else {
                "were not suspended. Use --tenant to select a different tenant."
            };
            client.governance().execute(&[Govern::Resume(client.config().tenant.clone()).into()]).await?;
            done(out, format!("Deletions in tenant {} {state}", client.config().tenant))
        }
    }
}

struct TrashUsage {
    size_bytes: u64,
    /// The size limit, or 0 if there is none.
    max_bytes: u64,
    retention_s: u64,
}

impl Report for TrashUsage {
    fn json(&self) -> Value {
        json!({"summary": {"bytes": self.size_bytes, "max_bytes": self.max_bytes, "retention_s": self.retention_s}})
    }

    fn text(&self) -> String {
        let limit = if self.max_bytes == 0 {
            "no size limit".to_owned()
        } else {
            format!("limit {}", size_text(self.max_bytes))
        };
        format!(
            "\nThe trash contains {} ({limit}). Deleted data remains restorable for {}.",
            size_text(self.size_bytes),
            span_text(self.retention_s)
        )
    }
}
