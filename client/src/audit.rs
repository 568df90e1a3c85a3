//! Reading the audit log, and verifying an export of it offline.
//!
//! The format is described in `docs/reference/audit-format.md`. [`Verifier`] computes the Merkle
//! root from the exported lines and never trusts a root reported by the cluster. A log that was
//! rewritten and signed again can be detected only by comparing it with an earlier checkpoint.

use pacsvault_coordinator::Coordinator;
use pacsvault_model::{
    audit::{Omitted, Record, Tree, leaf_hash},
    wire::v1,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use pacsvault_security::checkpoint::Checkpoint;
use serde_json::{Value, json};

use crate::connection::call;

/// The audit actions that disclose a patient's data or control its disclosure.
pub const DISCLOSURE_ACTIONS: [&str; 7] = [
    "search",
    "list",
    "read",
    "export",
    "emergency",
    "share",
    "revoke-share",
];

/// Creates a `PV-AUDIT-VERIFICATION-FAILED` error with the given message.
pub fn verification_error(message: impl ToString) -> RequestError {
    RequestError::new(
        Class::Reject,
        ErrorCode::AuditVerificationFailed,
        message.to_string(),
    )
}

/// Parses one line of the audit log.
///
/// # Errors
/// Returns `PV-AUDIT-VERIFICATION-FAILED` if the line is not a valid record.
pub fn parse_record(line: &str) -> Result<Record, RequestError> {
    serde_json::from_str(line)
        .map_err(|error| verification_error(format!("a line is not a valid audit record: {error}")))
}

/// Converts a record to JSON, and adds the `actor`, `source`, `reason` and `search_terms` fields.
/// The actor also names the subject that relayed the request (such as a gateway) and the approver,
/// if any. If the record has no reason, its purpose is used instead.
pub fn record_json(record: &Record, line: &v1::AuditLine) -> Value {
    let mut value = json!(record);
    if !record.accessed_at.is_empty() {
        value["time"] = record.event_time().into();
        value["merged_at"] = record.time.as_str().into();
    }
    value["source"] = record.source_address().into();
    if !line.search_terms.is_empty() {
        value["search_terms"] = line.search_terms.as_str().into();
    }
    let reason = line.reason.as_str();
    let caller = if record.on_behalf_of.is_empty() {
        record.principal.clone()
    } else {
        format!("{} via {}", record.on_behalf_of, record.principal)
    };
    value["actor"] = if record.requested_by.is_empty() {
        caller
    } else {
        format!("{}, approved by {caller}", record.requested_by)
    }
    .into();
    value["reason"] = if reason.is_empty() {
        record.purpose.as_str()
    } else {
        reason
    }
    .into();
    value
}

/// Adds the search terms and the count to the `detail` of a record, because the table has no
/// columns for them.
pub fn add_table_details(row: &mut Value) {
    if let Some(terms) = row.get("search_terms").cloned() {
        row["detail"] = terms;
    } else if let Some(count) = row.get("count").and_then(Value::as_u64) {
        let detail = row["detail"].as_str().unwrap_or_default();
        let unit = if row["denied"] == true {
            "attempts"
        } else if row["action"] == "audit-gap" {
            "missing entries"
        } else {
            "instances"
        };
        row["detail"] = format!("{detail} ({unit}: {count})").into();
    }
}

/// Like [`record_json`], for a line in the history of the study `scope`.
///
/// # Errors
/// See [`parse_record`].
pub fn history_json(scope: &str, mut line: v1::AuditLine) -> Result<Value, RequestError> {
    let mut record = parse_record(&line.line)?;
    if !record.studies.is_empty() {
        // The terms and the other results of a search can concern other patients.
        scope.clone_into(&mut record.resource);
        record.studies.clear();
        line.search_terms.clear();
    }
    Ok(record_json(&record, &line))
}

/// Reads the audit log of a cluster. Returned by [`Client::audit_log`](crate::Client::audit_log).
pub struct AuditLog {
    coordinator: Coordinator,
}

impl AuditLog {
    pub(crate) fn new(coordinator: Coordinator) -> Self {
        Self { coordinator }
    }

    /// Reads one page of the audit log, and advances `request` to the next page of the same Merkle
    /// tree.
    ///
    /// The last page has `next == size`. If no node has the keyring, the page omits reasons and
    /// patient identifiers even if `include_phi` is set.
    ///
    /// # Errors
    /// Fails if the caller lacks the `auditor` or `backup` role, or if no leader can be reached.
    pub async fn read_page(
        &self,
        request: &mut v1::ReadAuditLogRequest,
    ) -> Result<v1::ReadAuditLogResponse, RequestError> {
        let page = match call(&self.coordinator, request.clone()).await {
            Err(error) if error.code == ErrorCode::KeysUnavailable => {
                call(
                    &self.coordinator,
                    v1::ReadAuditLogRequest {
                        include_phi: false,
                        ..request.clone()
                    },
                )
                .await?
            }
            page => page?,
        };
        request.from = page.next;
        request.size = Some(page.size);
        Ok(page)
    }
}

/// Verifies an exported audit log. Pass each line except the last to [`Verifier::push_line`], and
/// the last line to [`Verifier::finish`].
#[derive(Default)]
pub struct Verifier {
    tree: Tree,
    earlier: Option<Checkpoint>,
    /// The number of records that the export replaced with subtree hashes.
    pub omitted: u64,
}

impl Verifier {
    /// Creates a verifier that also checks that the log extends the `earlier` checkpoint, if one is
    /// given.
    pub fn with_earlier_checkpoint(earlier: Option<Checkpoint>) -> Self {
        Self {
            earlier,
            ..Self::default()
        }
    }

    /// Adds the next record or subtree hash.
    ///
    /// # Errors
    /// Returns `PV-AUDIT-VERIFICATION-FAILED` if the line is malformed or out of sequence, or if
    /// the log contradicts the earlier checkpoint.
    pub fn push_line(&mut self, line: &str) -> Result<(), RequestError> {
        let position = self.tree.size();
        let (count, hash) = if let Ok(Omitted { omitted, hash }) = serde_json::from_str(line) {
            self.omitted = self.omitted.saturating_add(omitted);
            (omitted, hash.parse().map_err(verification_error)?)
        } else {
            match parse_record(line)?.number {
                number if number == position => (1, leaf_hash(line.as_bytes())),
                number => {
                    return Err(verification_error(format!(
                        "expected audit record {position}, found record {number}"
                    )));
                }
            }
        };
        if !self.tree.can_append(count) {
            return Err(verification_error(format!(
                "invalid range of omitted records: a subtree of {count} records cannot start at \
                 record {position}"
            )));
        }
        self.tree.push(count, hash, |_, _| ());
        match self
            .earlier
            .take_if(|earlier| earlier.size == position + count)
        {
            Some(earlier) if earlier.root != self.tree.root().to_string() => {
                Err(verification_error(format!(
                    "the first {} records do not match the earlier checkpoint",
                    earlier.size
                )))
            }
            _ => Ok(()),
        }
    }

    /// Verifies the signed checkpoint in `line` against the CA certificate and the preceding lines,
    /// and returns it.
    ///
    /// # Errors
    /// Returns `PV-AUDIT-VERIFICATION-FAILED` if the signature is invalid, the checkpoint does not
    /// match the lines, or no line ended at the record count of the earlier checkpoint.
    pub fn finish(&self, line: &str, ca_pem: &str) -> Result<Checkpoint, RequestError> {
        let checkpoint = Checkpoint::verify(line, ca_pem).map_err(verification_error)?;
        if (checkpoint.size, &checkpoint.root) != (self.tree.size(), &self.tree.root().to_string())
        {
            return Err(verification_error(format!(
                "the {} records that were read do not match the signed checkpoint, which covers \
                 {} records",
                self.tree.size(),
                checkpoint.size
            )));
        }
        match &self.earlier {
            Some(earlier) => Err(verification_error(format!(
                "the log cannot be verified against the earlier checkpoint: no record or omitted \
                 range ends at its size of {} records",
                earlier.size
            ))),
            None => Ok(checkpoint),
        }
    }
}
