//! Decides whether a study may be stored again from an older copy, such as a backup or a medium.
//!
//! Recovering content never reverts an identity change. Merges and rejections outlive the instances
//! in the catalog, so only erasures and corrections need a check. It is not atomic with the writes.

use pacsvault_model::{
    catalog::CommittedVersion,
    documents::correction_key,
    ids::{Date, ObjectScope, WallMillis},
    wire::v1,
};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, RequestError};

use crate::{Client, audit::parse_record};

/// Describes an older copy of a study.
pub struct StudyCopy {
    /// The time at which its oldest version was stored.
    pub first_stored_at: Option<WallMillis>,
    /// The version number of its current correction.
    pub correction: Option<u32>,
    /// The time of the export, if that has applied the correction to the files.
    pub edited_at: Option<WallMillis>,
}

impl StudyCopy {
    /// Returns the current correction in the cluster, which the caller must not replace. If there
    /// is none, the caller must store the one in the copy before any instance.
    ///
    /// # Errors
    /// Returns `PV-RECOVERY-INCOMPLETE` if the copy predates an erasure, or a correction that would
    /// not apply to it. Requires the `auditor` role if the cluster has ever stored the study.
    pub async fn check(
        &self,
        client: &Client,
        scope: &ObjectScope,
    ) -> Result<Option<CommittedVersion>, RequestError> {
        let Some(study) = scope.study() else {
            return Ok(None);
        };
        let refuse = |reason| {
            let message = format!("cannot recover study {study}: {reason}");
            Err(RequestError::new(
                Class::Reject,
                ErrorCode::RecoveryIncomplete,
                message,
            ))
        };
        let stored = client
            .governance()
            .verify_erasure(&scope.to_string())
            .await?;
        if let Some(time) = stored.erased_millis.map(WallMillis)
            && self.first_stored_at <= Some(time)
        {
            return refuse(format!("it was erased at {}", Date(time)));
        }
        let key = correction_key(&scope.tenant, study);
        let current = match client
            .lookup_with_freshness(&key, None, Freshness::Linearizable)
            .await
        {
            Err(error) if error.class == Class::NotFound => None,
            result => Some(result?),
        };
        // A correction applies to the patient that was received, whom an edited file does not name.
        if current.is_some() && self.edited_at.is_none() {
            return Ok(current);
        }
        let latest = match latest_correction(client, scope).await {
            Err(error) if error.is_denial() && stored.records == 0 => None,
            result => result?,
        };
        // Audit records have whole seconds, so a correction in the second of the export counts as later.
        if let Some((version, time)) = latest
            && self.correction != Some(version)
            && self
                .edited_at
                .is_none_or(|edited_at| Date(edited_at).to_string() <= time)
        {
            return refuse(format!(
                "this copy lacks the correction of {time}, and could show the wrong patient; \
                 restore the study from the trash, or use a later copy"
            ));
        }
        Ok(current)
    }
}

/// Returns the version of the correction that last became current, and the time at which it did.
/// Only the audit log has this information after a study was deleted.
async fn latest_correction(
    client: &Client,
    study: &ObjectScope,
) -> Result<Option<(u32, String)>, RequestError> {
    let mut request = v1::ReadAuditLogRequest {
        scope: study.to_string(),
        ..Default::default()
    };
    let mut document = String::new();
    let mut changes: Vec<(u64, Option<(u32, String)>)> = Vec::new();
    while request.size != Some(request.from) {
        for line in client.audit_log().read_page(&mut request).await?.lines {
            let record = parse_record(&line.line)?;
            let (name, version) = record.detail.rsplit_once(" v").unwrap_or_default();
            match (record.action.as_str(), version.parse()) {
                _ if record.denied => {}
                ("erase", _) => changes.push((record.number, None)),
                ("rewind", _) => {
                    let (_, first) = record.detail.rsplit_once(' ').unwrap_or_default();
                    let first_undone: u64 = first.parse().unwrap_or(u64::MAX);
                    changes.retain(|(number, _)| *number < first_undone);
                }
                ("correct", Ok(version)) => {
                    name.clone_into(&mut document);
                    changes.push((record.number, Some((version, record.time))));
                }
                ("restore", Ok(version)) if name == document => {
                    changes.push((record.number, Some((version, record.time))))
                }
                _ => {}
            }
        }
    }
    Ok(changes.pop().and_then(|(_, latest)| latest))
}
