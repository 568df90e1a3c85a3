//! Reads and changes the labels of studies.
//!
//! To search by label, use a filter with the tag [`tags::STUDY_LABELS`].

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_dicom::{attribute_value, tags};
use pacsvault_model::{
    catalog::{Command, command::Attribute},
    ids::{ObjectScope, StudyLabel, Tenant, Uid},
    limits::{COMMANDS_PER_ENTRY_MAX, LIST_ROWS_MAX},
};
use pacsvault_ports::peer::{Find, FindLevel, RequestError, check_outcomes};

use crate::Client;

/// The pattern that matches every study with a label. `*` would also match those without one.
const ANY_LABEL: &str = "?*";

/// Adds `label` to `studies`, or removes it if `is_present` is false. Returns an error for each
/// study that does not exist or has too many labels. The other studies are changed regardless.
///
/// # Errors
/// Fails if the caller lacks the `curator` role or no leader can be reached. Some studies may have
/// been changed by then, and the call is safe to repeat.
pub async fn set(
    client: &Client,
    tenant: &Tenant,
    studies: &[Uid],
    label: &StudyLabel,
    is_present: bool,
) -> Result<Vec<RequestError>, RequestError> {
    let mut rejections = Vec::new();
    for batch in studies.chunks(COMMANDS_PER_ENTRY_MAX) {
        let commands = Vec::from_iter(batch.iter().map(|study| Command::SetLabel {
            study: ObjectScope::for_study(tenant, study.clone()),
            label: label.clone(),
            is_present,
        }));
        for outcome in client.coordinator().propose(commands).await? {
            rejections.extend(check_outcomes(&[outcome]).err());
        }
    }
    Ok(rejections)
}

/// Returns the labels of a study, or none if it has no visible instance. The read is linearizable.
///
/// # Errors
/// Fails if the caller lacks read access, or if no leader or search index can be reached.
pub async fn of_study(
    client: &Client,
    tenant: &Tenant,
    study: &Uid,
) -> Result<BTreeSet<StudyLabel>, RequestError> {
    let counts = count(client, tenant, tags::STUDY_INSTANCE_UID, study.as_str()).await?;
    Ok(counts.into_keys().collect())
}

/// Returns the labels that are in use, each with the number of studies that a search for it finds.
///
/// # Errors
/// See [`of_study`].
pub async fn list(
    client: &Client,
    tenant: &Tenant,
) -> Result<BTreeMap<StudyLabel, u64>, RequestError> {
    count(client, tenant, tags::STUDY_LABELS, ANY_LABEL).await
}

/// Counts the labels of the studies in which the attribute `tag` matches `pattern`.
async fn count(
    client: &Client,
    tenant: &Tenant,
    tag: u32,
    pattern: &str,
) -> Result<BTreeMap<StudyLabel, u64>, RequestError> {
    let value = pattern.to_owned();
    let mut query = Find::new(
        tenant,
        FindLevel::Study,
        vec![Attribute { tag, value }],
        LIST_ROWS_MAX,
    );
    let mut counts = BTreeMap::<StudyLabel, u64>::new();
    loop {
        // `Client::search` would fall back to a stale index while there is no leader.
        let page = client.coordinator().search(query.clone()).await?;
        for row in &page.rows {
            let values = attribute_value(row, tags::STUDY_LABELS).split('\\');
            for label in values.filter_map(|value| value.parse::<StudyLabel>().ok()) {
                *counts.entry(label).or_default() += 1;
            }
        }
        query.page_token = page.next_page_token;
        if query.page_token.is_empty() {
            return Ok(counts);
        }
    }
}
