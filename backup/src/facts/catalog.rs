//! The folder `catalog/` of a snapshot: all that the catalog knows besides versions. `README.txt` beside this file tells what is in it.
//!
//! **Invariants.** The name of a piece of the audit log says which records it has, and their root. So a piece of an earlier snapshot is
//! taken only if it is of the same history, also after a restore has set the log back.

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
    ids::{Extent, ProfileName, Tenant},
    layout::{
        self, DurabilityTarget, Failures,
        profile::{Code, ReadPreference},
    },
    wire::v1,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use serde::{Deserialize, Serialize};

use super::{Bucket, FORMAT, bucket, pretty, text, timestamp};

/// The folder itself.
pub const CATALOG: &str = "catalog";
/// Folder with the audit log in pieces. In the order of their names they are an export, of which [`CHECKPOINT`] is the last line.
pub const AUDIT: &str = "catalog/audit";
/// What a node has signed of the audit log.
pub const CHECKPOINT: &str = "catalog/audit/checkpoint.jsonl";
/// The certificates that the checkpoint is verified with.
pub const CA: &str = "catalog/ca.pem";
/// A [`Cluster`].
pub const CLUSTER: &str = "catalog/cluster.json";
/// A list of [`Hold`].
pub const HOLDS: &str = "catalog/holds.json";
/// The policy.
pub const POLICY: &str = "catalog/policy.json";
/// Folder with a file for each piece of the audit log: encrypted reasons in Base64, by the numbers of their records.
pub const REASONS: &str = "catalog/reasons";
/// A list of the last reports of repositories and offline media.
pub const REPORTS: &str = "catalog/reports.json";
/// Folder with lists of [`Dates`]: see [`retention_file`].
const RETENTION: &str = "catalog/retention";

const README: &str = include_str!("README.txt");
/// Records in a piece of the audit log: some 4 MiB. A power of two, so that a piece has one root.
const PIECE_RECORDS: u64 = 1 << 14;
/// Studies after which a list of dates ends: some 2 MiB.
const PIECE_STUDIES: usize = 10_000;
/// The cluster lists no more holds of a tenant.
const HOLDS_MAX: usize = 50_000;

/// One file of `catalog/`.
pub struct Entry {
    /// From the top of the snapshot.
    pub path: String,
    /// `None`: as it is in the earlier snapshot.
    pub content: Option<Vec<u8>>,
}

/// Whose backup it is.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Cluster {
    /// [`FORMAT`].
    pub format: u32,
    /// Its id.
    pub cluster: String,
    /// Tenants whose content is in the snapshot.
    pub tenants: Vec<String>,
    /// Those that were left out.
    #[serde(rename = "excluded_tenants")]
    pub other_tenants: Vec<String>,
    /// Names of all nodes that it ever had.
    pub nodes: Vec<String>,
    /// Of writes that name none.
    pub default_profile: String,
    /// The newest version of each.
    pub profiles: Vec<Profile>,
    /// Those of `tenants`, also empty ones.
    #[serde(default)]
    pub buckets: Vec<Bucket>,
}

/// A way to keep content.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Profile {
    /// As versions name it.
    #[serde(with = "text")]
    pub name: ProfileName,
    /// Data and parity shards.
    #[serde(with = "text")]
    pub code: Code,
    #[serde(rename = "durability_target")]
    contract: Vec<Lost>,
    #[serde(rename = "minimum_durability")]
    floor: Vec<Lost>,
    read_at_every_site: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Lost {
    sites: u8,
    nodes: u8,
}

/// A legal hold.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Hold {
    /// Of the case.
    pub name: String,
    /// A tenant, a study or a bucket.
    #[serde(rename = "scope", with = "text")]
    pub on: Extent,
    /// Who placed it.
    #[serde(rename = "placed_by")]
    pub by: String,
    /// When.
    #[serde(rename = "placed_at", with = "text")]
    pub since: jiff::Timestamp,
}

/// What rules have said of one study, also those that were removed since.
#[derive(Clone, Serialize, Deserialize)]
pub struct Dates {
    /// Which study.
    #[serde(with = "text")]
    pub study: Extent,
    /// The latest counts.
    #[serde(rename = "retention")]
    pub dates: Vec<Until>,
}

/// What one rule has said.
#[derive(Clone, Serialize, Deserialize)]
pub struct Until {
    /// Which rule.
    pub rule: String,
    /// The study stays so long.
    #[serde(with = "text")]
    pub until: jiff::Timestamp,
    /// It counts only while the rule keeps no newer study of the patient.
    pub if_latest: bool,
}

impl Profile {
    fn of(profile: &layout::Profile) -> Self {
        let lost =
            |it: &DurabilityTarget| it.failures().iter().map(|it| Lost { sites: it.sites, nodes: it.nodes }).collect();
        Self {
            name: profile.name.clone(),
            code: profile.code,
            contract: lost(&profile.durability_target),
            floor: lost(&profile.minimum_durability),
            read_at_every_site: profile.read_preference == ReadPreference::EverySite,
        }
    }

