//! The `approval` commands, which review operations that require two-person approval.

use pacsvault_cli_args::access::Approval;
use pacsvault_model::{
    catalog::{Command, access::differences, approval, command::Govern},
    ids::Digest,
    wire::v1,
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use super::shared::erasure::prove_erased;
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, done, show, time_text},
};

pub async fn run(context: &Context, command: Approval) -> Result<(), Failure> {
    match command {
        Approval::List => approve(context, None, None).await,
        Approval::Show { digest } => approve(context, Some(digest), None).await,
        Approval::Approve { digest } => approve(context, Some(digest), Some(true)).await,
        Approval::Decline { digest } => approve(context, Some(digest), Some(false)).await,
    }
}

/// `verdict`: whether it is approved; none only shows it.
async fn approve(context: &Context, digest: Option<Digest>, verdict: Option<bool>) -> Result<(), Failure> {
    let (client, out) = (context.connect()?, context.out);
    let v1::GetOverviewResponse { policy, mut requests, .. } = client.governance().overview().await?;
    requests.retain(|one| digest.is_none_or(|digest| approval::digest(one) == digest));
    let steps = |it: &v1::ApprovalRequest| it.commands.as_ref().map(|asked| asked.commands.len());
    let row = |it| json!({"request": approval::digest(it).to_string(), "requested_by": it.requested_by, "expires": time_text(it.until_millis), "operations": steps(it)});
    show(out, &["request", "requested_by", "expires", "operations"], requests.iter().map(row));
    let Some(digest) = digest else { return Ok(()) };
    let gone = || {
        Failure::failed(
            ErrorCode::ApprovalRequired,
            format!(
                "approval request {digest} is not pending in tenant {}; run `pacsvault approval list` to list pending \
                 requests",
                client.config().tenant
            ),
        )
    };
    let commands =
        approval::commands(requests.first().ok_or_else(gone)?).map_err(|error| Failure::usage(error.to_string()))?;
    let policy = policy.unwrap_or_default();
    for description in commands.iter().flat_map(|command| described(command, &policy)) {
        out.print(&Operation { description });
    }
    let Some(approved) = verdict else {
        out.print(&ApprovalPending { digest });
        return Ok(());
    };
    client
        .governance()
        .execute(&[if approved { Govern::Approve(digest) } else { Govern::Decline(digest) }.into()])
        .await?;
    done(out, if approved { "\nApproved and executed the request." } else { "\nDeclined the request." })?;
    let erased = commands.iter().filter_map(|command| {
        let Command::Govern(govern) = command else { return None };
        if let (Govern::Erase(study), true) = (&**govern, approved) { Some(study.clone()) } else { None }
    });
    prove_erased(context, &client, &Vec::from_iter(erased)).await
}

fn described(command: &Command, policy: &v1::Policy) -> Vec<String> {
    vec![match command {
        Command::Delete { key, version } => format!("delete {key} v{}", version.unwrap_or_default()),
        Command::Govern(govern) => match &**govern {
            Govern::SetPolicy(new) => {
                return differences(policy, new.message()).iter().map(|line| format!("policy {line}")).collect();
            }
            Govern::Release(extent, name) => format!("release legal hold {name} on {extent}"),
            Govern::Purge(extent) => format!("empty the trash of {extent}"),
            Govern::Erase(extent) => format!("erase {extent}"),
            other => format!("{other:?}"),
        },
        other => format!("{other:?}"),
    }]
}

/// One operation of an approval request.
struct Operation {
    description: String,
}

impl Report for Operation {
    fn json(&self) -> Value {
        json!({"operation": self.description})
    }

    fn text(&self) -> String {
        format!("  {}", self.description)
    }
}

/// A request that was shown, but neither approved nor declined.
struct ApprovalPending {
    digest: Digest,
}

impl Report for ApprovalPending {
    fn json(&self) -> Value {
        json!({"done": false})
    }

    fn text(&self) -> String {
        format!("\nTo approve and execute this request, run `pacsvault approval approve {}`.", self.digest)
    }
}
