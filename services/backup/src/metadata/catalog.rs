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
    wire::{encode_framed, v1},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use serde::{Deserialize, Serialize};

use super::{
    Bucket, bucket,
    files::CatalogFile,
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
/// The record of each enrolled host, person and job, in Base64.
pub const HOSTS_FILE: &str = "catalog/hosts.json";
pub const POLICY_FILE: &str = "catalog/policy.json";
/// The settings of the cluster configuration, including the peers.
pub const CONFIG_FILE: &str = "catalog/config.json";
/// The directory with one file per audit log segment, which maps record numbers to encrypted
/// reasons in Base64. A reason is the justification that a user gave for the audited action.
pub const REASONS_DIR: &str = "catalog/reasons";
/// The file that contains the latest job report of each repository and offline medium.
pub const REPORTS_FILE: &str = "catalog/reports.json";

const README: &str = include_str!("README.txt");
/// The number of records in a full audit log segment, about 4 MiB. It is a power of two, so that
/// each segment is a complete Merkle subtree with a single root.
const SEGMENT_RECORDS: u64 = 1 << 14;
/// The maximum number of legal holds that the cluster lists for one tenant.
const HOLDS_MAX: usize = 50_000;

/// The configuration of the cluster that was backed up.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Cluster {
    /// The format version. See [`FORMAT_VERSION`].
    pub format: u32,
    /// The cluster ID.
    pub cluster: String,
    pub incarnation: CatalogIncarnation,
    /// The number of records in the audit log.
    pub audit_records: u64,
    /// The size of the packs without parity, divided by the size of their content.
    pub compressed_fraction: f64,
    /// The tenants that have stored data or created a bucket.
    pub tenants: Vec<String>,
    /// The names of all current and former nodes.
    pub nodes: Vec<String>,
    /// The profile for writes that do not specify one.
    pub default_profile: String,
    /// The latest version of each profile.
    pub profiles: Vec<Profile>,
    /// The buckets of `tenants`, including empty ones.
    pub buckets: Vec<Bucket>,
}

/// Distinguishes the catalogs of clusters that have the same keys, and therefore the same cluster ID.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogIncarnation {
    /// The incarnation of the first node that joined.
    pub first_node: String,
    /// The time at which the catalog was recovered or rebuilt, or 0 if it never was.
    pub since_millis: u64,
}

/// The tier and the pinned profile of a study.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Placement {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub pinned_profile: String,
    /// The profile of a study that is in the cold tier.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cold_profile: String,
    /// The time of the last use, or 0 if only the audit log has it.
    pub used_millis: u64,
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
    pub placed_at: rustic_core::jiff::Timestamp,
}

/// The retention date that one rule assigned to a study.
#[derive(Clone, Serialize, Deserialize)]
pub struct RetentionDate {
    pub rule: String,
    /// The time until which the study must be retained.
    #[serde(with = "text")]
    pub until: rustic_core::jiff::Timestamp,
    /// Whether the date applies only while the rule retains no newer study of the same patient.
    pub if_latest: bool,
}

impl From<v1::RetentionDate> for RetentionDate {
    fn from(date: v1::RetentionDate) -> Self {
        Self {
            rule: date.rule,
            until: to_timestamp(date.until_millis),
            if_latest: date.if_latest,
        }
    }
}

impl CatalogIncarnation {
    pub(crate) fn of(layout: &layout::Layout, overview: &v1::GetOverviewResponse) -> Self {
        let first_node = layout.nodes.values().next();
        Self {
            first_node: first_node.map_or_else(String::new, |node| node.incarnation.to_string()),
            since_millis: overview.history_millis,
        }
    }
}

impl Placement {
    /// Returns the profile that replaces the one with which the study was first stored.
    pub(crate) fn profile(&self) -> Option<&String> {
        [&self.pinned_profile, &self.cold_profile]
            .into_iter()
            .find(|name| !name.is_empty())
    }

    /// Returns `None` for the default placement.
    pub(crate) fn from_record(record: v1::StudyPlacement) -> Option<Self> {
        let placement = Self {
            pinned_profile: record.pinned_profile,
            cold_profile: record.cold_profile,
            used_millis: record.used_millis,
        };
        (placement != Self::default()).then_some(placement)
    }

