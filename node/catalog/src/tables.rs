//! The tables under key prefix 0x32, and helpers that read ranges of records.
//!
//! A key consists of the prefix, a [`Table`] byte and the fields that the variant documents. The
//! state digest covers all of these rows, except those of [`Table::TenantUsage`],
//! [`Table::AuditSegment`] and [`Table::QueueSpans`].

use pacsvault_model::{
    catalog::{Error, View, view::Rows},
    ids::{ObjectScope, Tenant, WallMillis},
    wire::{decode_framed, parse_text},
};
use prost::Message;

use crate::{keys, overlay::Overlay};

/// The number of rows read per scan.
const SCAN_ROWS: usize = 1_024;
/// The most rows that [`delete_days_before`] deletes in one log entry.
const EXPIRED_ROWS_MAX: usize = 4_096;

/// The tables. Each variant documents its rows as `key → value`. A scope is encoded by
/// [`scope_prefix`].
#[derive(Clone, Copy)]
#[repr(u8)]
pub(crate) enum Table {
    /// Single row → `GovernanceRecord`.
    State = 1,
    /// Single row → `Policy`.
    Policy = 2,
    /// The cluster configuration. The table has one row.
    Config = 150,
    /// The recent changes of the configuration, by version.
    ConfigHistory = 151,
    /// The join tokens, by the digest of their secret.
    JoinToken = 152,
    /// The hosts that may be members, by subject.
    Host = 153,
    /// Scope, 00, hold name → `HoldRecord`.
    Hold = 3,
    /// Tenant, counter (see `crate::deletion::rate_limit`) → `DeletionRateRecord`.
    DeletionRate = 4,
    /// Request digest → `ApprovalRequest`.
    ApprovalRequest = 5,
    /// Tenant, subject → `EmergencyRecord`.
    Emergency = 6,
    /// Warning code, 00, tenant, 00, subject → `Alarm`.
    Alarm = 180,
    /// Day u64, digest of a subject → the number (u32) of its patients. With the digest of a patient → empty.
    PatientRead = 181,
    /// Day u64, digest of a session or a token that ended on that day → empty.
    EndedSession = 182,
    /// Day u64, digest of a sign-in link or a session that began on that day → `SignInRecord`.
    SignIn = 183,
    /// Study, share ID → `ShareRecord`.
    Share = 21,
    /// Share ID → `SharedStudyRecord`.
    SharedStudy = 22,
    /// Study → `Retention`.
    Retention = 7,
    /// Study that awaits the evaluation of retention rules → `DueRecord`.
    PendingEvaluation = 8,
    /// Tenant, log index u64, study that awaits evaluation because it has changed → empty.
    ChangedQueue = 201,
    /// Tenant, log index u64, study that awaits evaluation because the rules have changed → empty.
    RescanQueue = 202,
    /// Study that was evaluated before a rescan reached it → the number (u64) of that rescan.
    EvaluatedEarly = 203,
    /// Key prefix of a `Queue` → the first and the last position (u64) of each of its spans.
    QueueSpans = 200,
    /// Tenant, patient pseudonym, study → empty.
    Patient = 9,
    /// Object name, version u32 → `TrashRecord`.
    Trash = 10,
    /// Purge time u64, object name, version u32 → `TrashRecord`.
    PurgeQueue = 11,
    /// Scope, ID of a write that was replaced by another encoding → empty.
    Replaced = 12,
    /// Single row → `RecoveryRecord`.
    Recovery = 23,
    /// Object name → the version number (u32) that a disaster recovery expects to restore.
    ExpectedVersion = 24,
    /// Study or bucket → `NearlineRecord`.
    Nearline = 30,
    /// Position u64, nearline study → empty.
    NearlineStudyQueue = 31,
    /// Position u64, nearline bucket → empty.
    NearlineBucketQueue = 32,
    /// Name of an object in a nearline study → the highest version number (u32) that it has deleted.
    NearlineDeletedVersion = 33,
    /// Name of a requested object in a nearline bucket → empty.
    NearlineObjectQueue = 34,
    /// Name of an object that has left that queue → 01 if it was copied, and otherwise 00.
    NearlineObjectResult = 35,
    /// Kind, 00, name → `JobReportRecord`. The row whose key has no fields contains the
    /// `DeletionRateRecord` that limits the rate of reports from backup certificates.
    Report = 20,
    /// Single row → the time (u64) of the latest change that a backup must save.
    LastChange = 25,
    /// Slot u16 → `SessionSlotRecord`.
    AuditSession = 13,
    /// Scope, 00, number (u64) of an audit record about the scope → the encrypted reason of that
    /// record.
    AuditReason = 14,
    /// Slot u64 → the number (u64) and the line of JSON of a recent audit record. The row whose key
    /// has no fields contains the `OpenAuditSegmentRecord`.
    AuditRing = 15,
    /// Number (u64) of the first record → the lines of a closed segment, as a Zstandard frame.
    AuditSegment = 190,
    /// Field u8, hash of a value, number (u64) of the first record of a block → empty.
    AuditIndex = 191,
    /// End u64, count u64 → the Merkle root of the `count` audit records before `end`.
    AuditSubtree = 16,
    /// Study, batch ID → `AuditBatchRecord`.
    AuditBatch = 55,
    /// Batch ID, SOP Instance UID → empty.
    AuditBatchInstance = 56,
    /// Expiration time u64, batch ID → the key of the `AuditBatch` row.
    AuditBatchExpiry = 57,
    /// Node name, 00, journal segment ID u64 → `AuditJournalRecord`.
    AuditJournal = 58,
    /// Digest of the encrypted terms of a search → `SearchTermsRecord`.
    SearchTerms = 50,
    /// Study that a search returned, digest of its terms → empty.
    SearchTermsByStudy = 51,
    /// Tenant, sequence number u64 → the digest of terms that are not indexed by study.
    SearchTermsByTenant = 52,
    /// Expiration time u64, digest of the terms → empty.
    SearchTermsExpiry = 53,
    /// Object name, time u64 → the version number (u32) that was current until that time, or 0 for
    /// none.
    Timeline = 17,
    /// Tenant, sender (empty for the whole tenant) → `TrashTotalRecord`.
    TrashTotal = 18,
    /// Study → `LabelsRecord`.
    Labels = 130,
    /// Study → `TierRecord`.
    Tier = 26,
    /// Time u64, study that has been cooling since then → empty.
    TierCooling = 27,
    /// Tenant → `TierTotals`.
    TierTotals = 28,
    /// Scope, ID of a pack that contains purged versions → the time (u64) of the first purge.
    PackRewrite = 110,
    /// Time u64, key of the `PackRewrite` row with that time → empty.
    PackRewriteQueue = 204,
    /// Single row → empty. It exists while automatic packing is paused.
    PackingPaused = 111,
    /// Study that has ever had a pack → empty.
    PackedStudy = 100,
    /// Series number without leading zero bytes → tenant 00 study 00 series 00. The row whose key
    /// has no fields contains the last assigned number (u64).
    PackedSeries = 101,
    /// Bucket, pack ID, extent offset u64 → the `WriteRecord` that names the member at that offset.
    PackMember = 108,
    /// Scope, pack ID → `PackUsage`.
    PackUsage = 102,
    /// Tenant → `PackTotals`.
    PackTotals = 103,
    /// Write ID → `PendingPackRecord`.
    PendingPack = 104,
    /// Write ID → `PendingPackContent`.
    PendingPackContent = 105,
    /// Log index u64, first write ID → `ReleasedWritesRecord`.
    Released = 106,
    /// Key generation u32, row key of shared attributes that were packed under a newer one → empty.
    OutdatedShared = 107,
    /// Bucket → `BucketRecord`.
    Bucket = 40,
    /// Object name, upload ID → `UploadRecord`.
    Upload = 41,
    /// Second (u64) in which the Object Lock retention of some version ends → empty.
    LockExpiry = 42,
    /// Feed (a bucket, or a tenant and 00), time u64, log index u64, name within the feed → the
    /// number (u64) of the name.
    ObjectChange = 43,
    /// Feed, name → the time (u64) and log index (u64) of its `ObjectChange` row, and its number (u64).
    /// The row with the empty name contains the number of names.
    LastObjectChange = 44,
    /// Feed, Raft term u64 → the time and log index of the first and the last change in that term.
    ObjectChangeSpan = 45,
    /// Node ID, digest of a public key that the node has used → empty.
    NodeKey = 80,
    /// Single row → `UsageHistoryRecord`.
    UsageHistory = 85,
    /// Tenant → `TenantUsageRecord`.
    TenantUsage = 140,
    /// Tenant, month as `YYYY-MM` → `MonthlyUsage`.
    MonthlyUsage = 141,
    /// Gateway name → `GatewayRegistration`.
    Gateway = 81,
    /// Single row → `KeyRetirementRecord`.
    KeyRetirement = 82,
    /// Name of a registered gateway that has shut down as the last one of its site → empty.
    StoppedGateway = 83,
    /// Study → the `ErasureRecord` of its latest erasure.
    Erasure = 60,
    /// Tenant → `FeedBoundsRecord`.
    FeedBounds = 120,
    /// Tenant, sequence number u64 → `FeedEventRecord`.
    FeedEvent = 121,
    /// Study that is not yet stable → `ArrivalRecord`.
    ArrivingStudy = 122,
    /// Time u64, study that may be stable at that time → empty.
    StabilityCheck = 123,
    /// Study → `ProvenanceRecord`.
    Provenance = 124,
    /// Study that was deleted before it became stable → `ArrivalRecord`.
    DeletedArrival = 125,
    /// Tenant, sender → `WriteQuotaRecord`.
    WriteQuota = 70,
    /// Study, SOP Instance UID → the UID of the series that contains the instance.
    InstanceUid = 71,
    /// Object name → `DeliveryRecord`.
    Delivery = 72,
    /// Tenant, patient pseudonym → `PatientRecord`.
    PatientRecord = 90,
    /// Tenant, pseudonym of the target of a merge, pseudonym of its source → empty.
    PatientAlias = 91,
    /// Tenant, patient pseudonym, hold name → `PatientHoldRecord`.
    PatientHold = 92,
    /// Study, SOP Instance UID → `RejectionRecord`.
    Rejection = 93,
    /// Tenant, conflict ID, study → `ConflictRecord`.
    OpenConflict = 94,
    /// Tenant, conflict ID → empty.
    AcceptedConflict = 95,
    /// Study, study with a conflict that refers to the first → empty.
    ConflictDependent = 96,
    /// Study → the time (u64) at which a rejection or a change to its patient last affected it.
    ViewChange = 97,
    /// Tenant, digest of a name and a birth date, patient pseudonym → empty.
    Person = 98,
    /// Job ID → `Job`.
    Job = 160,
    /// ID of a running job → empty.
    RunningJob = 161,
    /// Job ID, 00, position u32 → the `Command` of a step that has not succeeded.
    JobStep = 162,
    /// Time u64, study whose records may be replaced by one at that time → empty.
    CompactionQueue = 163,
    /// Item ID u64 → `ReviewItem`.
    ReviewItem = 170,
    /// Item ID u64, position u32 → `ReviewCommandRecord`.
    ReviewCommand = 171,
    /// Subject (a scope and 00, or a tenant, 01 and a pseudonym), class u8, item ID u64 → empty.
    ReviewIndex = 172,
    /// ID of a write in the review list → empty.
    PinnedWrite = 173,
}

