//! The `study send` command, which has a gateway send a study to a peer.

use pacsvault_client::jobs::{progress, send_step};
use pacsvault_model::{ids::Uid, wire::v1::JobKind};

use crate::commands::shared::study_names::StudyNames;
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
    let step = send_step(&client, study, peer, through);
    let ended = jobs::run(context, &client, JobKind::Send, &[step]).await?;
    let count: u64 = ended.iter().map(|job| progress(job).0).sum();
    let name = StudyNames::load(context.out, &client, [study.as_str()])
        .await
        .describe(study.as_str());
    report_done(
        context.out,
        format!(
            "Sent {} of {name} to {peer}.",
            count_text(count, "instance")
        ),
    )
}