    pub(crate) fn into_record(self) -> v1::StudyPlacement {
        v1::StudyPlacement {
            pinned_profile: self.pinned_profile,
            cold_profile: self.cold_profile,
            used_millis: self.used_millis,
        }
    }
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

/// Passes the files of `catalog/`, except for the tables, to `emit` in depth-first order.
///
/// `saved_segments` contains the sorted names of the audit log segments in the parent snapshot. A
/// full segment among them is not fetched again, and is emitted without content. Call this
/// function after reading the object content, so that the audit log has a record for every version
/// in the snapshot.
///
/// # Errors
/// Fails if access is denied, if the cluster is unavailable, if the audit log does not match its
/// checkpoint, or if `emit` fails.
pub(crate) async fn export_catalog<E: From<RequestError>>(
    client: &Client,
    saved_segments: &[&str],
    mut emit: impl FnMut(CatalogFile) -> Result<(), E>,
) -> Result<(), E> {
    let new_file = |path: &str, content: Vec<u8>| CatalogFile {
        path: path.to_owned(),
        content: Some(content),
    };
    emit(new_file("catalog/README.txt", README.into()))?;
    let (audit_records, reasons) = export_audit_log(client, saved_segments, &mut emit).await?;
    emit(new_file(CA_FILE, client.credentials().ca_pem().into()))?;
    let layout = client.coordinator().linearizable_layout().await?;
    let (overview, mentioned_tenants) = fetch_overview(client).await?;
    let incarnation = CatalogIncarnation::of(&layout, &overview);
    let policy = overview.policy.unwrap_or_default();
    let holds = fetch_holds(client, &mentioned_tenants).await?;
    let mut buckets = Vec::new();
    for tenant in &mentioned_tenants {
        if overview.tenants.contains(&tenant.to_string()) {
            buckets.extend(bucket::fetch_buckets(client, tenant).await?);
        }
    }
    let cluster = Cluster {
        buckets,
        format: FORMAT_VERSION,
        cluster: layout.cluster.to_string(),
        incarnation,
        audit_records,
        compressed_fraction: overview.compressed_fraction,
        tenants: overview.tenants,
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
    let encode = |host| BASE64_STANDARD.encode(encode_framed(host));
    let hosts = Vec::from_iter(overview.hosts.iter().map(encode));
    emit(new_file(HOSTS_FILE, pretty_json(&hosts)))?;
    emit(new_file(POLICY_FILE, pretty_json(&policy)))?;
    reasons.into_iter().try_for_each(&mut emit)?;
    emit(new_file(REPORTS_FILE, pretty_json(&overview.reports)))
}

/// Returns the overview with the full policy, and all tenants that it mentions.
pub(crate) async fn fetch_overview(
    client: &Client,
) -> Result<(v1::GetOverviewResponse, BTreeSet<Tenant>), RequestError> {
    let own_tenant = client.config().tenant.clone();
    let overview = client
        .call(v1::GetOverviewRequest {
            tenant: own_tenant.to_string(),
            full_policy: true,
        })
        .await?;
    let in_policy = overview.policy.iter().flat_map(|policy| {
        let granted = policy.grants.iter().map(|grant| &grant.tenant);
        granted.chain(policy.tenants.iter().map(|tenant| &tenant.name))
    });
    let tenants = in_policy
        .chain(&overview.tenants)
        .filter_map(|name| name.parse().ok())
        .chain([own_tenant])
        .collect();
    Ok((overview, tenants))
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

/// Emits the audit log segments and the checkpoint. Returns the number of records, and the files of
/// [`REASONS_DIR`], which other files precede in depth-first order.
async fn export_audit_log<E: From<RequestError>>(
    client: &Client,
    saved_segments: &[&str],
    emit: &mut impl FnMut(CatalogFile) -> Result<(), E>,
) -> Result<(u64, Vec<CatalogFile>), E> {
    let checkpoint_response = client
        .call(v1::ReadAuditLogRequest {
            first: u64::MAX,
            ..v1::ReadAuditLogRequest::default()
        })
        .await?;
    let mut verifier = Verifier::default();
    let mut reasons = Vec::new();
    let mut erased_scopes = BTreeSet::new();
    let reused = reusable_segments(client, saved_segments, checkpoint_response.size).await?;
    for line in fetch_proof(client, 0..reused.len() as u64 * SEGMENT_RECORDS).await? {
        verifier.push_line(&line.line)?;
    }
    let mut reused = reused.iter();
    for first in (0..checkpoint_response.size.div_ceil(SEGMENT_RECORDS))
        .map(|segment| segment * SEGMENT_RECORDS)
    {
        let records = first..checkpoint_response.size.min(first + SEGMENT_RECORDS);
        let reused_name = reused.next();
        let name = match reused_name {
            Some(name) => (*name).to_owned(),
            None => segment_name(client, records.clone()).await?,
        };
        let paths = [
            format!("{AUDIT_DIR}/{name}.jsonl"),
            format!("{REASONS_DIR}/{name}.json"),
        ];
        let contents = match reused_name {
            Some(_) => [None, None],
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
    Ok((checkpoint_response.size, reasons))
}

/// Returns the leading full segments of `saved` that belong to the cluster's log, which has `size`
/// records. Histories never converge, so a segment that matches implies that all earlier ones do.
async fn reusable_segments<'a>(
    client: &Client,
    saved: &'a [&'a str],
    size: u64,
) -> Result<&'a [&'a str], RequestError> {
    let starts = (0..size / SEGMENT_RECORDS).map(|segment| segment * SEGMENT_RECORDS);
    let full = starts
        .zip(saved)
        .take_while(|(first, name)| name.starts_with(&format!("{first:012}-")));
    for index in (0..full.count()).rev() {
        let first = index as u64 * SEGMENT_RECORDS;
        if saved[index] == segment_name(client, first..first + SEGMENT_RECORDS).await? {
            return Ok(&saved[..=index]);
        }
    }
    Ok(&[])
}

async fn segment_name(client: &Client, records: Range<u64>) -> Result<String, RequestError> {
    let first = records.start;
    if records.end - first < SEGMENT_RECORDS {
        return Ok(format!("{first:012}"));
    }
    let root = fetch_proof(client, records)
        .await?
        .pop()
        .unwrap_or_default();
    let root: Omitted = serde_json::from_str(&root.line).map_err(verification_error)?;
    Ok(format!(
        "{first:012}-{}",
        root.hash.get(..32).unwrap_or_default()
    ))
}

/// Returns the lines with subtree hashes that replace `records` in a Merkle proof.
async fn fetch_proof(
    client: &Client,
    records: Range<u64>,
) -> Result<Vec<v1::AuditLine>, RequestError> {
    let mut request = v1::ReadAuditLogRequest {
        from: records.start,
        size: Some(records.end),
        first: records.end,
        proof: true,
        ..v1::ReadAuditLogRequest::default()
    };
    let mut lines = Vec::new();
    while request.from < records.end {
        lines.extend(client.audit_log().read_page(&mut request).await?.lines);
    }
    Ok(lines)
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
            lines.extend(audit_line.line.bytes().chain(*b"\n"));
        }
    }
    Ok([lines, pretty_json(&reasons)])
}
