//! Storage commitment, by which a modality obtains confirmation that the instances it has sent are
//! stored safely, so that it can delete its copies (`SPEC: PS3.4 Annex J`).
//!
//! The peer sends an N-ACTION request that lists instances, and later receives the result in an
//! N-EVENT-REPORT. `request` validates the request, `queue` stores it, `reporter` schedules its
//! report, and `report` builds and sends the report.
//!
//! # Invariants
//!
//! - Only listed peers can use the service, and the requests of each peer are bounded in size, in
//!   number and in age.
//! - A request succeeds only after it is durably stored in the cluster. If the peer has a
//!   configured address, any gateway can then deliver the report, even if the gateway that accepted
//!   the request stops, and delivery is retried for 48 hours. A peer without an address can receive
//!   the report only on the association of its request.
//! - For a peer with an address, a report that would fail only for lack of redundancy is deferred, for
//!   at most 24 hours.
//! - Each reference in the request appears exactly once in the report, as either committed or
//!   failed.
//! - An instance is reported as committed only if, when the report is built, the catalog shows that
//!   it meets the peer's [`CommitmentPolicy`](pacsvault_model::config::CommitmentPolicy).

#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod queue;
mod report;
mod reporter;
mod request;

use std::{io, sync::Arc};

use pacsvault_dicom::{Encoding, parser::strict, tags};
use pacsvault_dimse::{
    association::DimseRequest,
    command::{Command, status},
};
use pacsvault_model::config::Peer;
use pacsvault_net::budget;

pub(crate) use self::report::REPORT_TIMEOUT;
use self::{
    queue::{Entry, PushError},
    request::{CommitmentRequest, InvalidRequest, REQUEST_BYTES_MAX},
};
pub use self::{reporter::Reporter, request::STORAGE_COMMITMENT_CLASS};

/// Handles the storage commitment requests of one association.
pub(super) struct CommitmentService {
    reporter: Reporter,
    peer: Arc<Peer>,
}

impl CommitmentService {
    pub(super) fn new(reporter: Reporter, peer: Arc<Peer>) -> Self {
        Self { reporter, peer }
    }

    /// Handles an N-ACTION request: stores it, responds, and starts the first delivery attempt in
    /// the background.
    pub(super) async fn handle(&self, mut request: DimseRequest) -> io::Result<()> {
        let encoding = request.context()?.encoding();
        let entry = match self.accept(&mut request, encoding).await {
            Ok(entry) => entry,
            Err(failure) => return request.respond(&failure).await,
        };
        let response = request
            .command
            .response(status::SUCCESS)
            .with_u16(tags::ACTION_TYPE_ID, 1);
        request.respond(&response).await?;
        let reporter = self.reporter.clone();
        let peer = self.peer.clone();
        let association = request.association;
        let context_id = request.context_id;
        tokio::spawn(budget::current_peer().scope(async move {
            reporter
                .deliver_first(&peer, &entry, association, context_id)
                .await;
        }));
        Ok(())
    }

    /// Reads, validates and stores a request. The error is the response for the peer.
    async fn accept(
        &self,
        request: &mut DimseRequest,
        encoding: Encoding,
    ) -> Result<Entry, Command> {
        let data = request.data.take();
        let request = &*request;
        let command = &request.command;
        let reject = |status: u16, reason: String| {
            request.explain_failure(&reason);
            command.response(status).with_comment(&reason)
        };
        let reject_invalid = |error: InvalidRequest| {
            let status = if error == InvalidRequest::TooLarge {
                status::RESOURCE_LIMITATION
            } else {
                status::INVALID_ARGUMENT_VALUE
            };
            reject(status, error.to_string())
        };
        let action = command
            .0
            .u16(tags::ACTION_TYPE_ID, Encoding::IMPLICIT_LITTLE);
        if action != Some(1) {
            return Err(command
                .response(status::NO_SUCH_ACTION)
                .with_comment("Action Type ID must be 1"));
        }
        let bytes = data
            .ok_or_else(|| reject_invalid(InvalidRequest::Malformed))?
            .read_to_end(REQUEST_BYTES_MAX)
            .await
            .map_err(|error| reject(status::RESOURCE_LIMITATION, error.to_string()))?;
        let parsed = strict::parse(&bytes, encoding)
            .map_err(|_| InvalidRequest::Malformed)
            .and_then(|data_set| {
                CommitmentRequest::from_data_set(&data_set, &request.association.local_ae_title)
            })
            .map_err(reject_invalid)?;
        match self.reporter.accept(&self.peer, &parsed).await {
            Ok(entry) => Ok(entry),
            Err(error @ PushError::Full) => {
                Err(reject(status::RESOURCE_LIMITATION, error.to_string()))
            }
            Err(PushError::Cluster(error)) => {
                request.explain_failure(&error);
                Err(command
                    .response(status::PROCESSING_FAILURE)
                    .with_error(&error))
            }
        }
    }
}
