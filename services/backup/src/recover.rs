//! Copies a snapshot back into a cluster.
//!
//! [`DisasterRecovery`] restores an entire snapshot into an empty cluster. It restores the rules and the
//! list of studies, opens the cluster, and then copies the content. [`Copier`] restores selected studies
//! or buckets into a cluster that is in use.
//!
//! # Invariants
//!
//! - No state is kept locally. Each step inspects the cluster, so repeating a call after a crash
//!   resumes the recovery.
//! - The original policy is restored after all other rules, and that step opens the cluster to clients.
//! - Until then, only the root of the repository is read.

mod bucket;
mod budget;
mod content;
mod copy_job;
mod identity;
mod object_index;
mod proposal;
mod read;
mod storage;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use futures::TryStreamExt;
use pacsvault_client::{
    Client,
    audit::{Verifier, parse_record, verification_error},
};
use pacsvault_model::{
    audit::Record,
    catalog::{
        buckets::RESERVED_PREFIX, command::GovernanceCommand, hosts, recovery::RecoveryStep,
        reports::Report,
    },
    config::ClusterConfig,
    ids::{Digest, ObjectScope, VersionNumber},
    layout::{Layout, NodeState},
    limits::COMMANDS_PER_ENTRY_MAX,
    origin::Principal,
    policy::Policy,
    wire::{
        decode_framed,
        v1::{self, host_command::Kind},
    },
};
use pacsvault_ports::peer::{Class, ErrorCode, Find, FindLevel, RequestError};
use tokio::sync::mpsc;

pub(crate) use self::content::rehearse;
pub use self::{
    content::{Copier, CopyOptions, CopyTotals, CorruptFile},
    identity::{IdentityRecovery, IdentityTotals},
    storage::{Space, StoragePlan},
};
use self::{
    copy_job::CopyJob,
    proposal::{RETRY_DELAY, is_transient, propose},
    read::{corrupt, load_json, read_blocking, read_table},
};
use crate::{
    Error,
    contents::ContentsEntry,
    manifest::{Manifest, Part},
    metadata::{self, SnapshotFiles},
    table::Table,
};

/// The time after which the recovery stops waiting for a study that cannot be assessed.
const ASSESSMENT_TIMEOUT: Duration = Duration::from_secs(30);
const ASSESSMENT_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The size at which a batch of audit records or studies is proposed. Batches are limited so that other Raft
/// log entries can be committed between them.
const BATCH_BYTES: usize = 1 << 20;

/// The progress of a cluster's recovery from a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryState {
    NotStarted,
    /// An earlier run started the recovery, but did not open the cluster.
    Closed,
    /// The cluster is open, and content of this size in bytes is still nearline.
    Copying(u64),
    Finished,
}

/// A validated plan to restore an entire snapshot into an empty cluster.
pub struct DisasterRecovery {
    pub state: RecoveryState,
    /// The cluster that was backed up.
    pub cluster: metadata::Cluster,
    /// The parts of the repository that have content.
    pub parts: Vec<Part>,
    /// The studies that were erased while the backup was running. They are not restored.
    pub erased: BTreeSet<ObjectScope>,
    pub holds: Vec<metadata::LegalHold>,
    /// The merges, demographic updates, holds on patients and rejections.
    pub identity: IdentityRecovery,
    /// The number of audit records, all of which match the signed checkpoint.
    pub audit_records: u64,
    /// The time at which the checkpoint was signed, in milliseconds since the Unix epoch.
    pub signed_millis: u64,
    /// The nodes of the original cluster for which this cluster has no node of the same name. Their
    /// certificates would still be valid, so the recovery revokes them.
    pub former_nodes: Vec<String>,
    /// The policy that the cluster has after the recovery.
    pub policy: Policy,
    /// The configuration of the original cluster.
    pub config: ClusterConfig,
    pub storage: StoragePlan,
    /// The tenants whose cold tier is disabled, because this cluster cannot satisfy its profile.
    pub disabled_cold_tiers: Vec<String>,
    /// Whether the original cluster is still in use. It cannot change after the recovery has begun.
    pub is_rehearsal: bool,
    /// The Merkle root of the audit log. The cluster uses it to identify the recovery.
    audit_root: Digest,
    /// The number of audit records that an earlier run has already restored.
    restored_records: u64,
    reports: Vec<v1::JobReportRecord>,
    /// The enrolled gateways, people and jobs whose names this cluster has not bound to a key.
    hosts: Vec<v1::Host>,
    client: Client,
    snapshot: Arc<dyn SnapshotFiles>,
}

