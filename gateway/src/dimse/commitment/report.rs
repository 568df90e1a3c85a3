//! Builds the report for a request from the current state of the volumes, and sends it in an
//! N-EVENT-REPORT.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, stream};
use pacsvault_client::Client;
use pacsvault_dicom::{
    dataset::DataSet,
    tags,
    transfer_syntax::{EXPLICIT_LITTLE, IMPLICIT_LITTLE},
};
use pacsvault_dimse::{
    association::Association,
    command::{Command, field, status},
    connect::{self, Destination},
};
use pacsvault_imaging::{accept::Hold, commitment};
use pacsvault_model::config::Peer;
use pacsvault_ports::{
    peer::RequestError,
    trace_context::{Actor, TraceContext},
};

use super::request::{CommitmentRequest, Reference, STORAGE_COMMITMENT_CLASS};
use crate::gateway::Gateway;

/// The well-known SOP Instance UID of the Storage Commitment Push Model.
const STORAGE_COMMITMENT_INSTANCE: &str = "1.2.840.10008.1.20.1.1";
/// How long a peer may take to respond to a report.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of instances whose catalog records are in memory at a time.
const LOCATE_BATCH_MAX: usize = 500;

/// The way in which a report reaches its peer.
pub(super) enum Route<'a> {
    /// A new association with this `HOST:PORT`.
    Address(&'a str),
    /// The association and the presentation context of the request, and how long the report may wait.
    Association(Arc<Association>, u8, Hold),
}

/// The result of an attempt that did not fail.
#[derive(PartialEq, Eq)]
pub(super) enum Delivery {
    Complete,
    /// The report was not sent, because its instances may yet become fully redundant.
    Deferred,
}

/// Builds and sends the report. The error is a message for the operator.
pub(super) async fn send(
    gateway: &Gateway,
    peer: &Peer,
    request: &CommitmentRequest,
    route: Route<'_>,
    may_defer: bool,
) -> Result<Delivery, String> {
    // The gateway looks up the instances in its own name, because the peer needs no read access.
    let actor = Actor {
        recipient: format!("ae/{}", peer.ae_title),
        ..Actor::default()
    };
    let context = TraceContext::current().with_actor(Some(actor));
    let hold = match route {
        Route::Address(_) => Hold::none(),
        Route::Association(_, _, hold) => hold,
    };
    let reasons = context
        .attach(check(&gateway.client, peer, request, hold))
        .await
        .map_err(|error| error.to_string())?;
    if may_defer && lacks_only_redundancy(&reasons) {
        return Ok(Delivery::Deferred);
    }
    let (event_type, report) = build(request, reasons);
    let mut outgoing = None;
    let (association, context_id) = match route {
        Route::Association(association, context_id, _) => (association, context_id),
        Route::Address(address) => {
            let destination = Destination {
                address: address.to_owned(),
                calling_ae_title: request.local_ae_title.clone(),
                ..gateway.destination(peer)?
            };
            let classes = [(
                STORAGE_COMMITMENT_CLASS.to_owned(),
                vec![EXPLICIT_LITTLE.to_owned(), IMPLICIT_LITTLE.to_owned()],
            )];
            let connected = connect::connect(&destination, &classes, true)
                .await
                .map_err(|error| error.to_string())?;
            let association = outgoing.insert(connected).association.clone();
            let context_id = association
                .request_contexts(STORAGE_COMMITMENT_CLASS)
                .next()
                .map(|(id, _)| id)
                .ok_or("the peer rejected the Storage Commitment presentation context")?;
            (association, context_id)
        }
    };
    let encoding = association
        .contexts
        .get(&context_id)
        .ok_or("the presentation context of the request is no longer available")?
        .encoding();
    let command = |message_id| {
        Command::request(field::N_EVENT_REPORT, message_id)
            .with_text(tags::AFFECTED_SOP_CLASS_UID, STORAGE_COMMITMENT_CLASS)
            .with_text(tags::AFFECTED_SOP_INSTANCE_UID, STORAGE_COMMITMENT_INSTANCE)
            .with_u16(tags::EVENT_TYPE_ID, event_type)
    };
    let data = stream::iter([Ok(Bytes::from(report.write(encoding)))]).boxed();
    let response = association
        .request(context_id, command, Some(data), REPORT_TIMEOUT)
        .await
        .map_err(|error| error.to_string())?;
    if let Some(outgoing) = outgoing {
        outgoing.release().await;
    }
    match response.command.status() {
        status::SUCCESS => Ok(Delivery::Complete),
        other => Err(format!("the peer responded with status {other:#06x}")),
    }
}

/// Returns the Failure Reason of each reference, or `None` if its instance is committed.
async fn check(
    client: &Client,
    peer: &Peer,
    request: &CommitmentRequest,
    hold: Hold,
) -> Result<Vec<Option<u16>>, RequestError> {
    let mut reasons = Vec::new();
    for batch in request.references.chunks(LOCATE_BATCH_MAX) {
        reasons.extend(commitment::check(client, peer, batch, hold).await?);
    }
    Ok(reasons)
}

/// Any other failure is reported immediately, because the peer has to act on it.
fn lacks_only_redundancy(reasons: &[Option<u16>]) -> bool {
    let mut failures = reasons.iter().flatten().peekable();
    failures.peek().is_some()
        && failures.all(|reason| *reason == commitment::reason::RESOURCE_LIMITATION)
}

/// Returns the Event Type ID and the data set of the report. The type is 1 if all instances are
/// committed, and 2 otherwise.
fn build(request: &CommitmentRequest, reasons: Vec<Option<u16>>) -> (u16, DataSet) {
    let mut committed = Vec::new();
    let mut failed = Vec::new();
    for (Reference { class, instance }, reason) in request.references.iter().zip(reasons) {
        let mut item = DataSet::default();
        item.push_text(tags::REFERENCED_SOP_CLASS_UID, class, "");
        item.push_text(tags::REFERENCED_SOP_INSTANCE_UID, instance, "");
        match reason {
            None => committed.push(item),
            Some(reason) => {
                item.push_u16(tags::FAILURE_REASON, reason);
                failed.push(item);
            }
        }
    }
    let event_type = if failed.is_empty() { 1 } else { 2 };
    let mut report = DataSet::default();
    report.push_text(tags::TRANSACTION_UID, request.transaction.as_str(), "");
    for (tag, items) in [
        (tags::FAILED_SOP_SEQUENCE, failed),
        (tags::REFERENCED_SOP_SEQUENCE, committed),
    ] {
        if !items.is_empty() {
            report.push_items(tag, items);
        }
    }
    (event_type, report)
}
