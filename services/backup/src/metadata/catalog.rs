//! The `catalog/` directory of a snapshot, which contains all catalog data other than object
//! versions. The `README.txt` next to this file describes its contents.
//!
//! # Invariants
//!
//! The audit log is stored in segments. The name of a full segment contains the number of its first
//! record and a prefix of the segment's Merkle root. A segment of an earlier snapshot is therefore
//! reused only if it belongs to the same history, even after a restore has rolled the log back.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use pacsvault_client::{
    Client,
    audit::{Verifier, parse_record, verification_error},
};
use pacsvault_model::{
    audit::Omitted,
    ids::{ObjectScope, ProfileName, Tenant},
    layout::{self, DurabilityTarget, Failures, profile::Code},
    wire::v1,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use serde::{Deserialize, Serialize};

use super::{
    Bucket, bucket,
    files::CatalogFile,
    identity::export_identity,
    json::{FORMAT_VERSION, pretty_json, text, to_timestamp},
};

pub const CATALOG_DIR: &str = "catalog";
/// The directory of the audit log segments. Concatenated in name order, its files form an audit log
/// export whose last line is [`CHECKPOINT_FILE`].
pub const AUDIT_DIR: &str = "catalog/audit";
/// The signed checkpoint of the audit log.
pub const CHECKPOINT_FILE: &str = "catalog/audit/checkpoint.jsonl";
/// The CA certificates for verifying the checkpoint.
pub const CA_FILE: &str = "catalog/ca.pem";
/// The file that contains a [`Cluster`].
pub const CLUSTER_FILE: &str = "catalog/cluster.json";
/// The file that contains a list of [`LegalHold`].
pub const HOLDS_FILE: &str = "catalog/holds.json";
pub const POLICY_FILE: &str = "catalog/policy.json";
/// The settings of the cluster configuration, including the peers.
pub const CONFIG_FILE: &str = "catalog/config.json";
/// The directory with one file per audit log segment, which maps record numbers to encrypted
/// reasons in Base64. A reason is the justification that a user gave for the audited action.
pub const REASONS_DIR: &str = "catalog/reasons";
/// The file that contains the latest job report of each repository and offline medium.
pub const REPORTS_FILE: &str = "catalog/reports.json";
/// The directory with the lists of [`StudyRetention`]. See [`retention_file`].
const RETENTION_DIR: &str = "catalog/retention";

const README: &str = include_str!("README.txt");
/// The number of records in a full audit log segment, about 4 MiB. It is a power of two, so that
/// each segment is a complete Merkle subtree with a single root.
const SEGMENT_RECORDS: u64 = 1 << 14;
/// The number of studies after which a new retention file is started. A file is then about 2 MiB.
const RETENTION_FILE_STUDIES: usize = 10_000;
/// The maximum number of legal holds that the cluster lists for one tenant.
const HOLDS_MAX: usize = 50_000;

/// The configuration of the cluster that was backed up.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Cluster {
    /// The format version. See [`FORMAT_VERSION`].
    pub format: u32,
    /// The cluster ID.
    pub cluster: String,
    /// The tenants whose content is in the snapshot.
    pub tenants: Vec<String>,
    /// The tenants that were not backed up.
    pub excluded_tenants: Vec<String>,
    /// The names of all current and former nodes.
    pub nodes: Vec<String>,
    /// The profile for writes that do not specify one.
    pub default_profile: String,
    /// The latest version of each profile.
    pub profiles: Vec<Profile>,
    /// The buckets of `tenants`, including empty ones.
    #[serde(default)]
    pub buckets: Vec<Bucket>,
}

/// A storage profile: an erasure code, a durability target and a minimum durability.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Profile {
    /// The name by which versions refer to the profile.
    #[serde(with = "text")]
    pub name: ProfileName,
    /// The numbers of data and parity shards.
    #[serde(with = "text")]
    pub code: Code,
    durability_target: Vec<ToleratedFailures>,
    minimum_durability: Vec<ToleratedFailures>,
    /// The name of the media, unless they are only disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    media: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pack_profile: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct ToleratedFailures {
    sites: u8,
    nodes: u8,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LegalHold {
    /// The name of the legal case.
    pub name: String,
    /// The tenant, study or bucket to which the hold applies.
    #[serde(with = "text")]
    pub scope: ObjectScope,
    /// The identity that placed the hold.
    pub placed_by: String,
    #[serde(with = "text")]
    pub placed_at: jiff::Timestamp,
}

/// The retention dates of one study, including dates from rules that have since been removed.
#[derive(Clone, Serialize, Deserialize)]
pub struct StudyRetention {
    #[serde(with = "text")]
    pub study: ObjectScope,
    /// One date per rule. The latest date takes effect.
    #[serde(rename = "retention")]
    pub dates: Vec<RetentionDate>,
}

