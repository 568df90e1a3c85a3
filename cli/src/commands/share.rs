//! The `share` commands, which manage the links that give external recipients temporary access to a
//! study.

use std::collections::BTreeSet;

use pacsvault_cli_args::share::{Create, Share};
use pacsvault_client::{
    Client,
    shares::{self, NewShare, is_active, list_shares, series_with_reports},
};
use pacsvault_model::{
    catalog::command::GovernanceCommand,
    ids::{ObjectScope, Uid},
    wire::v1,
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use super::shared::study_names::print_study_records;
use crate::{
    context::Context,
    failure::Failure,
    output::{Output, Report, eprint_line, time_text},
    resolve::object::parse_scope,
};

pub async fn run(context: &Context, command: Share) -> Result<(), Failure> {
    let client = context.connect()?;
    let out = context.out;
    match command {
        Share::Create(args) => create(&client, out, args).await,
        Share::List { study, all } => {
            let mut shares = list_shares(&client, &client.config().tenant, study).await?;
            shares.retain(|share| all || is_active(share));
            shares.sort_by_key(|share| share.since_millis);
            print_study_records(
                out,
                &client,
                &[
                    "id",
                    "study",
                    "recipient",
                    "download",
                    "created_by",
                    "expires",
                    "state",
                ],
                shares.iter().map(share_json),
            )
            .await;
            Ok(())
        }
        Share::Revoke { ids, study } => revoke(&client, out, &ids, study).await,
    }
}

fn share_json(share: &v1::ShareSummary) -> Value {
    json!({
        "id": share.id,
        "study": share.scope,
        "series": share.series,
        "recipient": share.recipient,
        "download": share.download,
        "created_by": share.created_by,
        "created_at": time_text(share.since_millis),
        "expires": time_text(share.until_millis),
        "state": share.state,
        "revoked_by": share.revoked_by,
    })
}

async fn create(client: &Client, out: Output, args: Create) -> Result<(), Failure> {
    let report_series = series_with_reports(client, &args.study, &args.series).await?;
    let request = v1::CreateShareRequest {
        scope: ObjectScope::for_study(&client.config().tenant, args.study).to_string(),
        recipient: args.recipient,
        series: args.series.iter().map(ToString::to_string).collect(),
        download: args.download,
        duration_ms: u64::try_from(args.expires_in.as_millis()).unwrap_or(u64::MAX),
        ..v1::CreateShareRequest::default()
    };
    let NewShare { share, link, code } =
        shares::create(client, request, &args.gateway, args.require_code).await?;
    if !out.json {
        let permission = if share.download {
            "view and download"
        } else {
            "view"
        };
        let until = time_text(share.until_millis);
        eprint_line(format!(
            "Created share link {}: {} can {permission} study {} until {until}.",
            share.id, share.recipient, share.scope
        ));
        eprint_line(format!(
            "Copy the link now; it cannot be displayed again. To revoke it, run `pacsvault exchange share \
             revoke {}`.",
            share.id
        ));
        for series in &report_series {
            eprint_line(format!(
                "warning: the shared series {series} contains a report; use --series to share \
                 only selected series"
            ));
        }
    }
    out.print(&ShareCreated {
        share,
        link,
        code,
        report_series,
    });
    Ok(())
}

async fn revoke(
    client: &Client,
    out: Output,
    ids: &[String],
    study: Option<Uid>,
) -> Result<(), Failure> {
    let mut shares = list_shares(client, &client.config().tenant, study).await?;
    // The error gives the position instead of the argument, which could be a pasted link that
    // contains a secret.
    if let Some(index) = ids
        .iter()
        .position(|id| shares.iter().all(|share| share.id != *id))
    {
        let text = format!(
            "cannot revoke share links: the ID at position {} does not exist in tenant {}; no \
             links were revoked",
            index + 1,
            client.config().tenant
        );
        return Err(Failure::new(ErrorCode::NotFound, text)
            .with_hint("run `pacsvault exchange share list --all` to list the IDs"));
    }
    shares.retain(|share| {
        if ids.is_empty() {
            is_active(share)
        } else {
            ids.contains(&share.id)
        }
    });
    if shares.is_empty() {
        eprint_line("No active share links found.");
    }
    for share in shares {
        client
            .governance()
            .execute(&[GovernanceCommand::RevokeShare(
                parse_scope(client, &share.scope)?,
                share.id.clone(),
            )
            .into()])
            .await?;
        out.print(&ShareRevoked { share });
    }
    Ok(())
}

struct ShareCreated {
    share: v1::ShareSummary,
    link: String,
    /// The access code, if the link requires one.
    code: Option<String>,
    /// The shared series that contain a report.
    report_series: BTreeSet<String>,
}

impl Report for ShareCreated {
    fn json(&self) -> Value {
        let mut fields = share_json(&self.share);
        fields["link"] = json!(self.link);
        fields["code"] = json!(self.code);
        fields["reports"] = json!(self.report_series);
        fields
    }

    fn text(&self) -> String {
        match &self.code {
            Some(code) => format!(
                "{}\nAccess code (send it separately from the link): {code}",
                self.link
            ),
            None => self.link.clone(),
        }
    }
}

struct ShareRevoked {
    share: v1::ShareSummary,
}

impl Report for ShareRevoked {
    fn json(&self) -> Value {
        json!({"id": self.share.id, "study": self.share.scope, "done": true})
    }

    fn text(&self) -> String {
        let share = &self.share;
        format!(
            "Revoked share link {} (study {}, recipient {}).",
            share.id, share.scope, share.recipient
        )
    }
}
