//! C-FIND as a service class user (`SPEC: PS3.4 §C.4.1.2`).

use std::{io, time::Duration};

use bytes::Bytes;
use pacsvault_dimse::{association::IncomingDataSet, command::status};
use tokio::time::timeout;

use super::{
    contexts::{Contexts, FIND},
    identifier,
    pool::Pool,
    session::response_status,
};
use crate::{
    error::{RemoteError, run_step},
    query::{Collector, MATCH_BYTES_MAX, Matches, Query},
};

/// How long an archive may take to confirm a C-CANCEL before the connection is closed.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn run(pool: &Pool, query: &Query) -> Result<Matches, RemoteError> {
    let session = pool.acquire(Contexts::for_operations(&[FIND])).await?;
    let (_, encoding) = session.context_for(FIND)?;
    let requested = query.tags();
    let mut collector = Collector::new(query);
    let mut responses = session
        .start(FIND, Some(identifier::for_query(query)))
        .await?;
    let final_status = loop {
        let response = run_step(FIND.name, pool.timeout, responses.receive()).await?;
        if !response.command.is_pending() {
            break response_status(&response.command);
        }
        let bytes = run_step(FIND.name, pool.timeout, read_identifier(response.data)).await?;
        let row = bytes.and_then(|bytes| identifier::decode(&bytes, encoding, &requested));
        if !collector.add(row) {
            let outcome = timeout(CANCEL_TIMEOUT, responses.cancel()).await;
            // The association is not reused, because a late C-CANCEL could affect the next request.
            if matches!(outcome, Ok(Ok(()))) {
                session.release().await;
            }
            return Ok(collector.matches);
        }
    };
    drop(responses);
    pool.put_back(session);
    if final_status != status::SUCCESS {
        if collector.received_count == 0 {
            return Err(FIND.failure(final_status));
        }
        // Archives report their result limit with various statuses, including "Cancel".
        collector.matches.is_truncated = true;
    }
    Ok(collector.matches)
}

/// Returns `None` if the Identifier is missing or too large.
async fn read_identifier(data: Option<IncomingDataSet>) -> io::Result<Option<Bytes>> {
    let Some(data) = data else {
        return Ok(None);
    };
    match data.read_to_end(MATCH_BYTES_MAX).await {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
        result => result.map(Some),
    }
}
