//! The content of a storage commitment request, and the form in which it is stored.
//!
//! A stored request is UTF-8 text. The first line is the AE title by which the peer addressed the
//! gateway, and the second is the Transaction UID. Each further line contains the SOP Class UID and
//! the SOP Instance UID of one instance, separated by a tab.

use pacsvault_dicom::{dataset::DataSet, tags};
pub(super) use pacsvault_imaging::commitment::Reference;
use pacsvault_model::ids::Uid;

/// The maximum size of a request, both as a data set and in its stored form.
pub(super) const REQUEST_BYTES_MAX: usize = 8 << 20;
/// The maximum number of instances in a request.
pub(super) const INSTANCES_MAX: usize = 50_000;

/// The SOP Class UID of the Storage Commitment Push Model.
pub const STORAGE_COMMITMENT_CLASS: &str = "1.2.840.10008.1.20.1";

/// The reason why a request is invalid. The messages fit into an Error Comment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidRequest {
    #[error("cannot parse the Action Information data set")]
    Malformed,
    #[error("Transaction UID is missing or invalid")]
    Transaction,
    #[error("Referenced SOP Sequence is missing or empty")]
    NoInstances,
    #[error("a referenced UID is missing or invalid")]
    Reference,
    #[error("request is too large; commit fewer instances at a time")]
    TooLarge,
}

/// A request that is within the limits of this module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CommitmentRequest {
    /// The AE title by which the peer addressed the gateway.
    pub local_ae_title: String,
    /// The Transaction UID, by which the peer matches the report to its request.
    pub transaction: Uid,
    pub references: Vec<Reference>,
}

impl CommitmentRequest {
    /// Reads the Action Information of an N-ACTION request.
    pub(super) fn from_data_set(
        action_information: &DataSet,
        local_ae_title: &str,
    ) -> Result<Self, InvalidRequest> {
        let items = action_information.items(tags::REFERENCED_SOP_SEQUENCE);
        let references = items.iter().map(|item| Reference {
            class: item.ascii(tags::REFERENCED_SOP_CLASS_UID),
            instance: item.ascii(tags::REFERENCED_SOP_INSTANCE_UID),
        });
        let transaction = action_information.ascii(tags::TRANSACTION_UID);
        Self::new(local_ae_title, &transaction, references)
    }

    /// Reads a stored request. Any writer of the tenant can store an object in the bucket of the
    /// requests, so the content is validated again.
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, InvalidRequest> {
        let text = std::str::from_utf8(bytes).map_err(|_| InvalidRequest::Malformed)?;
        let mut lines = text.lines();
        let local_ae_title = lines.next().unwrap_or_default();
        let transaction = lines.next().unwrap_or_default();
        let references = lines.map(|line| {
            let (class, instance) = line.split_once('\t').unwrap_or_default();
            Reference {
                class: class.to_owned(),
                instance: instance.to_owned(),
            }
        });
        Self::new(local_ae_title, transaction, references)
    }

    pub(super) fn encode(&self) -> String {
        let mut text = format!("{}\n{}\n", self.local_ae_title, self.transaction);
        for reference in &self.references {
            let Reference { class, instance } = reference;
            text.extend([class.as_str(), "\t", instance.as_str(), "\n"]);
        }
        text
    }

    fn new(
        local_ae_title: &str,
        transaction: &str,
        references: impl Iterator<Item = Reference>,
    ) -> Result<Self, InvalidRequest> {
        let mut encoded_bytes = local_ae_title.len() + transaction.len() + 2;
        let mut request = Self {
            local_ae_title: local_ae_title.to_owned(),
            transaction: transaction
                .parse()
                .map_err(|_| InvalidRequest::Transaction)?,
            references: Vec::new(),
        };
        for reference in references {
            if reference.instance.is_empty()
                || reference.instance.contains(char::is_control)
                || reference.class.contains(char::is_control)
            {
                return Err(InvalidRequest::Reference);
            }
            encoded_bytes += reference.class.len() + reference.instance.len() + 2;
            if request.references.len() == INSTANCES_MAX || encoded_bytes > REQUEST_BYTES_MAX {
                return Err(InvalidRequest::TooLarge);
            }
            request.references.push(reference);
        }
        if request.references.is_empty() {
            return Err(InvalidRequest::NoInstances);
        }
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(references: &str) -> Result<CommitmentRequest, InvalidRequest> {
        CommitmentRequest::decode(format!("VAULT\n1.2.3\n{references}").as_bytes())
    }

    #[test]
    fn stored_form_round_trips() {
        let request = decode("1.2\t1.2.4\n\tnot a UID\n").expect("a valid request");
        assert_eq!(request.references.len(), 2);
        assert_eq!(
            CommitmentRequest::decode(request.encode().as_bytes()),
            Ok(request)
        );
    }

    /// A writer of the tenant stores a crafted object, which every gateway would then load.
    #[test]
    fn stored_request_is_validated_again() {
        assert!(decode(&"1\t2\n".repeat(INSTANCES_MAX)).is_ok());
        assert_eq!(
            decode(&"1\t2\n".repeat(INSTANCES_MAX + 1)),
            Err(InvalidRequest::TooLarge)
        );
        assert_eq!(decode("\n\n"), Err(InvalidRequest::Reference));
        assert_eq!(decode(""), Err(InvalidRequest::NoInstances));
    }
}