impl Table {
    pub fn key(self, parts: &[&[u8]]) -> Vec<u8> {
        [&[keys::TABLES, self as u8], &parts.concat()[..]].concat()
    }

    /// Returns a key that consists of `tenant` and `parts`.
    pub fn tenant_key(self, tenant: &Tenant, parts: &[&[u8]]) -> Vec<u8> {
        let tenant = scope_prefix(&ObjectScope::for_tenant(tenant));
        self.key(&[&tenant, &parts.concat()])
    }

    /// Returns the key for `scope`, which is also the prefix of all keys within that scope.
    pub fn scope_key(self, scope: &ObjectScope) -> Vec<u8> {
        self.key(&[&scope_prefix(scope)])
    }
}

/// Returns the prefix that the names of all objects in `scope` share.
pub(crate) fn scope_prefix(scope: &ObjectScope) -> Vec<u8> {
    format!("{scope}/").replace('/', "\0").into_bytes()
}

/// Returns the study or bucket with which `name` begins, or the tenant if `name` contains nothing
/// else.
pub(crate) fn parse_scope(name: &[u8]) -> Result<ObjectScope, Error> {
    let parts = name
        .split(|byte| *byte == 0)
        .take(2)
        .filter(|part| !part.is_empty());
    Ok(parse_text(
        "scope",
        &parts
            .map(String::from_utf8_lossy)
            .collect::<Vec<_>>()
            .join("/"),
    )?)
}