/// Returns whether the cluster has the merges, rejections and legal holds that the snapshot has, or has
/// changed them since. Content from any other snapshot could be shown under the wrong patient. The result
/// is `false` for files that were restored without `catalog/`.
///
/// # Errors
/// Fails if the snapshot is corrupt, or if a request to the cluster fails.
pub async fn has_history_of(
    client: &Client,
    snapshot: &Arc<dyn SnapshotFiles>,
) -> Result<bool, Error> {
    let list = |files: &dyn SnapshotFiles| metadata::list_sorted(files, metadata::CATALOG_DIR);
    let names = read_blocking(snapshot, list).await?;
    if !names
        .iter()
        .any(|name| metadata::CLUSTER_FILE.ends_with(name))
    {
        return Ok(false);
    }
    let overview = client.governance().overview().await?;
    let original: metadata::Cluster = load_json(snapshot, metadata::CLUSTER_FILE).await?;
    let layout = client.coordinator().linearizable_layout().await?;
    let precedes_recovery = |recovery: &v1::RecoveryRecord| {
        original.audit_records <= recovery.records && original.cluster == layout.cluster.to_string()
    };
    Ok(
        original.incarnation == metadata::CatalogIncarnation::of(&layout, &overview)
            || overview.recovery.as_ref().is_some_and(precedes_recovery),
    )
}

fn recovery_rejected(text: impl Into<String>) -> Error {
    RequestError::new(Class::Reject, ErrorCode::RecoveryIncomplete, text).into()
}

fn read_text(snapshot: &dyn SnapshotFiles, path: &str) -> io::Result<String> {
    snapshot
        .open(path)
        .and_then(io::read_to_string)
        .map_err(|error| io::Error::other(format!("{path}: {error}")))
}

/// Returns the name and the text of each segment of the audit log, in order.
///
/// One thread reads all segments. With a task for each, the allocator would keep the freed buffers
/// of a segment in every idle thread of the pool.
async fn audit_segments(
    snapshot: &Arc<dyn SnapshotFiles>,
) -> Result<mpsc::Receiver<Result<(String, String), Error>>, Error> {
    let names = read_blocking(snapshot, |snapshot| {
        metadata::list_sorted(snapshot, metadata::AUDIT_DIR)
    })
    .await?;
    let (sender, receiver) = mpsc::channel(1);
    let snapshot = snapshot.clone();
    tokio::task::spawn_blocking(move || {
        let numbered = names
            .iter()
            .filter(|name| name.starts_with(|c: char| c.is_ascii_digit()));
        for name in numbered.filter_map(|name| name.strip_suffix(".jsonl")) {
            let path = format!("{}/{name}.jsonl", metadata::AUDIT_DIR);
            let segment = read_text(snapshot.as_ref(), &path).map(|text| (name.to_owned(), text));
            if sender.blocking_send(segment.map_err(corrupt)).is_err() {
                return;
            }
        }
    });
    Ok(receiver)
}

