//! C-STORE: an image comes in (`SPEC: PS3.4 Annex B`).
//!
//! **Invariants.** Success is answered only with a durable receipt in hand. Who should send again is told so by a status of the class
//! "out of resources"; who cannot be helped, by another one.

use std::io;

use bytes::Bytes;
use futures::{StreamExt, stream};
use pacsvault_ports::peer::Class;

use super::{
    accept::Services,
    association::Request,
    command::{self, status},
};
use crate::{
    gateway::file_meta,
    ingest::{Refusal, Sender},
};

impl Services {
    /// Answers a request to store.
    pub(super) async fn store(&self, mut request: Request) -> io::Result<()> {
        let (class, instance) = (request.command.0.ascii(command::CLASS), request.command.0.ascii(command::INSTANCE));
        let syntax = request.context()?.syntax.clone();
        if let Err(fault) = self.may_store.get_or_try_init(|| self.gateway.before_upload(&self.peer.tenant)).await {
            tracing::warn!(peer = request.association.peer, %fault, "an image was not stored");
            metrics::counter!("pacsvault_gateway_refused_images_total", "peer" => self.peer.title.clone()).increment(1);
            // Its image is passed over.
            drop(request.data.take());
            return request.answer(&request.command.answer(status::NOT_ALLOWED).comment(&fault.message)).await;
        }
        let Some(data) = request.data.take() else {
            return request.answer(&request.command.answer(status::NOT_UNDERSTOOD).comment("no image came")).await;
        };
        let meta = Bytes::from(file_meta(&class, &instance, &syntax));
        let file = stream::once(async { Ok(meta) }).chain(data.stream());
        let sender = Sender { peer: &self.peer, study: None };
        let began = std::time::Instant::now();
        let stored = self.gateway.ingest(file, sender).await;
        metrics::histogram!("pacsvault_gateway_store_seconds").record(began.elapsed());
        let answer = match stored {
            Ok(ingested) if ingested.header.instance.as_str() != instance => {
                let found = &ingested.header.instance;
                tracing::warn!(peer = request.association.peer, instance, %found, "an image has another UID than its sender says");
                request.command.answer(status::OTHERWISE_NAMED).comment(&format!("stored as {found}"))
            }
            Ok(_) => request.command.answer(status::SUCCESS),
            // The connection is gone, and with it who waits for an answer.
            Err(Refusal::Broken(error)) => return Err(error),
            Err(refusal) => {
                tracing::warn!(peer = request.association.peer, %refusal, "an image was not stored");
                metrics::counter!("pacsvault_gateway_refused_images_total", "peer" => self.peer.title.clone())
                    .increment(1);
                request.command.answer(status_of(&refusal)).comment(&refusal.to_string())
            }
        };
        request.answer(&answer).await
    }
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
