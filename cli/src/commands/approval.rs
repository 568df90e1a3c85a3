//! The `approval` commands, which review operations that require two-person approval.

use pacsvault_cli_args::access::Approval;
use pacsvault_client::approvals::{affected_studies, describe_command};
use pacsvault_model::{
    catalog::{Command, approval, command::GovernanceCommand},
    ids::Digest,
    wire::v1,
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use super::shared::{
    erasure::{erased_studies, report_started},
    jobs::follow_started,
    study_names::print_study_records,
};
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, print_records, report_done, time_text},
};

pub async fn run(context: &Context, command: Approval) -> Result<(), Failure> {
    match command {
        Approval::List => review(context, None, None).await,
        Approval::Show { digest } => review(context, Some(digest), None).await,
        Approval::Approve { digest } => review(context, Some(digest), Some(true)).await,
        Approval::Decline { digest } => review(context, Some(digest), Some(false)).await,
    }
}

/// Lists the pending requests, or shows the request with `digest`. A `decision` of `Some(true)`
/// also approves that request, and `Some(false)` declines it.
async fn review(
    context: &Context,
    digest: Option<Digest>,
    decision: Option<bool>,
) -> Result<(), Failure> {
    let client = context.connect()?;
    let out = context.out;
    let v1::GetOverviewResponse {
        policy,
        mut requests,
        ..
    } = client.governance().overview().await?;
    requests.retain(|request| digest.is_none_or(|digest| approval::digest(request) == digest));
    let operation_count = |request: &v1::ApprovalRequest| {
        approval::commands(request)
            .ok()
            .map(|commands| commands.iter().flat_map(Command::steps).count())
    };
    let row = |request| {
        json!({
            "request": approval::digest(request).to_string(),
            "requested_by": request.requested_by,
            "expires": time_text(request.until_millis),
            "operations": operation_count(request),
        })
    };
    print_records(
        out,
        &["request", "requested_by", "expires", "operations"],
        requests.iter().map(row),
    );
    let Some(digest) = digest else { return Ok(()) };
    let not_pending = || {
        Failure::new(
            ErrorCode::ApprovalRequired,
            format!(
                "approval request {digest} is not pending in tenant {}; run `pacsvault access approval \
                 list` to list pending requests",
                client.config().tenant
            ),
        )
    };
    let commands = approval::commands(requests.first().ok_or_else(not_pending)?)
        .map_err(|error| Failure::usage(error.to_string()))?;
    let policy = policy.unwrap_or_default();
    for description in commands
        .iter()
        .flat_map(Command::steps)
        .flat_map(|command| describe_command(command, &policy))
    {
        out.print(&Operation { description });
    }
    let studies = affected_studies(commands.iter().flat_map(Command::steps));
    if !out.json && !studies.is_empty() {
        let rows = studies
            .iter()
            .map(|scope| json!({"study": scope.to_string()}));
        print_study_records(out, &client, &["study"], rows).await;
    }
    let Some(approved) = decision else {
        out.print(&ApprovalPending { digest });
        return Ok(());
    };
    let decision_command = if approved {
        GovernanceCommand::Approve(digest)
    } else {
        GovernanceCommand::Decline(digest)
    };
    client
        .governance()
        .execute(&[decision_command.into()])
        .await?;
    if approved {
        follow_started(context, &client, &commands).await?;
    }
    report_done(
        out,
        if approved {
            "\nApproved and executed the request."
        } else {
            "\nDeclined the request."
        },
    )?;
    if !approved {
        return Ok(());
    }
    report_started(context, &client, &erased_studies(&commands)).await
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
        format!(
            "\nTo approve and execute this request, run `pacsvault access approval approve {}`.",
            self.digest
        )
    }
}