pub(crate) fn read_message<M: Message + Default>(
    view: &dyn View,
    key: &[u8],
) -> Result<Option<M>, Error> {
    view.get(key)?
        .map(|bytes| decode_framed("governance record", &bytes))
        .transpose()
}

/// Returns the first `limit` rows whose keys begin with `prefix`.
pub(crate) fn scan_prefix(view: &dyn View, prefix: Vec<u8>, limit: usize) -> Result<Rows, Error> {
    let (mut from, to) = keys::prefix_range(prefix);
    let mut all_rows = Rows::new();
    loop {
        let rows = view.scan(&from, &to, SCAN_ROWS.min(limit - all_rows.len()))?;
        let last = rows.get(SCAN_ROWS - 1).map(|(key, _)| key.clone());
        all_rows.extend(rows);
        let Some(last) = last.filter(|_| all_rows.len() < limit) else {
            return Ok(all_rows);
        };
        from = keys::after(last);
    }
}

/// Deletes all rows whose keys begin with `prefix`.
pub(crate) fn delete_prefix(overlay: &mut Overlay<'_>, prefix: Vec<u8>) -> Result<(), Error> {
    for (row, _) in scan_prefix(overlay, prefix, usize::MAX)? {
        overlay.delete(row);
    }
    Ok(())
}

