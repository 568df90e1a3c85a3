//! Proposes the entries of the audit journal after the node has reconnected.
//!
//! The node stores no progress. After any failure it proposes the segment again from the start, and
//! the catalog ignores the entries that it already has.

use std::sync::Arc;

use pacsvault_catalog::audit_journal::are_terms_erased;
use pacsvault_consensus::Replica;
use pacsvault_model::catalog::{audit::AccessEvent, command::GovernanceCommand};
use pacsvault_ports::peer::{Freshness, RequestError, check_outcomes};

use crate::isolation::journal::{Journal, unavailable};

/// The maximum number of entries in one proposal. The entry of a search can have about 80 KB.
const PROPOSAL_ENTRIES_MAX: usize = 16;

/// Merges and removes all segments. An unreadable segment is kept and does not delay the others.
pub async fn merge_all(
    journal: &Arc<Journal>,
    replica: &Arc<dyn Replica>,
) -> Result<(), RequestError> {
    let mut result = Ok(());
    for name in journal
        .with_segments(|segments| Ok(segments.close()))
        .await?
    {
        // The replica must contain the erasures that happened during the isolation.
        replica.wait(Freshness::Linearizable).await?;
        result = result.and(merge_segment(journal, replica, name).await);
    }
    result
}

async fn merge_segment(
    journal: &Arc<Journal>,
    replica: &Arc<dyn Replica>,
    name: String,
) -> Result<(), RequestError> {
    let file_name = name.clone();
    let entries = journal
        .with_segments(move |segments| segments.read(&file_name))
        .await?;
    for batch in entries.items.chunks(PROPOSAL_ENTRIES_MAX) {
        let mut commands = Vec::new();
        for entry in batch {
            let mut entry = Box::new(entry.clone());
            // The catalog would discard erased terms, but they must not enter the Raft log either,
            // because the other nodes may already have swept it.
            if entry.event.search_terms.is_some()
                && are_terms_erased(replica.view().as_ref(), &entry).map_err(unavailable)?
            {
                entry.event.search_terms = None;
            }
            commands.push(GovernanceCommand::MergeJournal(entry).into());
        }
        check_outcomes(&replica.propose_own(commands).await?)?;
    }
    // The chain cannot reveal damage to the last frame, so the evidence would go with the file.
    if entries.is_damaged {
        let event = AccessEvent {
            action: "journal-damage".to_owned(),
            detail: name.clone(),
            ..AccessEvent::default()
        };
        let commands = vec![GovernanceCommand::Record(event).into()];
        check_outcomes(&replica.propose_own(commands).await?)?;
    }
    journal
        .with_segments(move |segments| segments.remove(&name))
        .await
}
