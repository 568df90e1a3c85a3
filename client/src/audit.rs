//! Reading the audit log, and verifying an export of it offline. The format is in `docs/audit.md`.
//!
//! **Invariants.** A root is computed from the lines, never taken from the cluster. A log that was written anew and signed anew is found only
//! by an earlier checkpoint.

use pacsvault_model::{
    audit::{Omitted, Record, Tree, leaf_hash},
    wire::v1,
};
use pacsvault_ports::peer::{Class, Fault};
use pacsvault_security::checkpoint::Checkpoint;

use crate::Client;

/// The fault of a log that is not what was signed.
pub fn broken(why: impl ToString) -> Fault {
    Fault::new(Class::Reject, "PV-AUDIT-BROKEN", why.to_string())
}

/// What a line says.
///
/// # Errors
/// It is no record.
pub fn record(line: &str) -> Result<Record, Fault> {
    serde_json::from_str(line).map_err(|error| broken(format!("a line is no record: {error}")))
}

impl Client {
    /// The next page; afterwards `asked` asks for the one behind it, of the same tree. Where no node has keys, nothing personal is told.
    ///
    /// # Errors
    /// It is denied, or nobody answers.
    pub async fn audit_page(&self, asked: &mut v1::AuditRequest) -> Result<v1::AuditReply, Fault> {
        let page = match self.ask(asked.clone()).await {
            Err(fault) if fault.code == "PV-NO-KEYS" => {
                self.ask(v1::AuditRequest { personal: false, ..asked.clone() }).await?
            }
            page => page?,
        };
        (asked.from, asked.size) = (page.next, Some(page.size));
        Ok(page)
    }
}

/// Verifies an export line by line.
#[derive(Default)]
pub struct Verifier {
    tree: Tree,
    earlier: Option<Checkpoint>,
    /// Records in whose place there were hashes.
    pub omitted: u64,
}

impl Verifier {
    /// One that also wants the log to continue an `earlier` checkpoint.
    pub fn since(earlier: Option<Checkpoint>) -> Self {
        Self { earlier, ..Self::default() }
    }

    /// Takes the next line before the checkpoint.
    ///
    /// # Errors
    /// `PV-AUDIT-BROKEN`.
    pub fn line(&mut self, line: &str) -> Result<(), Fault> {
        let at = self.tree.size();
        let (count, hash) = if let Ok(Omitted { omitted, hash }) = serde_json::from_str(line) {
            self.omitted = self.omitted.saturating_add(omitted);
            (omitted, hash.parse().map_err(broken)?)
        } else {
            match record(line)?.number {
                number if number == at => (1, leaf_hash(line.as_bytes())),
                number => return Err(broken(format!("record {number} stands where record {at} belongs"))),
            }
        };
        if !self.tree.takes(count) {
            return Err(broken(format!("no subtree of {count} records begins with record {at}")));
        }
        self.tree.push(count, hash, |_, _| ());
        match self.earlier.take_if(|earlier| earlier.size == at + count) {
            Some(earlier) if earlier.root != self.tree.root().to_string() => {
                Err(broken(format!("the first {} records are not those of the earlier checkpoint", earlier.size)))
            }
            _ => Ok(()),
        }
    }

    /// Takes the last line.
    ///
    /// # Errors
    /// `PV-AUDIT-BROKEN`.
    pub fn finish(&self, line: &str, ca_pem: &str) -> Result<Checkpoint, Fault> {
        let signed = Checkpoint::verify(line, ca_pem).map_err(broken)?;
        if (signed.size, &signed.root) != (self.tree.size(), &self.tree.root().to_string()) {
            return Err(broken(format!(
                "these {} records are not the {} that were signed",
                self.tree.size(),
                signed.size
            )));
        }
        match &self.earlier {
            Some(earlier) => {
                Err(broken(format!("the lines do not pass the earlier checkpoint, of {} records", earlier.size)))
            }
            None => Ok(signed),
        }
    }
}