/// Verifies the audit log against its signed checkpoint. Returns the checkpoint, and the studies
/// that were erased and not stored, corrected or rewound afterward.
async fn verify_audit_log(
    snapshot: &Arc<dyn SnapshotFiles>,
    ca_pem: &str,
) -> Result<(VerifiedCheckpoint, BTreeSet<String>), Error> {
    let mut verifier = Verifier::default();
    let mut erased = BTreeSet::new();
    let mut segments = audit_segments(snapshot).await?;
    while let Some((_, text)) = segments.recv().await.transpose()? {
        for line in text.lines() {
            verifier.push_line(line)?;
            let record = parse_record(line)?;
            match (record.action.as_str(), record.denied) {
                ("erase", false) => erased.insert(record.resource),
                ("store" | "correct" | "rewind", false) => erased.remove(&record.resource),
                _ => false,
            };
        }
    }
    if verifier.omitted > 0 {
        return Err(verification_error("the audit log in the snapshot omits records").into());
    }
    let checkpoint = verifier.finish(
        &read_blocking(snapshot, |files| {
            read_text(files, metadata::CHECKPOINT_FILE)
        })
        .await?,
        ca_pem,
    )?;
    Ok((
        VerifiedCheckpoint {
            size: checkpoint.size,
            root: checkpoint.root,
            time_millis: checkpoint.time_millis,
        },
        erased,
    ))
}

/// The content of a verified audit log checkpoint.
struct VerifiedCheckpoint {
    size: u64,
    root: String,
    time_millis: u64,
}

/// If `record` describes the deletion of a version, returns the step that prevents reuse of its
/// version number.
fn skip_deleted_version(record: &Record) -> Option<RecoveryStep> {
    let (leaf, version) = record
        .detail
        .rsplit_once(" v")
        .filter(|_| record.action == "delete" && !record.denied)?;
    let key = format!("{}/{leaf}", record.resource).parse().ok()?;
    let version = VersionNumber(version.parse().ok()?);
    // Multipart uploads are not restored, so the names of their parts are never reused.
    (!leaf.starts_with(RESERVED_PREFIX)).then_some(RecoveryStep::Skip(key, version))
}

