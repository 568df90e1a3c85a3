//! C-STORE: an image comes in (`SPEC: PS3.4 Annex B`).
//!
//! **Invariants.** Success is answered only with a durable receipt in hand. Who should send again is told so by a status of the class
//! "out of resources"; who cannot be helped, by another one.

use std::{io, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt, stream};
use pacsvault_dicom::{Error as ParseError, part10::FileMeta, tags};
use pacsvault_ports::peer::Class;
use tokio::sync::OnceCell;

use super::{
    association::Request,
    command::{Command, status},
};
use crate::{
    config::Peer,
    gateway::Gateway,
    ingest::{Refusal, Sender, ingest},
};

/// Handles the C-STORE requests of one association.
pub(super) struct StoreService {
    gateway: Arc<Gateway>,
    peer: Arc<Peer>,
    /// Set once the access check before the first instance has passed.
    may_store: OnceCell<()>,
}

impl StoreService {
    pub(super) fn new(gateway: Arc<Gateway>, peer: Arc<Peer>) -> Self {
        Self { gateway, peer, may_store: OnceCell::new() }
    }

    /// Answers a request to store.
    pub(super) async fn store(&self, mut request: Request) -> io::Result<()> {
        let class = request.command.0.ascii(tags::AFFECTED_SOP_CLASS_UID);
        let instance = request.command.0.ascii(tags::AFFECTED_SOP_INSTANCE_UID);
        let syntax = request.context()?.syntax.clone();
        if let Err(fault) = self.may_store.get_or_try_init(|| self.gateway.before_upload(&self.peer.tenant)).await {
            tracing::warn!(peer = request.association.peer, error = %fault, "C-STORE failed");
            metrics::counter!("pacsvault_gateway_rejected_instances_total", "peer" => self.peer.title.clone())
                .increment(1);
            // Its image is passed over.
            drop(request.data.take());
            return request.answer(&request.command.answer(status::NOT_ALLOWED).error_comment(&fault)).await;
        }
        let Some(data) = request.data.take() else {
            return request
                .answer(&request.command.answer(status::NOT_UNDERSTOOD).comment("the C-STORE request has no data set"))
                .await;
        };
        let meta = Bytes::from(FileMeta::new(&class, &instance, &syntax).encode());
        let file = stream::once(async { Ok(meta) }).chain(data.stream());
        let sender = Sender { peer: &self.peer, study: None };
        let began = std::time::Instant::now();
        let stored = ingest(&self.gateway, file, sender).await;
        metrics::histogram!("pacsvault_gateway_store_duration_seconds").record(began.elapsed());
        let answer = match stored {
            Ok(ingested) if ingested.header.instance.as_str() != instance => {
                let found = &ingested.header.instance;
                tracing::warn!(peer = request.association.peer, instance, stored_as = %found, "instance stored, but the SOP Instance UID in its data set differs from the C-STORE command");
                let answer = request.command.answer(status::OTHERWISE_NAMED);
                answer.comment("stored under the SOP Instance UID in the data set")
            }
            Ok(_) => request.command.answer(status::SUCCESS),
            // The connection is gone, and with it who waits for an answer.
            Err(Refusal::Broken(error)) => return Err(error),
            Err(refusal) => {
                tracing::warn!(peer = request.association.peer, error = %refusal, "C-STORE failed");
                metrics::counter!("pacsvault_gateway_rejected_instances_total", "peer" => self.peer.title.clone())
                    .increment(1);
                with_error_comment(request.command.answer(status_of(&refusal)), &refusal)
            }
        };
        request.answer(&answer).await
    }
}

/// Adds the reason for a failed C-STORE to its response. An Error Comment holds only 64 characters, so the log has the
/// details.
fn with_error_comment(response: Command, refusal: &Refusal) -> Command {
    let comment = match refusal {
        Refusal::Vault(_, error) => return response.error_comment(error),
        Refusal::Unreadable(ParseError::Missing { missing }) => format!("{missing} is missing"),
        Refusal::Unreadable(ParseError::Uid { name, .. }) => format!("{name} is invalid"),
        Refusal::Unreadable(ParseError::Damaged { .. }) => "the data set is truncated or corrupt".to_owned(),
        Refusal::Unreadable(_) => "the data set is not a DICOM instance".to_owned(),
        Refusal::OtherStudy(_) => "the instance belongs to a different study".to_owned(),
        Refusal::Broken(_) => "the transfer was interrupted".to_owned(),
    };
    response.comment(&comment)
}

/// What a sender is told.
fn status_of(refusal: &Refusal) -> u16 {
    match refusal {
        Refusal::OtherStudy(_) => status::MISMATCH,
        Refusal::Unreadable(_) | Refusal::Broken(_) => status::NOT_UNDERSTOOD,
        Refusal::Vault(_, fault) if fault.is_denial() => status::NOT_ALLOWED,
        Refusal::Vault(_, fault) => match fault.class {
            // The same image again does no harm, and may find more room or more nodes.
            Class::Retry | Class::Unknown | Class::Exhausted => status::NO_RESOURCES,
            Class::Reject | Class::NotFound | Class::Corrupt | Class::Bug => status::NOT_UNDERSTOOD,
        },
    }
}
