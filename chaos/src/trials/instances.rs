//! The instances of a trial that keeps its own list of acknowledged writes.

use std::time::Duration;

use bytes::Bytes;
use pacsvault_coordinator::{Coordinator, GetQuery, PutHeader};
use pacsvault_model::ids::{ObjectKey, WriteId};
use pacsvault_ports::peer::RequestError;

use crate::checks::workload::Workload;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The attempts of a request that must succeed. They cover the election of a new leader.
pub(super) const ATTEMPTS_MAX: usize = 10;

/// An acknowledged write.
pub(super) struct Instance {
    pub key: ObjectKey,
    pub content: Bytes,
    pub write_id: WriteId,
}

impl Instance {
    pub async fn write(
        workload: &Workload,
        client: &Coordinator,
        key: ObjectKey,
        content: Bytes,
    ) -> Result<Self, RequestError> {
        let header = PutHeader::new(key.clone(), "application/dicom");
        let stored = client.put(header, content.clone()).await?;
        workload.update_stats(|stats| stats.acked += 1);
        Ok(Self {
            key,
            content,
            write_id: stored.committed.commit.write_id,
        })
    }

    /// Reads the instance, and reports a violation if its content is wrong.
    pub async fn read(
        &self,
        workload: &Workload,
        client: &Coordinator,
    ) -> Result<(), RequestError> {
        let download = client.get(GetQuery::whole(self.key.clone())).await?;
        let content = download.bytes().await?;
        workload.update_stats(|stats| stats.reads += 1);
        if content != self.content {
            workload.report_violation(format!("a read returned wrong data: {}", self.key));
        }
        Ok(())
    }
}

/// Repeats a request that must succeed. After the last attempt, returns `violation` with the cause.
pub(super) async fn require<T, F>(
    workload: &Workload,
    violation: &str,
    request: impl Fn() -> F,
) -> Result<T, String>
where
    F: Future<Output = Result<T, RequestError>>,
{
    for _ in 1..ATTEMPTS_MAX {
        if let Ok(result) = request().await {
            return Ok(result);
        }
        workload.cluster.sim.wait(POLL_INTERVAL).await;
    }
    request()
        .await
        .map_err(|error| format!("{violation}: {error}"))
}

pub(super) async fn read_all(
    workload: &Workload,
    client: &Coordinator,
    instances: &[Instance],
    phase: &str,
) -> Result<(), String> {
    for instance in instances {
        let violation = format!("an instance is unreadable {phase}: {}", instance.key);
        require(workload, &violation, || instance.read(workload, client)).await?;
    }
    Ok(())
}