impl DisasterRecovery {
    /// Reads the snapshot's catalog, verifies its audit log, and checks the state of the cluster.
    /// Nothing is modified.
    ///
    /// `ca_pem` must not come from the snapshot, because an attacker who can write a snapshot can
    /// also replace the CA certificate in it.
    ///
    /// # Errors
    /// Fails if the snapshot is corrupt, or if it cannot be restored into this cluster.
    pub async fn plan(
        client: &Client,
        snapshot: Arc<dyn SnapshotFiles>,
        ca_pem: &str,
        is_rehearsal: bool,
    ) -> Result<Self, Error> {
        let cluster: metadata::Cluster = load_json(&snapshot, metadata::CLUSTER_FILE).await?;
        metadata::check_format(metadata::CLUSTER_FILE, cluster.format).map_err(corrupt)?;
        let (checkpoint, erasures) = verify_audit_log(&snapshot, ca_pem).await?;
        let manifest = read_blocking(&snapshot, Manifest::read).await?;
        // This also detects a missing or corrupt file before the cluster is modified.
        let mut erased = BTreeSet::new();
        let mut content_bytes = BTreeMap::new();
        let mut files = read_table::<ContentsEntry>(&snapshot, Table::Contents).await?;
        while let Some(entries) = files.try_next().await? {
            for entry in &entries {
                let total: &mut u64 = content_bytes
                    .entry(entry.assigned_profile().cloned())
                    .or_default();
                *total = total.saturating_add(entry.size_bytes);
            }
            let scopes = entries.into_iter().map(|entry| entry.scope);
            erased.extend(scopes.filter(|scope| erasures.contains(&scope.to_string())));
        }
        drop(files);
        // A keyring belongs to one cluster ID.
        let has_original_keys = cluster.cluster == client.credentials().cluster().to_string();
        let identity = IdentityRecovery::open(&snapshot, has_original_keys).await?;
        let audit_root: Digest = checkpoint.root.parse().map_err(verification_error)?;
        let request = v1::GetOverviewRequest {
            tenant: client.config().tenant.to_string(),
            full_policy: true,
        };
        let overview = client.call(request).await?;
        let mut hosts = Vec::<v1::Host>::new();
        for text in load_json::<Vec<String>>(&snapshot, metadata::HOSTS_FILE).await? {
            let bytes = BASE64_STANDARD.decode(text).map_err(corrupt)?;
            hosts.push(decode_framed("host", &bytes).map_err(corrupt)?);
        }
        let subject = |host: &v1::Host| hosts::principal(host.role(), &host.name);
        hosts.retain(|host| {
            let is_bound = |other| subject(other) == subject(host);
            has_original_keys
                && !matches!(subject(host), Some(Principal::Node(_)))
                && !overview.hosts.iter().any(is_bound)
        });
        let operator = overview
            .recovery
            .as_ref()
            .map(|state| state.operator.clone());
        let began_as_rehearsal = overview.recovery.as_ref().map(|state| state.is_rehearsal);
        let (state, restored_records) = Self::state_of(overview, audit_root)?;
        if is_rehearsal && began_as_rehearsal == Some(false) {
            return Err(recovery_rejected(
                "cannot continue as a rehearsal: this recovery was started without --rehearsal; wipe \
                 the nodes and start again",
            ));
        }
        let layout = client.coordinator().linearizable_layout().await?;
        let storage = StoragePlan::new(&layout, &cluster, &content_bytes);
        let mut policy: v1::Policy = load_json(&snapshot, metadata::POLICY_FILE).await?;
        let former_nodes = Self::find_former_nodes(&layout, &cluster, &policy)?;
        let disabled_cold_tiers = storage.disable_cold_tiers(&mut policy);
        policy
            .blocked
            .extend(former_nodes.iter().map(|name| format!("node/{name}")));
        let policy = Policy::try_from(policy)
            .map_err(|error| corrupt(format!("{}: {error}", metadata::POLICY_FILE)))?;
        let stored = v1::Configuration {
            settings: load_json(&snapshot, metadata::CONFIG_FILE).await?,
            ..v1::Configuration::default()
        };
        let config = ClusterConfig::try_from(stored)
            .map_err(|error| corrupt(format!("{}: {error}", metadata::CONFIG_FILE)))?;
        let principal = client
            .credentials()
            .identity()
            .principal()
            .map(|principal| principal.to_string())
            .unwrap_or_default();
        if let Some(operator) = operator.filter(|operator| *operator != principal)
            && state != RecoveryState::Finished
        {
            return Err(recovery_rejected(format!(
                "cannot continue the recovery as {principal}: only {operator}, who started it, can"
            )));
        }
        if policy.is_blocked(&principal) {
            return Err(recovery_rejected(format!(
                "cannot recover as {principal}: the policy in the backup blocks this identity; \
                 issue a certificate with another name"
            )));
        }
        Ok(Self {
            parts: manifest.saved_parts().cloned().collect(),
            erased,
            identity,
            holds: load_json(&snapshot, metadata::HOLDS_FILE).await?,
            reports: load_json(&snapshot, metadata::REPORTS_FILE).await?,
            audit_records: checkpoint.size,
            signed_millis: checkpoint.time_millis,
            client: client.clone(),
            state,
            cluster,
            former_nodes,
            hosts,
            policy,
            config,
            storage,
            disabled_cold_tiers,
            is_rehearsal: began_as_rehearsal.unwrap_or(is_rehearsal),
            audit_root,
            restored_records,
            snapshot,
        })
    }

    /// Copies the content into the open cluster, until only unreadable studies and buckets remain.
    /// `on_unreadable` receives each unreadable file at once. With [`CopyOptions::skip_corrupt`], what an
    /// earlier run could not read is given up.
    ///
    /// # Errors
    /// Fails if the cluster denies access. Transient errors are retried without a limit.
    pub async fn copy(
        &self,
        options: CopyOptions<'_>,
        on_unreadable: impl Fn(&CorruptFile),
    ) -> Result<CopyTotals, Error> {
        let job = CopyJob::new(&self.client, &self.snapshot, &self.parts, options);
        job.run(on_unreadable).await
    }

