//! The `study send` command, which has a gateway send a study to a peer.

use pacsvault_model::{
    catalog::command::GovernanceCommand,
    ids::{ObjectScope, Uid},
    wire::v1::{JobKind, job_task},
};

use crate::{
    commands::shared::jobs,
    context::Context,
    failure::Failure,
    output::{count_text, report_done},
};

pub async fn run(
    context: &Context,
    study: &Uid,
    peer: &str,
    through: Option<String>,
) -> Result<(), Failure> {
    let client = context.connect()?;
    let config = client.config();
    let send = job_task::Send {
        peer: peer.to_owned(),
        gateway: through.unwrap_or_default(),
        site: config
            .site
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
    };
    let step = GovernanceCommand::Task(
        ObjectScope::for_study(&config.tenant, study.clone()),
        job_task::Kind::Send(send),
    );
    let ended = jobs::run(context, &client, JobKind::Send, &[step.into()]).await?;
    let count: u64 = ended.iter().map(|job| jobs::progress(job).0).sum();
    report_done(
        context.out,
        format!("Sent {} to {peer}.", count_text(count, "instance")),
    )
}
