//! Assigns the warnings of nodes and gateways to checks.

use pacsvault_model::wire::v1::{
    self,
    HealthStatus::{self, Critical, Warning},
};
use pacsvault_ports::peer::ErrorCode;

use crate::{
    Check, ClusterEvidence,
    findings::{Findings, bounded, sentence},
};

const WORK_ITEMS_MAX: usize = 20;

/// The check and the severity of each warning code. Any other code fails `node-warnings`.
const ASSIGNMENTS: &[(ErrorCode, Check, HealthStatus)] = &[
    (ErrorCode::CertificateExpiring, Check::Certificates, Warning),
    (ErrorCode::CertificateExpired, Check::Certificates, Critical),
    (ErrorCode::KeysUnavailable, Check::Keyrings, Critical),
    (ErrorCode::KeysNotExported, Check::Keyrings, Warning),
    (ErrorCode::InvalidConfig, Check::Gateways, Warning),
    (ErrorCode::Overloaded, Check::Gateways, Warning),
    (ErrorCode::ClockSkew, Check::Clocks, Warning),
    (ErrorCode::VolumeFenced, Check::Volumes, Warning),
    (ErrorCode::VolumeMissing, Check::Volumes, Warning),
    (ErrorCode::VolumeUnmounted, Check::Volumes, Warning),
    (
        ErrorCode::ObjectStoreThrottled,
        Check::ObjectStorage,
        Warning,
    ),
    (
        ErrorCode::ObjectStoreUnreachable,
        Check::ObjectStorage,
        Warning,
    ),
    (ErrorCode::ObjectStoreDenied, Check::ObjectStorage, Warning),
    (
        ErrorCode::ObjectStoreMissing,
        Check::ObjectStorage,
        Critical,
    ),
    (ErrorCode::ObjectStoreDamaged, Check::ObjectStorage, Warning),
    (
        ErrorCode::ObjectStoreUnsupported,
        Check::ObjectStorage,
        Warning,
    ),
    (ErrorCode::EgressBudget, Check::ObjectStorage, Warning),
    (ErrorCode::NoWritableVolumes, Check::Capacity, Critical),
    (ErrorCode::DataDirFull, Check::Capacity, Warning),
    (ErrorCode::WindowShortened, Check::Capacity, Warning),
    (ErrorCode::NoLeader, Check::Quorum, Warning),
    (ErrorCode::SiteIsolated, Check::Quorum, Warning),
    (ErrorCode::IsolationExpired, Check::Quorum, Critical),
    (
        ErrorCode::ReplicationStalled,
        Check::CatalogReplicas,
        Warning,
    ),
    (ErrorCode::RollbackDetected, Check::CatalogReplicas, Warning),
    (ErrorCode::CatalogCorrupt, Check::CatalogReplicas, Warning),
    (ErrorCode::DiskStalled, Check::DiskStalls, Warning),
    (ErrorCode::VolumeStalled, Check::DiskStalls, Warning),
    (
        ErrorCode::RecoveryIncomplete,
        Check::UnfinishedOperations,
        Warning,
    ),
    (ErrorCode::BackupJobFailed, Check::Backups, Warning),
    (ErrorCode::BackupJobOverdue, Check::Backups, Warning),
    (ErrorCode::MediaVerificationDue, Check::Backups, Warning),
];

/// Adds the warnings that belong to `check`.
pub(crate) fn add_to_check(check: Check, evidence: &ClusterEvidence, findings: &mut Findings) {
    for process in evidence.processes() {
        for warning in process
            .evidence
            .warnings
            .iter()
            .filter(|warning| !is_work_item(warning))
        {
            let (assigned_check, status) = ASSIGNMENTS
                .iter()
                .find(|(code, ..)| code.as_str() == warning.code)
                .map_or((Check::NodeWarnings, Warning), |(_, check, status)| {
                    (*check, *status)
                });
            if assigned_check == check {
                let text = format!("{process} reports {}: {}", warning.code, warning.message);
                findings.add(status, text).advise(&warning.action);
            }
        }
    }
}

/// Returns the warnings that belong to no check. Several processes can report the same one.
pub(crate) fn work_items(evidence: &ClusterEvidence) -> Vec<v1::Warning> {
    let mut items = Vec::new();
    let warnings = evidence
        .processes()
        .flat_map(|process| &process.evidence.warnings);
    for warning in warnings.filter(|warning| is_work_item(warning)) {
        let item = v1::Warning {
            code: warning.code.clone(),
            message: sentence(&bounded(&warning.message)),
            action: sentence(&bounded(&warning.action)),
        };
        if !items.contains(&item) && items.len() < WORK_ITEMS_MAX {
            items.push(item);
        }
    }
    items
}

pub(crate) fn is_work_item(warning: &v1::Warning) -> bool {
    ErrorCode::from_name(&warning.code).is_some_and(ErrorCode::is_work_item)
}
