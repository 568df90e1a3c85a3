//! Error codes and error classes.
//!
//! Every error and warning that reaches a user has an [`ErrorCode`], which identifies the action
//! that resolves it. The message gives the specific cause. A failed request also has a [`Class`],
//! which determines whether the caller may retry. Programs branch on the code and the class, and
//! never on message text.
//!
//! Reuse a code unless the user must act differently or a program must tell the cases apart. To add
//! a code, add a line to the list below and a section to a page in `docs/reference/errors/`. Those
//! pages are the source of `pacsvault explain`, and a test of that command fails if a code has no
//! section.

use std::fmt;

/// The outcome of a failed request, which determines what the caller may do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// The request had no effect. It may succeed later or on another node.
    Retry,
    /// The request may or may not have taken effect. It is safe to repeat it with the same
    /// identifiers.
    Unknown,
    /// The request is invalid, is not authorized, or conflicts with the current state. Repeating it
    /// unchanged will fail again.
    Reject,
    /// The requested item does not exist.
    NotFound,
    /// The stored data failed verification and was not returned.
    Corrupt,
    /// A resource limit was reached. The caller should back off before it retries.
    Exhausted,
    /// An internal invariant was violated.
    Bug,
}

impl Class {
    /// Every class, in declaration order.
    pub const ALL: [Self; 7] = [
        Self::Retry,
        Self::Unknown,
        Self::Reject,
        Self::NotFound,
        Self::Corrupt,
        Self::Exhausted,
        Self::Bug,
    ];
}

/// Declares [`ErrorCode`] together with the name of each variant, so that the two cannot diverge.
macro_rules! error_codes {
    ($($variant:ident = $name:literal,)*) => {
        /// Identifies how to resolve an error or warning. The error reference in
        /// `docs/reference/errors/` describes each code.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum ErrorCode {
            $(#[doc = concat!("`", $name, "`")] $variant,)*
        }

        impl ErrorCode {
            /// Every code, in declaration order.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Returns the name that appears in messages, JSON output, metrics and gRPC error
            /// details.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// Returns the code with the given name, or `None` if this release does not define it.
            pub fn from_name(name: &str) -> Option<Self> {
                match name {
                    $($name => Some(Self::$variant),)*
                    _ => None,
                }
            }
        }
    };
}