    /// Returns the progress of the recovery that `audit_root` identifies, and the number of audit
    /// records that it has restored. Fails if the cluster has other data or is being recovered from
    /// another snapshot.
    fn state_of(
        overview: v1::GetOverviewResponse,
        audit_root: Digest,
    ) -> Result<(RecoveryState, u64), Error> {
        match overview.recovery {
            Some(recovery) if recovery.root == audit_root.0[..] => {
                let state = match (recovery.ended, recovery.nearline) {
                    (false, _) => RecoveryState::Closed,
                    (true, 1..) => RecoveryState::Copying(recovery.nearline_bytes),
                    (true, 0) => RecoveryState::Finished,
                };
                Ok((state, recovery.inherited))
            }
            Some(recovery) if !recovery.ended || recovery.nearline > 0 => {
                Err(recovery_rejected(format!(
                    "this cluster is already being recovered from another snapshot, whose audit log \
                 has {} records; resume with that snapshot, or wipe the nodes and start again",
                    recovery.records
                )))
            }
            None if overview.tenants.is_empty() => Ok((RecoveryState::NotStarted, 0)),
            _ => Err(recovery_rejected(
                "cannot run a disaster recovery: this cluster has already stored data; select \
                 studies with --study or buckets with --bucket, or initialize an empty cluster",
            )),
        }
    }

    /// Returns the nodes of the `original` cluster that are not members of this cluster and are not
    /// yet blocked. Fails if `policy` blocks a current member.
    fn find_former_nodes(
        layout: &Layout,
        original: &metadata::Cluster,
        policy: &v1::Policy,
    ) -> Result<Vec<String>, Error> {
        let members = layout
            .nodes
            .values()
            .filter(|node| node.state != NodeState::Removed);
        let members: BTreeSet<&str> = members.map(|node| node.name.as_str()).collect();
        let is_revoked = |name: &str| policy.blocked.contains(&format!("node/{name}"));
        if let Some(name) = members.iter().find(|name| is_revoked(name)) {
            return Err(recovery_rejected(format!(
                "cannot recover: the policy in the backup blocks node/{name}; give that node \
                 another name"
            )));
        }
        let former = original
            .nodes
            .iter()
            .filter(|name| !members.contains(name.as_str()) && !is_revoked(name));
        Ok(former
            .cloned()
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect())
    }

    async fn apply_steps(
        &self,
        steps: impl IntoIterator<Item = RecoveryStep>,
    ) -> Result<(), RequestError> {
        propose(
            &self.client,
            steps.into_iter().map(GovernanceCommand::Recover),
        )
        .await
    }

    /// Restores everything except for the content, and opens the cluster with the original policy.
    /// `snapshot_id` is empty for a restored directory. `on_progress` receives the number of audit
    /// records, studies and buckets that have been restored so far.
    ///
    /// Returns the key and the problem of each setting that was omitted because it names a site or a
    /// profile that this cluster lacks.
    ///
    /// # Errors
    /// Fails if the snapshot is corrupt, or if the cluster rejects a step.
    pub async fn open(
        &self,
        snapshot_id: &str,
        on_progress: impl Fn(u64),
    ) -> Result<Vec<(String, String)>, Error> {
        self.restore_rules(snapshot_id, &on_progress).await?;
        self.list_contents(|count| on_progress(self.audit_records + count))
            .await?;
        let omitted = self.restore_settings().await?;
        self.wait_for_assessments().await?;
        self.wait_for_search().await?;
        self.apply_steps([RecoveryStep::End(self.policy.clone())])
            .await?;
        Ok(omitted)
    }

