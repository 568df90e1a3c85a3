//! The `share` commands, which manage the links that give external recipients temporary access to a
//! study.
//!
//! # Invariants
//!
//! The secret of a link is generated here, and the cluster receives only its digest. A link can
//! therefore be displayed only when it is created.

use std::collections::BTreeSet;

use pacsvault_cli_args::share::{Create, Share};
use pacsvault_client::Client;
use pacsvault_dicom::tags;
use pacsvault_model::{
    catalog::{
        command::{Attribute, GovernanceCommand},
        shares,
    },
    ids::{Digest, ObjectScope, Uid},
    wire::{copy_bytes, v1},
};
use pacsvault_ports::peer::{ErrorCode, ListScope};
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Output, Report, eprint_line, print_records, time_text},
    resolve::object::parse_scope,
};

/// The suffix of a link whose page must prompt for an access code. The full secret is the secret in
/// the link, followed by the digits of the code.
const ACCESS_CODE_SUFFIX: &str = "-code";
/// The SOP Class UID prefixes of structured reports and encapsulated documents (`SPEC: PS3.4
/// §B.5`).
const REPORT_SOP_CLASS_PREFIXES: [&str; 2] = [
    "1.2.840.10008.5.1.4.1.1.88.",
    "1.2.840.10008.5.1.4.1.1.104.",
];

pub async fn run(context: &Context, command: Share) -> Result<(), Failure> {
    let client = context.connect()?;
    let out = context.out;
    match command {
        Share::Create(args) => create(&client, out, args).await,
        Share::List { study, all } => {
            let mut shares = list_shares(&client, study).await?;
            shares.retain(|share| all || is_active(share));
            shares.sort_by_key(|share| share.since_millis);
            print_records(
                out,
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
            );
            Ok(())
        }
        Share::Revoke { ids, study } => revoke(&client, out, &ids, study).await,
    }
}

fn is_active(share: &v1::ShareSummary) -> bool {
    !["expired", "revoked"].contains(&share.state.as_str())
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

/// Returns all share links of `study`, or of the tenant if no study is given.
async fn list_shares(
    client: &Client,
    study: Option<Uid>,
) -> Result<Vec<v1::ShareSummary>, Failure> {
    let tenant = &client.config().tenant;
    let scope = study
        .map_or_else(
            || ObjectScope::for_tenant(tenant),
            |study| ObjectScope::for_study(tenant, study),
        )
        .to_string();
    let mut request = v1::ListSharesRequest {
        scope,
        ..v1::ListSharesRequest::default()
    };
    let mut shares = Vec::new();
    loop {
        let page = client.call(request.clone()).await?;
        shares.extend(page.shares);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return Ok(shares);
        }
    }
}

/// Returns the UID of each series that the link would share and that contains a report.
async fn series_with_reports(client: &Client, args: &Create) -> Result<BTreeSet<String>, Failure> {
    let is_report = |attribute: &Attribute| {
        attribute.tag == tags::SOP_CLASS_UID
            && REPORT_SOP_CLASS_PREFIXES
                .iter()
                .any(|class| attribute.value.starts_with(class))
    };
    let versions = client
        .list_instances(
            &client.config().tenant,
            ListScope::Study(args.study.clone()),
        )
        .await?;
    let series = versions
        .iter()
        .filter(|version| version.attributes().iter().any(is_report))
        .filter_map(|version| version.commit.key.series());
    Ok(series
        .filter(|uid| args.series.is_empty() || args.series.contains(uid))
        .map(ToString::to_string)
        .collect())
}

async fn create(client: &Client, out: Output, args: Create) -> Result<(), Failure> {
    let report_series = series_with_reports(client, &args).await?;
    let random = || client.env().random();
    let link_secret = shares::secret(std::array::from_fn(|_| random().to_le_bytes()[0]))
        + if args.require_code {
            ACCESS_CODE_SUFFIX
        } else {
            ""
        };
    // A 16-digit code needs no limit on attempts: at 10,000 guesses per second for 90 days, the
    // chance of finding it is about 1 in 100,000.
    let code: Option<[String; 4]> = args
        .require_code
        .then(|| std::array::from_fn(|_| format!("{:04}", random() % 10_000)));
    let secret = format!("{link_secret}{}", code.clone().unwrap_or_default().concat());
    let request = v1::CreateShareRequest {
        scope: ObjectScope::for_study(&client.config().tenant, args.study).to_string(),
        digest: copy_bytes(&Digest::of(secret.as_bytes()).0),
        recipient: args.recipient,
        series: args.series.iter().map(ToString::to_string).collect(),
        download: args.download,
        duration_ms: u64::try_from(args.expires_in.as_millis()).unwrap_or(u64::MAX),
    };
    let share = client.call(request).await?;
    // Browsers do not send the URL fragment, so the secret does not appear in proxy logs or in a
    // `Referer` header.
    let link = format!("{}/share#{link_secret}", args.gateway);
    let code = code.map(|groups| groups.join(" "));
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
            "Copy the link now; it cannot be displayed again. To revoke it, run `pacsvault share \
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
    let mut shares = list_shares(client, study).await?;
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
            .with_hint("run `pacsvault share list --all` to list the IDs"));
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