error_codes! {
    // Requests and connections
    Internal = "PV-INTERNAL",
    InvalidArgument = "PV-INVALID-ARGUMENT",
    NotFound = "PV-NOT-FOUND",
    Conflict = "PV-CONFLICT",
    PreconditionFailed = "PV-PRECONDITION-FAILED",
    Rejected = "PV-REJECTED",
    RequestTooLarge = "PV-REQUEST-TOO-LARGE",
    Unsupported = "PV-UNSUPPORTED",
    UpgradePending = "PV-UPGRADE-PENDING",
    Timeout = "PV-TIMEOUT",
    ConnectionLost = "PV-CONNECTION-LOST",
    NodeUnreachable = "PV-NODE-UNREACHABLE",
    NodesUnresponsive = "PV-NODES-UNRESPONSIVE",
    NoKnownNodes = "PV-NO-KNOWN-NODES",
    Unavailable = "PV-UNAVAILABLE",
    Overloaded = "PV-OVERLOADED",
    ShuttingDown = "PV-SHUTTING-DOWN",
    UnknownOutcome = "PV-UNKNOWN-OUTCOME",
    Unrecognized = "PV-UNRECOGNIZED",
    SearchUnavailable = "PV-SEARCH-UNAVAILABLE",
    SearchFailed = "PV-SEARCH-FAILED",

    // Reading and writing data
    InsufficientRedundancy = "PV-INSUFFICIENT-REDUNDANCY",
    NoWritableVolumes = "PV-NO-WRITABLE-VOLUMES",
    DataUnavailable = "PV-DATA-UNAVAILABLE",
    ShardsMissing = "PV-SHARDS-MISSING",
    Degraded = "PV-DEGRADED",
    ReadDigestMismatch = "PV-READ-DIGEST-MISMATCH",
    DigestMismatch = "PV-DIGEST-MISMATCH",
    SizeMismatch = "PV-SIZE-MISMATCH",
    ObjectTooLarge = "PV-OBJECT-TOO-LARGE",
    InvalidRange = "PV-INVALID-RANGE",
    DecryptionFailed = "PV-DECRYPTION-FAILED",
    TargetUnachievable = "PV-TARGET-UNACHIEVABLE",
    WriteExpired = "PV-WRITE-EXPIRED",
    WriteDeleted = "PV-WRITE-DELETED",
    WriteFenced = "PV-WRITE-FENCED",
    UploadStalled = "PV-UPLOAD-STALLED",
    ReceiptMismatch = "PV-RECEIPT-MISMATCH",
    VerificationFailed = "PV-VERIFICATION-FAILED",
    RepairFailed = "PV-REPAIR-FAILED",
    PackingStalled = "PV-PACKING-STALLED",
    PackVerificationFailed = "PV-PACK-VERIFICATION-FAILED",

    // Cluster membership and node health
    AlreadyMember = "PV-ALREADY-MEMBER",
    NotMember = "PV-NOT-MEMBER",
    JoinRejected = "PV-JOIN-REJECTED",
    NodeIdentityMismatch = "PV-NODE-IDENTITY-MISMATCH",
    UnsafeToStop = "PV-UNSAFE-TO-STOP",
    WriteOutage = "PV-WRITE-OUTAGE",
    WouldBeUnreadable = "PV-WOULD-BE-UNREADABLE",
    Unhealthy = "PV-UNHEALTHY",
    ClockSkew = "PV-CLOCK-SKEW",
    ComponentFailed = "PV-COMPONENT-FAILED",
    DataDirFull = "PV-DATA-DIR-FULL",
    WindowShortened = "PV-WINDOW-SHORTENED",
    PeerFailing = "PV-PEER-FAILING",
    DiskStalled = "PV-DISK-STALLED",
    TooManyOpenFiles = "PV-TOO-MANY-OPEN-FILES",
    OutOfMemory = "PV-OUT-OF-MEMORY",
    FilePermission = "PV-FILE-PERMISSION",

    // Raft and the catalog
    NoLeader = "PV-NO-LEADER",
    NotLeader = "PV-NOT-LEADER",
    ReplicaLagging = "PV-REPLICA-LAGGING",
    ReplicationStalled = "PV-REPLICATION-STALLED",
    RollbackDetected = "PV-ROLLBACK-DETECTED",
    InvalidRaftMessage = "PV-INVALID-RAFT-MESSAGE",
    CatalogReadFailed = "PV-CATALOG-READ-FAILED",
    CatalogCorrupt = "PV-CATALOG-CORRUPT",
    SiteIsolated = "PV-SITE-ISOLATED",
    IsolationExpired = "PV-ISOLATION-EXPIRED",
    NotAvailableLocally = "PV-NOT-AVAILABLE-LOCALLY",
    AuditBacklog = "PV-AUDIT-BACKLOG",

    // Volumes and shards
    VolumeMissing = "PV-VOLUME-MISSING",
    VolumeBusy = "PV-VOLUME-BUSY",
    VolumeStalled = "PV-VOLUME-STALLED",
    ObjectStoreThrottled = "PV-OBJECT-STORE-THROTTLED",
    ObjectStoreUnreachable = "PV-OBJECT-STORE-UNREACHABLE",
    ObjectStoreDenied = "PV-OBJECT-STORE-DENIED",
    ObjectStoreMissing = "PV-OBJECT-STORE-MISSING",
    ObjectStoreDamaged = "PV-OBJECT-STORE-DAMAGED",
    ObjectStoreUnsupported = "PV-OBJECT-STORE-UNSUPPORTED",
    EgressBudget = "PV-EGRESS-BUDGET",
    VolumeUnmounted = "PV-VOLUME-UNMOUNTED",
    VolumeFenced = "PV-VOLUME-FENCED",
    VolumeFull = "PV-VOLUME-FULL",
    VolumeReadOnly = "PV-VOLUME-READ-ONLY",
    VolumeIoError = "PV-VOLUME-IO-ERROR",
    UnknownVolume = "PV-UNKNOWN-VOLUME",
    ShardCorrupt = "PV-SHARD-CORRUPT",
    ShardNotFound = "PV-SHARD-NOT-FOUND",

    // Authentication, authorization and keys
    PermissionDenied = "PV-PERMISSION-DENIED",
    Unauthenticated = "PV-UNAUTHENTICATED",
    MfaRequired = "PV-MFA-REQUIRED",
    ApprovalRequired = "PV-APPROVAL-REQUIRED",
    UntrustedCertificate = "PV-UNTRUSTED-CERTIFICATE",
    CertificateExpiring = "PV-CERTIFICATE-EXPIRING",
    CertificateExpired = "PV-CERTIFICATE-EXPIRED",
    KeysUnavailable = "PV-KEYS-UNAVAILABLE",
    KeysNotExported = "PV-KEYS-NOT-EXPORTED",
    AuditUnavailable = "PV-AUDIT-UNAVAILABLE",
    AuditVerificationFailed = "PV-AUDIT-VERIFICATION-FAILED",
    PolicyStale = "PV-POLICY-STALE",
    EmergencyAccess = "PV-EMERGENCY-ACCESS",
    MassRead = "PV-MASS-READ",
    WeakSettings = "PV-WEAK-SETTINGS",

    // Retention, backups and offline media
    LegalHold = "PV-LEGAL-HOLD",
    UnderRetention = "PV-UNDER-RETENTION",
    ReplacementDenied = "PV-REPLACEMENT-DENIED",
    InstanceRejected = "PV-INSTANCE-REJECTED",
    AmbiguousPatient = "PV-AMBIGUOUS-PATIENT",
    CursorExpired = "PV-CURSOR-EXPIRED",
    QuotaExceeded = "PV-QUOTA-EXCEEDED",
    StorageQuotaLow = "PV-STORAGE-QUOTA-LOW",
    StorageQuotaExceeded = "PV-STORAGE-QUOTA-EXCEEDED",
    DestructionPending = "PV-DESTRUCTION-PENDING",
    DataMoved = "PV-DATA-MOVED",
    DeletionsSuspended = "PV-DELETIONS-SUSPENDED",
    TrashNearlyFull = "PV-TRASH-NEARLY-FULL",
    TrashFull = "PV-TRASH-FULL",
    ErasureIncomplete = "PV-ERASURE-INCOMPLETE",
    JobIncomplete = "PV-JOB-INCOMPLETE",
    BackupCorrupt = "PV-BACKUP-CORRUPT",
    BackupShrunk = "PV-BACKUP-SHRUNK",
    BackupRepositoryError = "PV-BACKUP-REPOSITORY-ERROR",
    BackupJobFailed = "PV-BACKUP-JOB-FAILED",
    BackupJobOverdue = "PV-BACKUP-JOB-OVERDUE",
    RestoreTestFailed = "PV-RESTORE-TEST-FAILED",
    RecoveryIncomplete = "PV-RECOVERY-INCOMPLETE",
    Nearline = "PV-NEARLINE",
    MediaVerificationDue = "PV-MEDIA-VERIFICATION-DUE",

    // The command line
    Usage = "PV-USAGE",
    InvalidConfig = "PV-INVALID-CONFIG",
    FileError = "PV-FILE-ERROR",
    FileChanged = "PV-FILE-CHANGED",
    InvalidDicom = "PV-INVALID-DICOM",
    TransferIncomplete = "PV-TRANSFER-INCOMPLETE",
    SystemError = "PV-SYSTEM-ERROR",
}