    /// Closes the cluster to other clients, and restores everything that must precede the studies.
    async fn restore_rules(
        &self,
        snapshot_id: &str,
        on_progress: impl Fn(u64),
    ) -> Result<(), Error> {
        let revoked = self.policy.message().blocked.clone();
        self.apply_steps([RecoveryStep::Begin {
            records: self.audit_records,
            root: self.audit_root,
            blocked: revoked,
            is_rehearsal: self.is_rehearsal,
            snapshot: snapshot_id.to_owned(),
        }])
        .await?;
        let mut segments = audit_segments(&self.snapshot).await?;
        while let Some((segment, lines)) = segments.recv().await.transpose()? {
            self.restore_audit_segment(&segment, &lines, &on_progress)
                .await?;
        }
        let to_hold_step = |hold: metadata::LegalHold| RecoveryStep::Hold {
            scope: hold.scope,
            name: hold.name,
            placed_by: hold.placed_by,
            since: metadata::to_wall_millis(hold.placed_at),
        };
        self.apply_steps(self.holds.iter().cloned().map(to_hold_step))
            .await?;
        let mut files = read_table(&self.snapshot, Table::Identity).await?;
        while let Some(pages) = files.try_next().await? {
            for step in self.identity.steps(pages) {
                self.apply_steps([step]).await?;
            }
        }
        let to_report_step = |record: &v1::JobReportRecord| {
            Some(RecoveryStep::Report(
                Report::try_from(record.last.clone()?).ok()?,
                record.clone(),
            ))
        };
        self.apply_steps(self.reports.iter().filter_map(to_report_step))
            .await?;
        for (profile, is_default) in self.storage.changes.iter().cloned() {
            self.client.admin().set_profile(profile, is_default).await?;
        }
        Ok(())
    }

    /// Lists the studies and buckets as nearline, and restores their retention dates and placements.
    async fn list_contents(&self, on_progress: impl Fn(u64)) -> Result<(), Error> {
        let keyring = self.client.coordinator().keyring()?;
        let to_record = |date: metadata::RetentionDate| v1::RetentionDate {
            rule: date.rule,
            until_millis: metadata::to_wall_millis(date.until).0,
            if_latest: date.if_latest,
        };
        let mut steps = Vec::new();
        let mut batch_bytes = 0;
        let mut count = 0;
        let mut files = read_table::<ContentsEntry>(&self.snapshot, Table::Contents).await?;
        while let Some(entries) = files.try_next().await? {
            for entry in entries
                .into_iter()
                .filter(|entry| !self.erased.contains(&entry.scope))
            {
                let scope = entry.scope;
                if !entry.retention.is_empty() {
                    let dates = entry.retention.into_iter().map(to_record).collect();
                    steps.push(RecoveryStep::Dates(scope.clone(), dates));
                }
                if let Some(placement) = entry.placement {
                    steps.push(RecoveryStep::Placement(
                        scope.clone(),
                        placement.into_record(),
                    ));
                }
                if entry.saved {
                    let groups = entry.groups.iter();
                    let record = v1::NearlineRecord {
                        part: entry.part,
                        objects: entry.listing.objects,
                        size_bytes: entry.listing.size_bytes,
                        stored_millis: entry.first_stored_millis,
                        highest_version: entry.highest_version,
                        groups: groups
                            .filter_map(|group| group.encrypt(&keyring, &scope))
                            .collect(),
                        ..v1::NearlineRecord::default()
                    };
                    for group in &record.groups {
                        batch_bytes += group.study_attributes.len() + group.series_attributes.len();
                    }
                    steps.push(RecoveryStep::Nearline(scope, record));
                    count += 1;
                }
                if steps.len() >= COMMANDS_PER_ENTRY_MAX || batch_bytes >= BATCH_BYTES {
                    self.apply_steps(std::mem::take(&mut steps)).await?;
                    batch_bytes = 0;
                    on_progress(count);
                }
            }
        }
        Ok(self.apply_steps(steps).await?)
    }

