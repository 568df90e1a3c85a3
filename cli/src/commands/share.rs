//! The `share` commands, which manage links to studies.

use std::collections::BTreeSet;

use pacsvault_cli_args::share::{Create, Share};
use pacsvault_client::Client;
use pacsvault_dicom::tags;
use pacsvault_model::{
    catalog::{
        command::{Attribute, Govern},
        shares,
    },
    ids::{Digest, Extent, Uid},
    wire::{raw, v1},
};
use pacsvault_ports::peer::{ErrorCode, Scope};
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Out, Report, remark, show, time_text},
    resolve::object::extent,
};

/// How a link ends whose page is to ask for the rest of its secret.
const ASKS_CODE: &str = "-code";
/// How the classes of structured reports and of encapsulated documents begin (`SPEC: PS3.4 §B.5`).
const REPORTS: [&str; 2] = ["1.2.840.10008.5.1.4.1.1.88.", "1.2.840.10008.5.1.4.1.1.104."];

pub async fn run(context: &Context, command: Share) -> Result<(), Failure> {
    let (client, out) = (context.connect()?, context.out);
    match command {
        Share::Create(args) => create(&client, out, args).await,
        Share::List { study, all } => {
            let mut shares = shares(&client, study).await?;
            shares.retain(|one| all || is_in_force(one));
            shares.sort_by_key(|one| one.since_millis);
            show(
                out,
                &["id", "study", "recipient", "download", "created_by", "expires", "state"],
                shares.iter().map(value),
            );
            Ok(())
        }
        Share::Revoke { ids, study } => revoke(&client, out, &ids, study).await,
    }
}

fn is_in_force(share: &v1::ShareSummary) -> bool {
    !["expired", "revoked"].contains(&share.state.as_str())
}

fn value(it: &v1::ShareSummary) -> Value {
    json!({
        "id": it.id, "study": it.scope, "series": it.series, "recipient": it.recipient, "download": it.download,
        "created_by": it.created_by, "created_at": time_text(it.since_millis), "expires": time_text(it.until_millis), "state": it.state,
        "revoked_by": it.revoked_by,
    })
}

/// All of a study, or of the tenant.
async fn shares(client: &Client, study: Option<Uid>) -> Result<Vec<v1::ShareSummary>, Failure> {
    let tenant = &client.config().tenant;
    let extent = study.map_or_else(|| Extent::all(tenant), |study| Extent::of_study(tenant, study)).to_string();
    let (mut asked, mut all) =
        (v1::ListSharesRequest { scope: extent, ..v1::ListSharesRequest::default() }, Vec::new());
    loop {
        let page = client.call(asked.clone()).await?;
        all.extend(page.shares);
        asked.page_token = page.next_page_token;
        if asked.page_token.is_empty() {
            return Ok(all);
        }
    }
}

/// The series with reports among what is to be shared.
async fn reports(client: &Client, args: &Create) -> Result<BTreeSet<String>, Failure> {
    let is_report =
        |it: &Attribute| it.tag == tags::SOP_CLASS_UID && REPORTS.iter().any(|class| it.value.starts_with(class));
    let all = client.list_instances(&client.config().tenant, Scope::Study(args.study.clone())).await?;
    let series = all.iter().filter(|it| it.attributes().iter().any(is_report)).filter_map(|it| it.commit.key.series());
    Ok(series.filter(|uid| args.series.is_empty() || args.series.contains(uid)).map(ToString::to_string).collect())
}

async fn create(client: &Client, out: Out, args: Create) -> Result<(), Failure> {
    let reports = reports(client, &args).await?;
    let random = || client.env().random();
    let in_link =
        shares::secret(std::array::from_fn(|_| random().to_le_bytes()[0])) + if args.code { ASKS_CODE } else { "" };
    // 16 digits need no count of tries: at 10,000 a second for 90 days, the chance to guess them is 1 in 100,000.
    let code: Option<[String; 4]> = args.code.then(|| std::array::from_fn(|_| format!("{:04}", random() % 10_000)));
    let secret = format!("{in_link}{}", code.clone().unwrap_or_default().concat());
    let asked = v1::CreateShareRequest {
        scope: Extent::of_study(&client.config().tenant, args.study).to_string(),
        digest: raw(&Digest::of(secret.as_bytes()).0),
        recipient: args.to,
        series: args.series.iter().map(ToString::to_string).collect(),
        download: args.download,
        duration_ms: u64::try_from(args.lasts.as_millis()).unwrap_or(u64::MAX),
    };
    let made = client.call(asked).await?;
    // Browsers send what follows # to nobody: it is in no log of a proxy, and in no Referer.
    let link = format!("{}/share#{in_link}", args.gateway);
    let code = code.map(|groups| groups.join(" "));
    if !out.json {
        let (may, until) = (if made.download { "view and download" } else { "view" }, time_text(made.until_millis));
        remark(format!(
            "Created share link {}: {} can {may} study {} until {until}.",
            made.id, made.recipient, made.scope
        ));
        remark(format!(
            "Copy the link now; it cannot be displayed again. To revoke it, run `pacsvault share revoke {}`.",
            made.id
        ));
        for series in &reports {
            remark(format!(
                "warning: the shared series {series} contains a report; use --series to share only selected series"
            ));
        }
    }
    out.print(&ShareCreated { share: made, link, code, reports });
    Ok(())
}

async fn revoke(client: &Client, out: Out, ids: &[String], study: Option<Uid>) -> Result<(), Failure> {
    let mut shares = shares(client, study).await?;
    // Not the id itself: it may be a link that was pasted.
    if let Some(at) = ids.iter().position(|id| shares.iter().all(|one| one.id != *id)) {
        let text = format!(
            "cannot revoke share links: the ID at position {} does not exist in tenant {}; no links were revoked",
            at + 1,
            client.config().tenant
        );
        return Err(Failure::failed(ErrorCode::NotFound, text).hint("run `pacsvault share list --all` to list the IDs"));
    }
    shares.retain(|one| if ids.is_empty() { is_in_force(one) } else { ids.contains(&one.id) });
    if shares.is_empty() {
        remark("No active share links found.");
    }
    for one in shares {
        client.governance().execute(&[Govern::Unshare(extent(client, &one.scope)?, one.id.clone()).into()]).await?;
        out.print(&ShareRevoked { share: one });
    }
    Ok(())
}

struct ShareCreated {
    share: v1::ShareSummary,
    link: String,
    /// The access code, if the link requires one.
    code: Option<String>,
    /// The shared series that contain a report.
    reports: BTreeSet<String>,
}

impl Report for ShareCreated {
    fn json(&self) -> Value {
        let mut fields = value(&self.share);
        fields["link"] = json!(self.link);
        fields["code"] = json!(self.code);
        fields["reports"] = json!(self.reports);
        fields
    }

    fn text(&self) -> String {
        match &self.code {
            Some(code) => format!("{}\nAccess code (send it separately from the link): {code}", self.link),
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
        format!("Revoked share link {} (study {}, recipient {}).", share.id, share.scope, share.recipient)
    }
}