/// Deletes some of the rows of `table` whose keys begin with a day (u64) before `day`. The row whose key has
/// no fields contains the last deleted key, so that the next scan does not read the tombstones.
pub(crate) fn delete_days_before(
    overlay: &mut Overlay<'_>,
    table: Table,
    day: u64,
) -> Result<(), Error> {
    let cursor = table.key(&[]);
    let last = overlay.get(&cursor)?;
    let to = table.key(&[&day.to_be_bytes()]);
    let from = keys::after(last.unwrap_or_else(|| cursor.clone())).min(to.clone());
    let rows = overlay.scan(&from, &to, EXPIRED_ROWS_MAX)?;
    if let Some((last, _)) = rows.last() {
        overlay.put(cursor, last.clone());
    }
    for (row, _) in rows {
        overlay.delete(row);
    }
    Ok(())
}

/// Returns the number of the UTC day of `time`.
pub(crate) fn day_of(time: WallMillis) -> u64 {
    time.0 / 86_400_000
}

/// Returns the decoded values of the first `limit` rows whose keys begin with `prefix`.
pub(crate) fn scan_messages<M: Message + Default>(
    view: &dyn View,
    prefix: Vec<u8>,
    limit: usize,
) -> Result<Vec<M>, Error> {
    scan_prefix(view, prefix, limit)?
        .iter()
        .map(|(_, value)| decode_framed("governance record", value))
        .collect()
}

/// The number of rows read per scan while loading.
const LOAD_ROWS: usize = 1_024;

/// Calls `visit` with each value in `range`.
pub(crate) fn load_rows(
    view: &dyn View,
    range: keys::Range,
    mut visit: impl FnMut(&[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    let (mut from, to) = range;
    loop {
        let rows = view.scan(&from, &to, LOAD_ROWS)?;
        for (_, value) in &rows {
            visit(value)?;
        }
        match rows.into_iter().nth(LOAD_ROWS - 1) {
            Some((last, _)) => from = keys::after(last),
            None => return Ok(()),
        }
    }
}
