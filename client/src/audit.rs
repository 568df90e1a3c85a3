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

use crate::connection::call;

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