impl ErrorCode {
    /// Converts a code and message that were received from another process.
    ///
    /// During a rolling upgrade, a newer node can send a code that this release does not define.
    /// Such a code becomes [`ErrorCode::Unrecognized`], and its name is added to the message so
    /// that an operator can still look it up.
    pub fn from_wire(name: &str, message: String) -> (Self, String) {
        match Self::from_name(name) {
            Some(code) => (code, message),
            None => (
                Self::Unrecognized,
                format!("{message} (error code {name:.48})"),
            ),
        }
    }

    /// Returns whether the cause is confined to one volume, so that the other volumes of the same
    /// node are still usable.
    pub const fn is_volume_error(self) -> bool {
        matches!(
            self,
            Self::VolumeMissing
                | Self::VolumeBusy
                | Self::VolumeStalled
                | Self::ObjectStoreThrottled
                | Self::ObjectStoreUnreachable
                | Self::ObjectStoreDenied
                | Self::ObjectStoreMissing
                | Self::ObjectStoreDamaged
                | Self::ObjectStoreUnsupported
                | Self::EgressBudget
                | Self::VolumeUnmounted
                | Self::VolumeFenced
                | Self::VolumeFull
                | Self::VolumeReadOnly
                | Self::VolumeIoError
        )
    }
}

impl ErrorCode {
    /// Returns whether a read failed because of a defect in the stored object, so that it would
    /// also fail if every node were available.
    pub const fn is_unreadable(self) -> bool {
        matches!(self, Self::ShardsMissing | Self::DecryptionFailed)
    }

    /// Returns whether a warning belongs on the PACS administrator's work list. It concerns a peer, a job
    /// or the trash, and says nothing about the health of the storage.
    pub const fn is_work_item(self) -> bool {
        matches!(
            self,
            Self::PeerFailing | Self::JobIncomplete | Self::TrashNearlyFull
        )
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.as_str())
    }
}

impl serde::Serialize for ErrorCode {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_code_is_preserved_in_the_message() {
        let (code, message) = ErrorCode::from_wire(
            "PV-FROM-A-LATER-RELEASE",
            "cannot store the object".to_owned(),
        );
        assert_eq!(code, ErrorCode::Unrecognized);
        assert_eq!(
            message,
            "cannot store the object (error code PV-FROM-A-LATER-RELEASE)"
        );
    }
}
