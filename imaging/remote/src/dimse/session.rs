//! An association that this side has opened.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, stream};
use pacsvault_dicom::{Encoding, dataset::DataSet, tags};
use pacsvault_dimse::{
    association::{Association, Responses},
    command::{Command, field, status},
    connect::{Destination, OutgoingAssociation, Proposal, connect_with},
};

use super::{
    contexts::{Contexts, IDENTIFIER_SYNTAXES, Operation},
    incoming::Router,
};
use crate::error::{RemoteError, run_step};

/// Dropping a session closes its connection without a release.
pub(super) struct Session {
    pub contexts: Contexts,
    /// Receives the sub-operations of a C-GET.
    pub router: Arc<Router>,
    outgoing: OutgoingAssociation,
    timeout: Duration,
}

impl Session {
    pub async fn open(
        destination: &Destination,
        contexts: Contexts,
        timeout: Duration,
    ) -> Result<Self, RemoteError> {
        let router = Router::new(timeout, pacsvault_dimse::command::status::NOT_AUTHORIZED);
        let proposal = Proposal {
            contexts: &contexts.proposed,
            scp_classes: contexts.scp_classes.iter().cloned().collect(),
            service: router.clone(),
        };
        let outgoing = connect_with(destination, proposal).await;
        let outgoing = outgoing.map_err(|error| RemoteError::Connection {
            cause: error.to_string(),
        })?;
        Ok(Self {
            contexts,
            router,
            outgoing,
            timeout,
        })
    }

    pub fn association(&self) -> &Association {
        &self.outgoing.association
    }

    /// Returns the ID and the encoding of a context that the archive accepted with one of
    /// `syntaxes`.
    pub fn find_context(&self, class: &str, syntaxes: &[&str]) -> Option<(u8, Encoding)> {
        self.association()
            .request_contexts(class)
            .filter(|(_, context)| syntaxes.contains(&context.transfer_syntax.as_str()))
            .min_by_key(|(id, _)| *id)
            .map(|(id, context)| (id, context.encoding()))
    }

    pub fn context_for(&self, operation: Operation) -> Result<(u8, Encoding), RemoteError> {
        let context = self.find_context(operation.sop_class, &IDENTIFIER_SYNTAXES);
        context.ok_or_else(|| RemoteError::Unsupported {
            operation: operation.name,
            feature: format!("SOP Class {}", operation.sop_class),
        })
    }

    /// Sends a request.
    pub async fn start(
        &self,
        operation: Operation,
        identifier: Option<DataSet>,
    ) -> Result<Responses<'_>, RemoteError> {
        let (context_id, encoding) = self.context_for(operation)?;
        let association = self.association();
        let command = |message_id| {
            let command = Command::request(operation.field, message_id)
                .with_text(tags::AFFECTED_SOP_CLASS_UID, operation.sop_class);
            match operation.field {
                field::C_ECHO => command,
                field::C_MOVE => command
                    .with_medium_priority()
                    .with_text(tags::MOVE_DESTINATION, &association.local_ae_title),
                _ => command.with_medium_priority(),
            }
        };
        let data = identifier
            .map(|identifier| stream::iter([Ok(Bytes::from(identifier.write(encoding)))]).boxed());
        let request = association.start_request(context_id, command, data);
        run_step(operation.name, self.timeout, request).await
    }

    pub async fn release(self) {
        self.outgoing.release().await;
    }
}

/// Returns the status of a response. A response without one is a failure.
pub(super) fn response_status(response: &Command) -> u16 {
    response
        .0
        .u16(tags::STATUS, Encoding::IMPLICIT_LITTLE)
        .unwrap_or(status::PROCESSING_FAILURE)
}