    /// As a cluster is given it; `None` when it promises nothing.
    pub fn to_layout(&self) -> Option<layout::Profile> {
        let contract = |all: &[Lost]| {
            DurabilityTarget::new(all.iter().map(|it| Failures { sites: it.sites, nodes: it.nodes }).collect())
        };
        Some(layout::Profile {
            name: self.name.clone(),
            version: 1,
            code: self.code,
            durability_target: contract(&self.contract)?,
            minimum_durability: contract(&self.floor)?,
            read_preference: if self.read_at_every_site { ReadPreference::EverySite } else { ReadPreference::OwnSite },
        })
    }
}

/// Passes the files of `catalog/` to `each`, in the order of a walk through it. None has more than some megabytes.
///
/// `was_saved` says whether the earlier snapshot has a path. Pieces of the audit log that it has are not fetched, and have no content.
/// Call it after the content was read: then the log has the record of every version in the snapshot.
///
/// # Errors
/// It is denied, nobody answers, the log is not what was signed, or `each` fails.
pub async fn catalog<E: From<RequestError>>(
    client: &Client,
    tenants: &[Tenant],
    was_saved: impl Fn(&str) -> bool,
    mut each: impl FnMut(Entry) -> Result<(), E>,
) -> Result<(), E> {
    let new = |path: &str, content: Vec<u8>| Entry { path: path.to_owned(), content: Some(content) };
    each(new("catalog/README.txt", README.into()))?;
    let reasons = audit_log(client, was_saved, &mut each).await?;
    each(new(CA, client.credentials().ca_pem().into()))?;
    let layout = client.coordinator().true_layout().await?;
    let whole =
        client.call(v1::GetOverviewRequest { tenant: client.config().tenant.to_string(), full_policy: true }).await?;
    let (policy, saved) = (whole.policy.unwrap_or_default(), Vec::from_iter(tenants.iter().map(Tenant::to_string)));
    // A hold may wait for a tenant's first study.
    let named = policy.grants.iter().map(|grant| &grant.tenant).chain(policy.tenants.iter().map(|own| &own.name));
    let named = named.chain(&whole.tenants).filter_map(|name| name.parse().ok());
    let holds = holds(client, named.chain([client.config().tenant.clone()]).collect()).await?;
    let mut buckets = Vec::new();
    for tenant in tenants {
        buckets.extend(bucket::buckets(client, tenant).await?);
    }
    let cluster = Cluster {
        buckets,
        format: FORMAT,
        cluster: layout.cluster.to_string(),
        other_tenants: whole.tenants.into_iter().filter(|name| !saved.contains(name)).collect(),
        tenants: saved,
        nodes: layout.nodes.values().map(|node| node.name.to_string()).collect(),
        default_profile: layout.default_profile.to_string(),
        profiles: layout.profiles.values().map(Profile::of).collect(),
    };
    each(new(CLUSTER, pretty(&cluster)))?;
    each(new(HOLDS, pretty(&holds)))?;
    each(new(POLICY, pretty(&policy)))?;
    reasons.into_iter().try_for_each(&mut each)?;
    each(new(REPORTS, pretty(&whole.reports)))?;
    retention(client, tenants, &mut each).await
}

async fn holds(client: &Client, tenants: BTreeSet<Tenant>) -> Result<Vec<Hold>, RequestError> {
    let mut all = Vec::new();
    for tenant in tenants {
        let holds = client.call(v1::GetOverviewRequest { tenant: tenant.to_string(), full_policy: false }).await?.holds;
        if holds.len() >= HOLDS_MAX {
            let text = format!(
                "cannot list the legal holds of tenant {tenant}: it has {HOLDS_MAX} or more; replace them with one \
                 hold on the entire tenant"
            );
            return Err(RequestError::new(Class::Reject, ErrorCode::Rejected, text));
        }
        for hold in holds {
            let (name, by, since) = (hold.name, hold.placed_by, timestamp(hold.since_millis));
            all.extend(hold.scope.parse().map(|on| Hold { name, on, by, since }));
        }
    }
    Ok(all)
}

