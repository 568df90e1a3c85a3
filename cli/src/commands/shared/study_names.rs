//! Names studies by patient, date and description, for output that would otherwise have only their UIDs.

use std::collections::BTreeMap;

use pacsvault_authz::{GrantScope, Permission, policy::grants_allow};
use pacsvault_client::Client;
use pacsvault_client::curation::patient::{format_value, with_patients};
use pacsvault_dicom::{Attribute, attribute_value, tags};
use pacsvault_model::{ids::Uid, limits::LIST_ROWS_MAX, wire::v1};
use pacsvault_ports::peer::{Find, FindLevel, RequestError};
use serde_json::Value;

use crate::output::{Output, print_records};

/// The number of studies that are named in one table. Each search is audited.
const STUDIES_MAX: usize = 1_000;

/// The names of studies by UID. A study with several patients has one name for each.
#[derive(Default)]
pub struct StudyNames(BTreeMap<String, Vec<String>>);

impl StudyNames {
    /// Looks up `studies`, which are UIDs or scopes. The names are only an aid, so they are missing if the
    /// caller may not search, if the search fails, and in JSON output.
    pub async fn load<'a>(
        out: Output,
        client: &Client,
        studies: impl IntoIterator<Item = &'a str>,
    ) -> Self {
        let uids = studies
            .into_iter()
            .map(uid_of)
            .filter(|uid| uid.parse::<Uid>().is_ok());
        let uids = Vec::from_iter(uids.take(STUDIES_MAX));
        let mut names = Self::default();
        if !out.json && !uids.is_empty() {
            let _ = names.search(client, &uids).await;
        }
        names
    }

    /// Returns the name of a study, or an empty string.
    pub fn get(&self, study: &str) -> String {
        self.0
            .get(uid_of(study))
            .map(|names| names.join("; "))
            .unwrap_or_default()
    }

    /// Returns the name of a study followed by its UID.
    pub fn describe(&self, study: &str) -> String {
        match self.get(study) {
            name if name.is_empty() => study.to_owned(),
            name => format!("{name} [{study}]"),
        }
    }

    async fn search(&mut self, client: &Client, uids: &[&str]) -> Result<(), RequestError> {
        let tenant = &client.config().tenant;
        // A denied search would be recorded in the audit log.
        let grants = client.call(v1::CheckAccessRequest::default()).await?.grants;
        if !grants_allow(&grants, Permission::READ, GrantScope::Tenant(tenant)) {
            return Ok(());
        }
        let filter = Attribute {
            tag: tags::STUDY_INSTANCE_UID,
            value: uids.join("\\"),
        };
        for row in client
            .search(Find::new(
                tenant,
                FindLevel::Study,
                vec![filter],
                LIST_ROWS_MAX,
            ))
            .await?
            .rows
        {
            let value = |tag| attribute_value(&row, tag);
            let names = self
                .0
                .entry(value(tags::STUDY_INSTANCE_UID).to_owned())
                .or_default();
            names.push(study_name(NAME_TAGS.map(value)));
        }
        Ok(())
    }
}

const NAME_TAGS: [u32; 4] = [
    tags::PATIENT_NAME,
    tags::PATIENT_ID,
    tags::STUDY_DATE,
    tags::STUDY_DESCRIPTION,
];

/// Formats the values of [`NAME_TAGS`].
fn study_name(values: [&str; 4]) -> String {
    let parts = NAME_TAGS
        .into_iter()
        .zip(values)
        .filter(|(_, value)| !value.is_empty());
    Vec::from_iter(parts.map(|(tag, value)| format_value(tag, value))).join(" · ")
}

/// Adds the fields `patients`, `study_date` and `description` to a row. Unlike a search, this works for a deleted study.
pub fn with_study(mut row: Value, status: &v1::RetentionStatus, out: Output) -> Value {
    row["study_date"] = format_value(tags::STUDY_DATE, &status.study_date).into();
    row["description"] = status.description.as_str().into();
    with_patients(row, &status.patients, out.json)
}

/// Like [`print_records`], but the table also names the study in the field `study` or `scope` of each row.
pub async fn print_study_records(
    out: Output,
    client: &Client,
    fields: &[&str],
    rows: impl IntoIterator<Item = Value>,
) {
    const FIELD: &str = "patient_and_study";
    let study_of = |row: &Value| {
        row["study"]
            .as_str()
            .or(row["scope"].as_str())
            .unwrap_or_default()
            .to_owned()
    };
    let mut rows = Vec::from_iter(rows);
    let studies = Vec::from_iter(rows.iter().map(study_of));
    let names = StudyNames::load(out, client, studies.iter().map(String::as_str)).await;
    let mut fields = fields.to_vec();
    if !names.0.is_empty() {
        fields.push(FIELD);
        for (row, study) in rows.iter_mut().zip(&studies) {
            row[FIELD] = names.get(study).into();
        }
    }
    print_records(out, &fields, rows);
}

fn uid_of(study: &str) -> &str {
    study.rsplit('/').next().unwrap_or(study)
}