/// The retention date that one rule assigned to a study.
#[derive(Clone, Serialize, Deserialize)]
pub struct RetentionDate {
    pub rule: String,
    /// The time until which the study must be retained.
    #[serde(with = "text")]
    pub until: jiff::Timestamp,
    /// Whether the date applies only while the rule retains no newer study of the same patient.
    pub if_latest: bool,
}

impl Profile {
    fn from_layout(profile: &layout::Profile) -> Self {
        let to_failures = |target: &DurabilityTarget| {
            target
                .failures()
                .iter()
                .map(|failures| ToleratedFailures {
                    sites: failures.sites,
                    nodes: failures.nodes,
                })
                .collect()
        };
        Self {
            name: profile.name.clone(),
            code: profile.code,
            durability_target: to_failures(&profile.durability_target),
            minimum_durability: to_failures(&profile.minimum_durability),
            media: profile
                .media
                .uses_object_storage()
                .then(|| profile.media.name().to_owned()),
            pack_profile: profile.pack_profile.as_ref().map(ToString::to_string),
        }
    }

    /// Converts the profile to its layout representation. Returns `None` if the durability target
    /// or the minimum durability is empty, or a name is invalid.
    pub fn to_layout(&self) -> Option<layout::Profile> {
        let to_target = |tolerated: &[ToleratedFailures]| {
            DurabilityTarget::new(
                tolerated
                    .iter()
                    .map(|failures| Failures {
                        sites: failures.sites,
                        nodes: failures.nodes,
                    })
                    .collect(),
            )
        };
        Some(layout::Profile {
            name: self.name.clone(),
            version: 1,
            code: self.code,
            durability_target: to_target(&self.durability_target)?,
            minimum_durability: to_target(&self.minimum_durability)?,
            media: match &self.media {
                Some(name) => layout::Media::ALL
                    .into_iter()
                    .find(|media| media.name() == name)?,
                None => layout::Media::Disks,
            },
            pack_profile: self
                .pack_profile
                .as_deref()
                .map(str::parse)
                .transpose()
                .ok()?,
        })
    }
}

/// Passes the files of `catalog/` to `emit` in depth-first order. The audit log and the retention
/// dates are split into files of a few megabytes.
///
/// `is_in_parent` returns whether the parent snapshot contains a path. A full audit log segment
/// that the parent contains is not fetched again, and is emitted without content. Call this
/// function after reading the object content, so that the audit log has a record for every version
/// in the snapshot.
///
/// # Errors
/// Fails if access is denied, if the cluster is unavailable, if the audit log does not match its
/// checkpoint, or if `emit` fails.
pub async fn export_catalog<E: From<RequestError>>(
    client: &Client,
    tenants: &[Tenant],
    is_in_parent: impl Fn(&str) -> bool,
    mut emit: impl FnMut(CatalogFile) -> Result<(), E>,
) -> Result<(), E> {
    let new_file = |path: &str, content: Vec<u8>| CatalogFile {
        path: path.to_owned(),
        content: Some(content),
    };
    emit(new_file("catalog/README.txt", README.into()))?;
    let reasons = export_audit_log(client, is_in_parent, &mut emit).await?;
    emit(new_file(CA_FILE, client.credentials().ca_pem().into()))?;
    let layout = client.coordinator().linearizable_layout().await?;
    let overview = client
        .call(v1::GetOverviewRequest {
            tenant: client.config().tenant.to_string(),
            full_policy: true,
        })
        .await?;
    let policy = overview.policy.unwrap_or_default();
    let included_tenants = Vec::from_iter(tenants.iter().map(Tenant::to_string));
    // A legal hold can be placed on a tenant before it has stored its first study.
    let mentioned_tenants = policy
        .grants
        .iter()
        .map(|grant| &grant.tenant)
        .chain(policy.tenants.iter().map(|tenant| &tenant.name));
    let mentioned_tenants = mentioned_tenants
        .chain(&overview.tenants)
        .filter_map(|name| name.parse().ok());
    let mentioned_tenants: BTreeSet<Tenant> = mentioned_tenants
        .chain([client.config().tenant.clone()])
        .collect();
    let holds = fetch_holds(client, &mentioned_tenants).await?;
    let empty_tenants: Vec<Tenant> = mentioned_tenants
        .into_iter()
        .filter(|tenant| !tenants.contains(tenant))
        .filter(|tenant| !overview.tenants.contains(&tenant.to_string()))
        .collect();
    let mut buckets = Vec::new();
    for tenant in tenants {
        buckets.extend(bucket::fetch_buckets(client, tenant).await?);
    }
    let cluster = Cluster {
        buckets,
        format: FORMAT_VERSION,
        cluster: layout.cluster.to_string(),
        excluded_tenants: overview
            .tenants
            .into_iter()
            .filter(|name| !included_tenants.contains(name))
            .collect(),
        tenants: included_tenants,
        nodes: layout
            .nodes
            .values()
            .map(|node| node.name.to_string())
            .collect(),
        default_profile: layout.default_profile.to_string(),
        profiles: layout.profiles.values().map(Profile::from_layout).collect(),
    };
    emit(new_file(CLUSTER_FILE, pretty_json(&cluster)))?;
    let config = pacsvault_client::cluster_config::get(client).await?;
    emit(new_file(CONFIG_FILE, pretty_json(&config.stored.settings)))?;
    emit(new_file(HOLDS_FILE, pretty_json(&holds)))?;
    export_identity(client, tenants, &empty_tenants, &mut emit).await?;
    emit(new_file(POLICY_FILE, pretty_json(&policy)))?;
    reasons.into_iter().try_for_each(&mut emit)?;
    emit(new_file(REPORTS_FILE, pretty_json(&overview.reports)))?;
    export_retention(client, tenants, &mut emit).await
}

