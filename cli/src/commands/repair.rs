//! The `repair` commands, which monitor and control automatic repair.

use futures::TryStreamExt;
use pacsvault_admin::{
    retry,
    unreadable::{AffectedStudy, affected_studies},
};
use pacsvault_cli_args::Repair;
use pacsvault_model::{health::report::Health, layout::Layout};
use pacsvault_view::json;
use serde_json::{Value, json};

use super::{expunge, shared::health};
use crate::commands::shared::study_names::print_study_records;
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, format_table, report_done, time_text},
};

pub async fn run(context: &Context, command: Repair) -> Result<(), Failure> {
    let client = context.connect()?;
    match command {
        Repair::Status => {
            let health = retry::during_election(async || client.admin().health().await).await?;
            let layout = client.layout().await.ok();
            context.out.print(&RepairStatus {
                health: &health,
                layout: layout.as_deref(),
            });
            Ok(())
        }
        Repair::Unreadable => {
            let layout = client.coordinator().linearizable_layout().await?;
            let to_row = |study: AffectedStudy| json!({"study": study.study.as_str(), "affected_objects": study.affected_objects, "objects": study.objects});
            let rows: Vec<_> = affected_studies(&client, &layout)
                .map_ok(to_row)
                .try_collect()
                .await?;
            print_study_records(
                context.out,
                &client,
                &["study", "affected_objects", "objects"],
                rows,
            )
            .await;
            Ok(())
        }
        Repair::DeclareLost { yes } => expunge::declare_lost(context, &client, yes).await,
        Repair::Retry => {
            client.admin().retry_quarantined().await?;
            context.out.print(&RetryStarted);
            Ok(())
        }
        Repair::Pause | Repair::Resume => {
            let paused = matches!(command, Repair::Pause);
            client.admin().set_repair_paused(paused).await?;
            let message = if paused {
                "Paused repair. Resume it with `pacsvault storage repair resume`."
            } else {
                "Resumed repair."
            };
            report_done(context.out, message)
        }
    }
}

struct RepairStatus<'a> {
    health: &'a Health,
    layout: Option<&'a Layout>,
}

impl Report for RepairStatus<'_> {
    fn json(&self) -> Value {
        json::health(self.health, self.layout)
    }

    fn text(&self) -> String {
        let health = self.health;
        let mut lines = vec!["data:".to_owned()];
        lines.extend(health::durability_lines(health));
        lines.extend(health::repair_lines(health));
        if health.quarantined.is_empty() {
            return lines.join("\n");
        }
        let rows: Vec<Vec<String>> = health
            .quarantined
            .iter()
            .map(|entry| {
                vec![
                    entry
                        .scope
                        .as_ref()
                        .map_or_else(|| "-".to_owned(), ToString::to_string),
                    entry.write_id.to_string(),
                    entry.stripe.to_string(),
                    time_text(entry.since.0),
                    entry.reason.clone(),
                ]
            })
            .collect();
        lines.push(String::new());
        lines.push(format_table(
            &[
                "STUDY OR BUCKET",
                "WRITE ID",
                "STRIPE",
                "QUARANTINED AT",
                "REASON",
            ],
            &rows,
        ));
        let listed_count = health.quarantined.len() as u64;
        if health.quarantined_total > listed_count {
            lines.push(format!(
                "and {} more; to list all affected studies, run `pacsvault storage repair unreadable`",
                health.quarantined_total - listed_count
            ));
        }
        lines.push(
            "One stripe of a pack contains many instances. To list the affected instances, run \
             `pacsvault study verify STUDY_UID`."
                .to_owned(),
        );
        lines.push(
            "Quarantined stripes are retried when the cluster layout changes. To retry now, run \
             `pacsvault storage repair retry`."
                .to_owned(),
        );
        lines.join("\n")
    }
}

struct RetryStarted;

impl Report for RetryStarted {
    fn json(&self) -> Value {
        json!({"retried": true})
    }

    fn text(&self) -> String {
        "Retrying the repair of all quarantined stripes. Follow the progress with `pacsvault \
         storage repair status`."
            .to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::shared::health::tests::sample_health;

    #[test]
    fn quarantined_stripes_are_listed_with_reasons() {
        let text = RepairStatus {
            health: &Health {
                quarantined_total: 5,
                ..sample_health()
            },
            layout: None,
        }
        .text();
        assert!(text.contains("main/1.2.840.1"), "{text}");
        assert!(
            text.contains("1 of 2 shards") && text.contains("and 4 more"),
            "{text}"
        );
    }

    #[test]
    fn quarantine_table_is_omitted_when_empty() {
        assert!(
            !RepairStatus {
                health: &Health::default(),
                layout: None
            }
            .text()
            .contains("WRITE ID")
        );
    }
}
