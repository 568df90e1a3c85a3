//! C-MOVE and C-GET as a service class user (`SPEC: PS3.4 §C.4.2.2, §C.4.3.2`).

use std::time::Duration;

use pacsvault_dicom::{Encoding, tags};
use pacsvault_dimse::{
    association::Responses,
    command::{Command, status},
};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

use super::{
    contexts::{Contexts, FIND, GET, MOVE, Operation},
    identifier,
    incoming::Delivery,
    pool::Pool,
    receiver::Receiver,
    session::{Session, response_status},
};
use crate::{
    error::{RemoteError, Status},
    retrieval::{InstanceSink, RetrieveSummary, Selection, SinkError},
};

/// How long to wait for each instance that an archive has reported as sent but has not sent yet.
const LATE_INSTANCE_TIMEOUT: Duration = Duration::from_secs(2);

struct Retrieval<'a> {
    operation: Operation,
    deliveries: mpsc::Receiver<Delivery>,
    sink: &'a dyn InstanceSink,
    timeout: Duration,
    summary: RetrieveSummary,
    /// The number of instances that the archive has reported as sent.
    reported_count: u64,
}

pub(super) async fn with_get(
    pool: &Pool,
    selection: &Selection,
    sink: &dyn InstanceSink,
) -> Result<RetrieveSummary, RemoteError> {
    let session = pool.acquire(Contexts::for_get(&selection.formats)).await?;
    let deliveries = session.router.subscribe(selection);
    let mut retrieval = Retrieval::new(GET, deliveries, sink, pool.timeout);
    retrieval.run(&session, selection).await?;
    let mut summary = retrieval.finish();
    pool.put_back(session);
    if let Some(failure) = &mut summary.reported_failure {
        failure.push_str("; C-GET cannot negotiate every format, so try C-MOVE");
    }
    Ok(summary)
}

pub(super) async fn with_move(
    pool: &Pool,
    receiver: &Receiver,
    selection: &Selection,
    sink: &dyn InstanceSink,
) -> Result<RetrieveSummary, RemoteError> {
    let session = pool
        .acquire(Contexts::for_operations(&[FIND, MOVE]))
        .await?;
    let deliveries = receiver.router().subscribe(selection);
    let mut retrieval = Retrieval::new(MOVE, deliveries, sink, pool.timeout);
    let explain = |failure: String| match receiver.last_failure() {
        Some(cause) => format!("{failure} ({cause})"),
        None => failure,
    };
    match retrieval.run(&session, selection).await {
        Err(RemoteError::Settings(failure)) => return Err(RemoteError::Settings(explain(failure))),
        result => result?,
    }
    pool.put_back(session);
    retrieval.receive_late_instances().await?;
    let mut summary = retrieval.finish();
    if summary.received_count == 0 {
        summary.reported_failure = summary.reported_failure.map(explain);
    }
    Ok(summary)
}

impl<'a> Retrieval<'a> {
    fn new(
        operation: Operation,
        deliveries: mpsc::Receiver<Delivery>,
        sink: &'a dyn InstanceSink,
        timeout: Duration,
    ) -> Self {
        Self {
            operation,
            deliveries,
            sink,
            timeout,
            summary: RetrieveSummary::default(),
            reported_count: 0,
        }
    }

    async fn run(&mut self, session: &Session, selection: &Selection) -> Result<(), RemoteError> {
        let ae_title = &session.association().local_ae_title;
        if session.context_for(self.operation).is_err() {
            return Err(RemoteError::Settings(format!(
                "it does not accept {} from {ae_title}; allow that in the archive, or use another \
                 retrieval method",
                self.operation.name
            )));
        }
        let (scope, uids) = selection.requests();
        for uid in uids {
            let identifier = identifier::for_retrieval(&scope, uid);
            let responses = session.start(self.operation, Some(identifier)).await?;
            let response = self.receive_until_final_response(responses).await?;
            if response_status(&response) == status::MOVE_DESTINATION_UNKNOWN {
                return Err(RemoteError::Settings(format!(
                    "it does not know or cannot reach the Move Destination {ae_title}; register \
                     this AE title in the archive with the address and port of the receiver"
                )));
            }
            self.record(&response);
        }
        Ok(())
    }

    async fn receive_until_final_response(
        &mut self,
        mut responses: Responses<'_>,
    ) -> Result<Command, RemoteError> {
        let operation = self.operation.name;
        // Only an instance restarts the timer, because an archive can send pending responses
        // without end.
        let mut timer = std::pin::pin!(sleep(self.timeout));
        loop {
            tokio::select! {
                biased;
                Some(delivery) = self.deliveries.recv() => {
                    self.deliver(delivery).await?;
                    timer.set(sleep(self.timeout));
                }
                () = &mut timer => return Err(RemoteError::timed_out(operation, self.timeout)),
                response = responses.receive() => match response {
                    Ok(response) if response.command.is_pending() => {}
                    Ok(response) => return Ok(response.command),
                    Err(error) => return Err(RemoteError::interrupted(operation, error)),
                },
            }
        }
    }

    /// Some archives send the final response of a C-MOVE before the last instances.
    async fn receive_late_instances(&mut self) -> Result<(), RemoteError> {
        while self.summary.received_count < self.reported_count {
            let Ok(Some(delivery)) = timeout(LATE_INSTANCE_TIMEOUT, self.deliveries.recv()).await
            else {
                break;
            };
            self.deliver(delivery).await?;
        }
        Ok(())
    }

    async fn deliver(&mut self, delivery: Delivery) -> Result<(), RemoteError> {
        self.summary.received_count += 1;
        let code = match self.sink.receive(delivery.instance).await {
            Ok(()) => status::SUCCESS,
            Err(SinkError::Rejected) => status::CANNOT_UNDERSTAND,
            Err(SinkError::Stop) => return Err(RemoteError::Stopped),
        };
        // The association of the sub-operation may have ended.
        let _ = delivery.status.send(code);
        Ok(())
    }

    fn finish(self) -> RetrieveSummary {
        let mut summary = self.summary;
        if summary.reported_failure.is_none() && summary.received_count < self.reported_count {
            summary.reported_failure = Some(format!(
                "{} sub-operations were reported as completed, but {} arrived",
                self.reported_count, summary.received_count
            ));
        }
        summary
    }

    fn record(&mut self, response: &Command) {
        let count = |tag| response.0.u16(tag, Encoding::IMPLICIT_LITTLE).unwrap_or(0);
        self.reported_count += u64::from(count(tags::NUMBER_OF_COMPLETED_SUBOPERATIONS));
        self.reported_count += u64::from(count(tags::NUMBER_OF_WARNING_SUBOPERATIONS));
        let failed_count = count(tags::NUMBER_OF_FAILED_SUBOPERATIONS);
        let reported = Status::Dimse(response_status(response));
        if failed_count > 0 {
            self.summary.reported_failure =
                Some(format!("{reported}, failed sub-operations: {failed_count}"));
        } else if reported != Status::Dimse(status::SUCCESS) {
            self.summary.reported_failure = Some(reported.to_string());
        }
    }
}
