//! C-STORE: stores an instance (`SPEC: PS3.4 Annex B`).
//!
//! # Invariants
//!
//! - Success is returned only after the instance is durable.
//! - A failure that a retry can resolve has the status "Out of resources". Permanent failures have
//!   other statuses.

use std::{fmt::Display, io, net::IpAddr, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt, stream};
use pacsvault_authz::dimse::{Operation, allows};
use pacsvault_dicom::{
    Error as ParseError,
    part10::FileMeta,
    tags,
    validation::{AffectedSop, Defect, UID_BYTES_MAX},
};
use pacsvault_dimse::{
    association::DimseRequest,
    command::{Command, status},
};
use pacsvault_model::config::Peer;
use pacsvault_model::ids::Uid;
use pacsvault_ports::{
    auth_failures::{self, Interface, Reason},
    peer::{Class, ErrorCode},
};
use tokio::sync::OnceCell;

use crate::{
    gateway::Gateway,
    ingest::{AcceptError, Hold, IngestOptions, ingest},
};

/// Handles the C-STORE requests of one association.
pub(super) struct StoreService {
    gateway: Arc<Gateway>,
    peer: Arc<Peer>,
    /// The address of the peer, for the audit log.
    address: IpAddr,
    /// Set once the access check before the first instance has passed.
    access_checked: OnceCell<()>,
}

impl StoreService {
    pub(super) fn new(gateway: Arc<Gateway>, peer: Arc<Peer>, address: IpAddr) -> Self {
        Self {
            gateway,
            peer,
            address,
            access_checked: OnceCell::new(),
        }
    }

    /// Handles a C-STORE request.
    pub(super) async fn handle(&self, mut request: DimseRequest) -> io::Result<()> {
        let hold = Hold::begin();
        let class = request.command.0.ascii(tags::AFFECTED_SOP_CLASS_UID);
        let instance = request.command.0.ascii(tags::AFFECTED_SOP_INSTANCE_UID);
        let syntax = request.context()?.transfer_syntax.clone();
        if let Err(cause) = self
            .access_checked
            .get_or_try_init(|| self.gateway.check_write_access(&self.peer.tenant))
            .await
        {
            self.record_rejection(&request, &cause);
            // Dropping the receiver discards the data set.
            drop(request.data.take());
            return request
                .respond(
                    &request
                        .command
                        .response(status::NOT_AUTHORIZED)
                        .with_error(&cause),
                )
                .await;
        }
        let Some(data) = request.data.take() else {
            return request
                .respond(
                    &request
                        .command
                        .response(status::CANNOT_UNDERSTAND)
                        .with_comment("the C-STORE request has no data set"),
                )
                .await;
        };
        // These UIDs become part of the stored file.
        let rejection = if class != request.context()?.sop_class {
            let comment = "the presentation context is for a different SOP Class";
            Some((status::SOP_CLASS_NOT_SUPPORTED, comment))
        } else if instance.len() > UID_BYTES_MAX {
            let comment = "Affected SOP Instance UID is longer than 64 characters";
            Some((status::CANNOT_UNDERSTAND, comment))
        } else {
            None
        };
        if let Some((status, comment)) = rejection {
            self.record_rejection(&request, &comment);
            drop(data);
            let response = request.command.response(status).with_comment(comment);
            return request.respond(&response).await;
        }
        let meta = Bytes::from(FileMeta::new(&class, &instance, &syntax).encode());
        let file = stream::once(async { Ok(meta) }).chain(data.into_stream());
        let options = IngestOptions {
            peer: &self.peer,
            expected_study: None,
            command: Some(AffectedSop {
                class: &class,
                instance: &instance,
            }),
            default_issuer: self.peer.default_issuer(),
            may_reject: allows(&self.peer.allow, Operation::Reject),
            hold,
        };
        let started_at = std::time::Instant::now();
        let result = ingest(&self.gateway, file, options).await;
        metrics::histogram!("pacsvault_gateway_store_duration_seconds")
            .record(started_at.elapsed());
        let response = match result {
            Ok(_) => request.command.response(status::SUCCESS),
            // The transfer failed, so abort the association instead of responding.
            Err(AcceptError::Interrupted(error)) => return Err(error),
            Err(error) => {
                if matches!(error, AcceptError::RejectionNotAllowed(_)) {
                    let subject = format!("ae/{}", request.association.peer_ae_title);
                    let address = Some(self.address);
                    auth_failures::report(Interface::Dimse, Reason::NotAllowed, address, &subject);
                }
                self.record_rejection(&request, &error);
                with_error_comment(request.command.response(error_status(&error)), &error)
            }
        };
        request.respond(&response).await
    }