/// Passes on the pieces of the log and its checkpoint. Answers the files of [`REASONS`].
async fn audit_log<E: From<RequestError>>(
    client: &Client,
    was_saved: impl Fn(&str) -> bool,
    each: &mut impl FnMut(Entry) -> Result<(), E>,
) -> Result<Vec<Entry>, E> {
    let signed = client.call(v1::ReadAuditLogRequest { first: u64::MAX, ..v1::ReadAuditLogRequest::default() }).await?;
    let (mut verifier, mut reasons, mut erased) = (Verifier::default(), Vec::new(), BTreeSet::new());
    for first in (0..signed.size.div_ceil(PIECE_RECORDS)).map(|piece| piece * PIECE_RECORDS) {
        let records = first..signed.size.min(first + PIECE_RECORDS);
        let root = root_of(client, &records).await?;
        let name = match &root {
            Some((_, omitted)) => format!("{first:012}-{}", omitted.hash.get(..32).unwrap_or_default()),
            None => format!("{first:012}"),
        };
        let paths = [format!("{AUDIT}/{name}.jsonl"), format!("{REASONS}/{name}.json")];
        let contents = match root.filter(|_| paths.iter().all(|path| was_saved(path))) {
            Some((line, _)) => verifier.push_line(&line).map(|()| [None, None])?,
            None => {
                let note = |line: &str| {
                    erased.extend(Some(parse_record(line)?).filter(|it| it.action == "erase").map(|it| it.about));
                    verifier.push_line(line)
                };
                piece(client, records, note).await?.map(Some)
            }
        };
        let ([path, other_path], [content, other_content]) = (paths, contents);
        each(Entry { path, content })?;
        reasons.push(Entry { path: other_path, content: other_content });
    }
    verifier.finish(&signed.checkpoint, client.credentials().ca_pem())?;
    // Erasing takes reasons away, and changes no root.
    for extent in erased {
        let mut asked =
            v1::ReadAuditLogRequest { scope: extent, size: Some(signed.size), ..v1::ReadAuditLogRequest::default() };
        while asked.from < signed.size {
            for told in client.audit_log().read_page(&mut asked).await?.lines {
                let it = parse_record(&told.line)?;
                let entry = usize::try_from(it.number / PIECE_RECORDS).ok().and_then(|at| reasons.get_mut(at));
                if let Some(entry) = entry.filter(|entry| entry.content.is_none() && !it.reason_digest.is_empty()) {
                    let first = it.number - it.number % PIECE_RECORDS;
                    let [_, anew] = piece(client, first..first + PIECE_RECORDS, |_| Ok(())).await?;
                    entry.content = Some(anew);
                }
            }
        }
    }
    each(Entry { path: CHECKPOINT.to_owned(), content: Some(format!("{}\n", signed.checkpoint).into()) })?;
    Ok(reasons)
}

/// The line that stands for a piece that is full, and what it says.
async fn root_of(client: &Client, records: &Range<u64>) -> Result<Option<(String, Omitted)>, RequestError> {
    if records.end - records.start < PIECE_RECORDS {
        return Ok(None);
    }
    let (from, size) = (records.start, Some(records.end));
    let asked =
        v1::ReadAuditLogRequest { from, size, first: records.end, proof: true, ..v1::ReadAuditLogRequest::default() };
    let line = client.call(asked).await?.lines.pop().unwrap_or_default().line;
    let omitted = serde_json::from_str(&line).map_err(verification_error)?;
    Ok(Some((line, omitted)))
}

/// The lines of these records, and their reasons.
async fn piece(
    client: &Client,
    records: Range<u64>,
    mut each: impl FnMut(&str) -> Result<(), RequestError>,
) -> Result<[Vec<u8>; 2], RequestError> {
    let mut asked =
        v1::ReadAuditLogRequest { from: records.start, size: Some(records.end), ..v1::ReadAuditLogRequest::default() };
    let (mut lines, mut reasons) = (Vec::new(), BTreeMap::new());
    while asked.from < records.end {
        for told in client.audit_log().read_page(&mut asked).await?.lines {
            each(&told.line)?;
            if !told.encrypted_reason.is_empty() {
                reasons.insert(parse_record(&told.line)?.number, BASE64_STANDARD.encode(&told.encrypted_reason));
            }
            lines.extend(told.line.bytes().chain([b'\n']));
        }
    }
    Ok([lines, pretty(&reasons)])
}

/// The list of [`Dates`] with this number, from 1 upwards. The last one is empty: so a reader knows that it has all.
pub fn retention_file(number: u32) -> String {
    format!("{RETENTION}/{number:06}.json")
}

async fn retention<E: From<RequestError>>(
    client: &Client,
    tenants: &[Tenant],
    each: &mut impl FnMut(Entry) -> Result<(), E>,
) -> Result<(), E> {
    let (mut all, mut count) = (Vec::new(), 0);
    let mut pass_on = |all: Vec<Dates>| {
        count += 1;
        each(Entry { path: retention_file(count), content: Some(pretty(&all)) })
    };
    let until =
        |it: v1::RetentionDate| Until { rule: it.rule, until: timestamp(it.until_millis), if_latest: it.if_latest };
    for tenant in tenants {
        let mut asked =
            v1::ExplainRetentionRequest { scope: tenant.to_string(), ..v1::ExplainRetentionRequest::default() };
        loop {
            let page = client.call(asked.clone()).await?;
            for standing in page.statuses.into_iter().filter(|standing| !standing.dates.is_empty()) {
                let dates = standing.dates.into_iter().map(until).collect();
                all.extend(standing.scope.parse().map(|study| Dates { study, dates }));
            }
            if all.len() >= PIECE_STUDIES {
                pass_on(std::mem::take(&mut all))?;
            }
            asked.page_token = page.next_page_token;
            if asked.page_token.is_empty() {
                break;
            }
        }
    }
    if !all.is_empty() {
        pass_on(all)?;
    }
    pass_on(Vec::new())
}
