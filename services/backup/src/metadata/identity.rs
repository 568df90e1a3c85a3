//! The files in `catalog/identity/`, which contain the merges, demographic updates, legal holds on
//! patients, rejections, accepted conflicts and study labels of each tenant.
//!
//! # Invariants
//!
//! - Each file contains one page of the cluster's export, so it fits in one recovery step.
//! - The records identify patients by pseudonym and contain no unencrypted patient attribute. Only a
//!   cluster with the same keyring can use those that refer to patients.

use std::io;

use base64::{Engine, prelude::BASE64_STANDARD};
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::identity::{IdentityRecord, reason_name},
    ids::Tenant,
    wire::{decode_framed, encode_framed, v1},
};
use pacsvault_ports::peer::RequestError;
use serde::{Deserialize, Serialize};

use super::{
    files::{CatalogFile, SnapshotFiles, invalid_data, read_json},
    json::{pretty_json, text},
};

const IDENTITY_DIR: &str = "catalog/identity";

/// The identity records in one file.
pub struct IdentityPage {
    pub tenant: Tenant,
    pub records: Vec<IdentityRecord>,
}

#[derive(Serialize, Deserialize)]
struct JsonPage {
    #[serde(with = "text")]
    tenant: Tenant,
    records: Vec<JsonRecord>,
}

#[derive(Serialize, Deserialize)]
struct JsonRecord {
    /// A summary for readers who do not have pacsvault. A recovery uses only `encoded`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rejection: Option<JsonRejection>,
    /// A summary like `rejection`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    labels: Option<JsonLabels>,
    /// The framed `IdentityRecord` message, in Base64.
    encoded: String,
}

#[derive(Serialize, Deserialize)]
struct JsonRejection {
    study: String,
    instance: String,
    /// The reason of the latest event.
    reason: String,
}

#[derive(Serialize, Deserialize)]
struct JsonLabels {
    study: String,
    names: Vec<String>,
}

impl JsonRecord {
    fn new(message: &v1::IdentityRecord) -> Self {
        let rejection = match &message.kind {
            Some(v1::identity_record::Kind::Rejection(rejection)) => {
                let events = rejection.record.iter().flat_map(|record| &record.events);
                events.last().map(|event| JsonRejection {
                    study: rejection.study.clone(),
                    instance: rejection.instance.clone(),
                    reason: reason_name(event.reason()).to_owned(),
                })
            }
            _ => None,
        };
        let labels = match &message.kind {
            Some(v1::identity_record::Kind::Labels(labels)) => Some(JsonLabels {
                study: labels.study.clone(),
                names: labels.record.clone().unwrap_or_default().labels,
            }),
            _ => None,
        };
        Self {
            rejection,
            labels,
            encoded: BASE64_STANDARD.encode(encode_framed(message)),
        }
    }

    fn decode(&self) -> Option<IdentityRecord> {
        let bytes = BASE64_STANDARD.decode(&self.encoded).ok()?;
        let message: v1::IdentityRecord = decode_framed("identity record", &bytes).ok()?;
        message.try_into().ok()
    }
}

/// Reads one file. Numbers start at 1. Returns `None` for the last file, which contains only `null`,
/// so that a missing file is detected.
///
/// # Errors
/// Fails if the file is missing or unreadable, or contains an invalid record.
pub fn read_identity_page(
    snapshot: &dyn SnapshotFiles,
    number: u32,
) -> io::Result<Option<IdentityPage>> {
    let path = identity_file(number);
    let Some(page) = read_json::<Option<JsonPage>>(snapshot, &path)? else {
        return Ok(None);
    };
    let records: Option<Vec<_>> = page.records.iter().map(JsonRecord::decode).collect();
    Ok(Some(IdentityPage {
        tenant: page.tenant,
        records: records.ok_or_else(|| invalid_data(&path, "contains an invalid record"))?,
    }))
}

/// Passes the identity files of `tenants` and `empty_tenants` to `emit`. A tenant that has stored no
/// data can already have merges and rejections. It is skipped if the caller has no role in it.
pub(super) async fn export_identity<E: From<RequestError>>(
    client: &Client,
    tenants: &[Tenant],
    empty_tenants: &[Tenant],
    emit: &mut impl FnMut(CatalogFile) -> Result<(), E>,
) -> Result<(), E> {
    let mut file_number = 0;
    let mut emit_file = |page: Option<JsonPage>| {
        file_number += 1;
        emit(CatalogFile {
            path: identity_file(file_number),
            content: Some(pretty_json(&page)),
        })
    };
    for tenant in tenants.iter().chain(empty_tenants) {
        let mut request = v1::ExportIdentityRequest {
            tenant: tenant.to_string(),
            ..v1::ExportIdentityRequest::default()
        };
        loop {
            let page = match client.call(request.clone()).await {
                Err(error) if error.is_denial() && empty_tenants.contains(tenant) => break,
                page => page?,
            };
            if !page.records.is_empty() {
                emit_file(Some(JsonPage {
                    tenant: tenant.clone(),
                    records: page.records.iter().map(JsonRecord::new).collect(),
                }))?;
            }
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                break;
            }
        }
    }
    emit_file(None)
}

fn identity_file(number: u32) -> String {
    format!("{IDENTITY_DIR}/{number:06}.json")
}