    fn record_rejection(&self, request: &DimseRequest, error: &impl Display) {
        match request
            .command
            .0
            .ascii(tags::AFFECTED_SOP_INSTANCE_UID)
            .parse::<Uid>()
        {
            Ok(instance) => request.explain_failure(&format!("{error} (instance {instance})")),
            Err(_) => request.explain_failure(error),
        }
        metrics::counter!("pacsvault_gateway_rejected_instances_total", "peer" => self.peer.ae_title.clone())
            .increment(1);
    }
}

/// Adds the reason for a failed C-STORE to its response. An Error Comment is limited to 64
/// characters, so the log has the details.
fn with_error_comment(response: Command, error: &AcceptError) -> Command {
    let comment = match error {
        AcceptError::Cluster(_, error) => return response.with_error(error),
        AcceptError::Unreadable(ParseError::Missing { missing }) => format!("{missing} is missing"),
        AcceptError::Unreadable(ParseError::Uid { name, .. }) => format!("{name} is invalid"),
        AcceptError::Unreadable(ParseError::Damaged { .. }) => {
            "the data set is truncated or corrupt".to_owned()
        }
        AcceptError::Unreadable(_) => "the data set is not a DICOM instance".to_owned(),
        AcceptError::Invalid(_, defect) => defect.to_string(),
        AcceptError::StudyMismatch(_) => "the instance belongs to a different study".to_owned(),
        AcceptError::RejectionNotAllowed(_) => {
            "this AE title is not allowed to send rejection notes".to_owned()
        }
        AcceptError::Interrupted(_) => "the transfer was interrupted".to_owned(),
        AcceptError::Memory(_) => "not enough memory for the header".to_owned(),
    };
    response.with_comment(&comment)
}

/// Maps an error to the status of a C-STORE response.
fn error_status(error: &AcceptError) -> u16 {
    match error {
        AcceptError::StudyMismatch(_) | AcceptError::Invalid(_, Defect::CommandMismatch(_)) => {
            status::DATA_SET_MISMATCH
        }
        AcceptError::RejectionNotAllowed(_) => status::NOT_AUTHORIZED,
        AcceptError::Memory(_) => status::OUT_OF_RESOURCES,
        AcceptError::Unreadable(_) | AcceptError::Invalid(..) | AcceptError::Interrupted(_) => {
            status::CANNOT_UNDERSTAND
        }
        AcceptError::Cluster(_, cause) if cause.is_denial() => status::NOT_AUTHORIZED,
        AcceptError::Cluster(_, cause) if cause.code == ErrorCode::ReplacementDenied => {
            status::DUPLICATE_SOP_INSTANCE
        }
        AcceptError::Cluster(_, cause) if cause.is_temporary_rejection() => {
            status::OUT_OF_RESOURCES
        }
        AcceptError::Cluster(_, cause) => match cause.class {
            // Sending the instance again is safe, and may succeed once space or nodes are
            // available.
            Class::Retry | Class::Unknown | Class::Exhausted => status::OUT_OF_RESOURCES,
            Class::Reject | Class::NotFound | Class::Corrupt | Class::Bug => {
                status::CANNOT_UNDERSTAND
            }
        },
    }
}