    /// Waits until the patients and the conflicts of the studies are known. Clients would otherwise see
    /// a study without its warning.
    async fn wait_for_assessments(&self) -> Result<(), Error> {
        let mut first = (String::new(), Instant::now());
        loop {
            let next = self
                .client
                .call(v1::ListNearlineRequest {})
                .await?
                .next_unassessed;
            if next != first.0 {
                first = (next, Instant::now());
            }
            if first.0.is_empty() || first.1.elapsed() >= ASSESSMENT_TIMEOUT {
                return Ok(());
            }
            self.client.env().sleep(ASSESSMENT_POLL_INTERVAL).await;
        }
    }

    /// Waits until a node has indexed the studies. Searches would otherwise fail in an open cluster.
    async fn wait_for_search(&self) -> Result<(), Error> {
        let find = Find::new(
            &self.client.config().tenant,
            FindLevel::Study,
            Vec::new(),
            1,
        );
        loop {
            // `Client::search` would fall back to an index that is still incomplete.
            match self.client.coordinator().search(find.clone()).await {
                Err(error) if is_transient(&error) => self.client.env().sleep(RETRY_DELAY).await,
                result => return Ok(result.map(drop)?),
            }
        }
    }

    async fn restore_audit_segment(
        &self,
        segment: &str,
        lines: &str,
        on_progress: &impl Fn(u64),
    ) -> Result<(), Error> {
        let reasons: BTreeMap<u64, String> = load_json(
            &self.snapshot,
            format!("{}/{segment}.json", metadata::REASONS_DIR),
        )
        .await?;
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        let mut lines = lines.lines().peekable();
        while let Some(line) = lines.next() {
            let number = parse_record(line)?.number;
            if number < self.restored_records {
                continue;
            }
            let reason = reasons
                .get(&number)
                .map(|text| BASE64_STANDARD.decode(text))
                .transpose()
                .map_err(corrupt)?;
            let reason = Bytes::from(reason.unwrap_or_default());
            batch_bytes += line.len() + reason.len();
            batch.push((line.to_owned(), reason));
            if batch_bytes >= BATCH_BYTES || lines.peek().is_none() {
                self.apply_steps([RecoveryStep::Log(std::mem::take(&mut batch))])
                    .await?;
                batch_bytes = 0;
                on_progress(number + 1);
            }
        }
        Ok(())
    }

    /// Reserves the numbers of deleted versions, and restores the bucket settings, the configuration and
    /// the enrollments. Returns the settings that were omitted.
    async fn restore_settings(&self) -> Result<Vec<(String, String)>, Error> {
        let mut segments = audit_segments(&self.snapshot).await?;
        while let Some((_, lines)) = segments.recv().await.transpose()? {
            self.apply_steps(
                lines
                    .lines()
                    .filter_map(|line| skip_deleted_version(&parse_record(line).ok()?)),
            )
            .await?;
        }
        // Batches are small because each bucket can have 512 KiB of settings.
        for batch in self.cluster.buckets.chunks(8) {
            self.apply_steps(
                batch
                    .iter()
                    .map(|bucket| RecoveryStep::Bucket(bucket.scope.clone(), bucket.to_record())),
            )
            .await?;
        }
        let layout = self.client.coordinator().linearizable_layout().await?;
        let omitted = self.config.missing_references(&layout);
        pacsvault_client::cluster_config::update(&self.client, |draft| {
            draft.restore(&self.config);
            omitted.iter().for_each(|(key, _)| draft.unset(key));
            Ok(())
        })
        .await?;
        // The policy grants roles to names, which a replaced key would otherwise have again.
        let admit = |host: &v1::Host| GovernanceCommand::Host(Kind::Admit(host.clone()));
        propose(&self.client, self.hosts.iter().map(admit)).await?;
        Ok(omitted)
    }
}