/// Returns the legal holds on tenants, studies and buckets. The identity records contain those on
/// patients.
async fn fetch_holds(
    client: &Client,
    tenants: &BTreeSet<Tenant>,
) -> Result<Vec<LegalHold>, RequestError> {
    let mut legal_holds = Vec::new();
    for tenant in tenants {
        let holds = client
            .call(v1::GetOverviewRequest {
                tenant: tenant.to_string(),
                full_policy: false,
            })
            .await?
            .holds;
        if holds.len() >= HOLDS_MAX {
            let text = format!(
                "cannot list the legal holds of tenant {tenant}: it has {HOLDS_MAX} or more; \
                 replace them with one hold on the entire tenant"
            );
            return Err(RequestError::new(Class::Reject, ErrorCode::Rejected, text));
        }
        // A hold on a patient is listed with the scope of its tenant.
        for hold in holds.into_iter().filter(|hold| !hold.is_on_patient) {
            let name = hold.name;
            let placed_by = hold.placed_by;
            let placed_at = to_timestamp(hold.since_millis);
            legal_holds.extend(hold.scope.parse().map(|scope| LegalHold {
                name,
                scope,
                placed_by,
                placed_at,
            }));
        }
    }
    Ok(legal_holds)
}

/// Emits the audit log segments and the checkpoint. Returns the files of [`REASONS_DIR`] instead of
/// emitting them, because other files precede them in depth-first order.
async fn export_audit_log<E: From<RequestError>>(
    client: &Client,
    is_in_parent: impl Fn(&str) -> bool,
    emit: &mut impl FnMut(CatalogFile) -> Result<(), E>,
) -> Result<Vec<CatalogFile>, E> {
    let checkpoint_response = client
        .call(v1::ReadAuditLogRequest {
            first: u64::MAX,
            ..v1::ReadAuditLogRequest::default()
        })
        .await?;
    let mut verifier = Verifier::default();
    let mut reasons = Vec::new();
    let mut erased_scopes = BTreeSet::new();
    for first in (0..checkpoint_response.size.div_ceil(SEGMENT_RECORDS))
        .map(|segment| segment * SEGMENT_RECORDS)
    {
        let records = first..checkpoint_response.size.min(first + SEGMENT_RECORDS);
        let root = fetch_segment_root(client, &records).await?;
        let name = match &root {
            Some((_, omitted)) => {
                format!("{first:012}-{}", omitted.hash.get(..32).unwrap_or_default())
            }
            None => format!("{first:012}"),
        };
        let paths = [
            format!("{AUDIT_DIR}/{name}.jsonl"),
            format!("{REASONS_DIR}/{name}.json"),
        ];
        let contents = match root.filter(|_| paths.iter().all(|path| is_in_parent(path))) {
            Some((line, _)) => verifier.push_line(&line).map(|()| [None, None])?,
            None => {
                let on_line = |line: &str| {
                    let record = parse_record(line)?;
                    if record.action == "erase" {
                        erased_scopes.insert(record.resource);
                    }
                    verifier.push_line(line)
                };
                fetch_segment(client, records, on_line).await?.map(Some)
            }
        };
        let [path, reasons_path] = paths;
        let [content, reasons_content] = contents;
        emit(CatalogFile { path, content })?;
        reasons.push(CatalogFile {
            path: reasons_path,
            content: reasons_content,
        });
    }
    verifier.finish(
        &checkpoint_response.checkpoint,
        client.credentials().ca_pem(),
    )?;
    // A patient erasure removes reasons without changing any Merkle root, so the reasons of
    // affected segments cannot be reused and are fetched again.
    for scope in erased_scopes {
        let mut request = v1::ReadAuditLogRequest {
            scope,
            size: Some(checkpoint_response.size),
            ..v1::ReadAuditLogRequest::default()
        };
        while request.from < checkpoint_response.size {
            for audit_line in client.audit_log().read_page(&mut request).await?.lines {
                let record = parse_record(&audit_line.line)?;
                let entry = usize::try_from(record.number / SEGMENT_RECORDS)
                    .ok()
                    .and_then(|index| reasons.get_mut(index));
                if let Some(entry) = entry
                    .filter(|entry| entry.content.is_none() && !record.reason_digest.is_empty())
                {
                    let first = record.number - record.number % SEGMENT_RECORDS;
                    let [_, refetched] =
                        fetch_segment(client, first..first + SEGMENT_RECORDS, |_| Ok(())).await?;
                    entry.content = Some(refetched);
                }
            }
        }
    }
    emit(CatalogFile {
        path: CHECKPOINT_FILE.to_owned(),
        content: Some(format!("{}\n", checkpoint_response.checkpoint).into()),
    })?;
    Ok(reasons)
}

/// Returns the line that replaces the records of a full segment in a Merkle proof, and the parsed
/// line, which contains the Merkle root of the segment. Returns `None` for a partial segment.
async fn fetch_segment_root(
    client: &Client,
    records: &Range<u64>,
) -> Result<Option<(String, Omitted)>, RequestError> {
    if records.end - records.start < SEGMENT_RECORDS {
        return Ok(None);
    }
    let from = records.start;
    let size = Some(records.end);
    let request = v1::ReadAuditLogRequest {
        from,
        size,
        first: records.end,
        proof: true,
        ..v1::ReadAuditLogRequest::default()
    };
    let line = client
        .call(request)
        .await?
        .lines
        .pop()
        .unwrap_or_default()
        .line;
    let omitted = serde_json::from_str(&line).map_err(verification_error)?;
    Ok(Some((line, omitted)))
}

/// Fetches a range of audit records, and returns the contents of the segment file and the reasons
/// file.
async fn fetch_segment(
    client: &Client,
    records: Range<u64>,
    mut on_line: impl FnMut(&str) -> Result<(), RequestError>,
) -> Result<[Vec<u8>; 2], RequestError> {
    let mut request = v1::ReadAuditLogRequest {
        from: records.start,
        size: Some(records.end),
        ..v1::ReadAuditLogRequest::default()
    };
    let mut lines = Vec::new();
    let mut reasons = BTreeMap::new();
    while request.from < records.end {
        for audit_line in client.audit_log().read_page(&mut request).await?.lines {
            on_line(&audit_line.line)?;
            if !audit_line.encrypted_reason.is_empty() {
                reasons.insert(
                    parse_record(&audit_line.line)?.number,
                    BASE64_STANDARD.encode(&audit_line.encrypted_reason),
                );
            }
            lines.extend(audit_line.line.bytes().chain([b'\n']));
        }
    }
    Ok([lines, pretty_json(&reasons)])
}

/// Returns the path of a list of [`StudyRetention`]. Numbers start at 1. The last list is empty, so
/// that a reader can detect missing files.
pub fn retention_file(number: u32) -> String {
    format!("{RETENTION_DIR}/{number:06}.json")
}

async fn export_retention<E: From<RequestError>>(
    client: &Client,
    tenants: &[Tenant],
    emit: &mut impl FnMut(CatalogFile) -> Result<(), E>,
) -> Result<(), E> {
    let mut studies = Vec::new();
    let mut file_number = 0;
    let mut emit_file = |studies: Vec<StudyRetention>| {
        file_number += 1;
        emit(CatalogFile {
            path: retention_file(file_number),
            content: Some(pretty_json(&studies)),
        })
    };
    let to_date = |date: v1::RetentionDate| RetentionDate {
        rule: date.rule,
        until: to_timestamp(date.until_millis),
        if_latest: date.if_latest,
    };
    for tenant in tenants {
        let mut request = v1::ExplainRetentionRequest {
            scope: tenant.to_string(),
            ..v1::ExplainRetentionRequest::default()
        };
        loop {
            let page = client.call(request.clone()).await?;
            for status in page
                .statuses
                .into_iter()
                .filter(|status| !status.dates.is_empty())
            {
                let dates = status.dates.into_iter().map(to_date).collect();
                studies.extend(
                    status
                        .scope
                        .parse()
                        .map(|study| StudyRetention { study, dates }),
                );
            }
            if studies.len() >= RETENTION_FILE_STUDIES {
                emit_file(std::mem::take(&mut studies))?;
            }
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                break;
            }
        }
    }
    if !studies.is_empty() {
        emit_file(studies)?;
    }
    emit_file(Vec::new())
}
