//! Emulates clients that stall in the middle of a large object, such as paused viewers or viewers
//! on slow links. Other reads through the same node must still succeed.
//!
//! # Invariants
//!
//! - These reads are not part of the checked history.
//! - The readers stop when the fault is reverted.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::Context;
use futures::StreamExt;
use pacsvault_client::{Client, Mode, Source};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_model::ids::ObjectKey;
use tokio::task::JoinSet;

use super::supervisor::Supervisor;
use crate::observer::ClusterObserver;

/// The size of an object with three stripes, which exceeds every buffer between the node and the
/// reader.
const LARGE_BYTES: usize = 40 << 20;
const SMALL_BYTES: usize = 4 << 10;
/// The time that a slow reader waits after each chunk.
const STALL_DURATION: Duration = Duration::from_secs(5);
/// The timeout for one attempt to read the small object.
const SMALL_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// A group of slow readers, and a client that checks that their node still serves other reads.
pub(super) struct SlowReaders {
    client: Client,
    small_key: ObjectKey,
    /// The number of readers that have received data.
    started_count: Arc<AtomicUsize>,
    _readers: JoinSet<()>,
}

impl SlowReaders {
    /// Stores the test objects and starts `count` slow readers.
    pub(super) fn start(
        observer: &ClusterObserver,
        clients: &[Client],
        count: usize,
    ) -> anyhow::Result<Self> {
        let via_node = clients.iter().find(|reader| reader.mode() == Mode::ViaNode);
        let client = via_node
            .context(
                "cannot start the slow readers: no client is configured to read through a node",
            )?
            .clone();
        // Use a new study, so that the objects do not appear in the workload's listings.
        let study = format!("1.2.826.0.7.{}", rand::random::<u32>());
        let key = |name: &str| format!("main/{study}/@/{name}").parse::<ObjectKey>();
        let large_key = key("large")?;
        let small_key = key("small")?;
        observer.block_on(async {
            for (key, size) in [(&large_key, LARGE_BYTES), (&small_key, SMALL_BYTES)] {
                let header = PutHeader::new(key.clone(), "application/octet-stream");
                client
                    .put(header, &Source::Bytes(vec![7; size].into()), &|_| {})
                    .await?;
            }
            anyhow::Ok(())
        })?;
        let started_count = Arc::new(AtomicUsize::new(0));
        let readers = observer.block_on(async {
            let readers = (0..count)
                .map(|_| read_slowly(client.clone(), large_key.clone(), started_count.clone()));
            readers.collect::<JoinSet<()>>()
        });
        Ok(Self {
            client,
            small_key,
            started_count,
            _readers: readers,
        })
    }

    /// Waits until a small read succeeds through the node that serves the slow readers.
    pub(super) fn wait_for_small_read(
        &self,
        supervisor: &mut Supervisor<'_>,
    ) -> anyhow::Result<()> {
        let observer = supervisor.observer.clone();
        supervisor.wait_until(
            supervisor.limits.max_service_gap,
            "a small read through the node that serves the slow readers",
            || {
                let read = async {
                    self.client
                        .get(GetQuery::whole(self.small_key.clone()))
                        .await?
                        .bytes()
                        .await
                };
                match observer
                    .block_on(async { tokio::time::timeout(SMALL_READ_TIMEOUT, read).await })
                {
                    Ok(Ok(_)) => None,
                    Ok(Err(error)) => Some(error.to_string()),
                    Err(_) => Some(format!(
                        "no response within {} s",
                        SMALL_READ_TIMEOUT.as_secs()
                    )),
                }
            },
        )
    }

    /// Returns the number of readers that have received data.
    pub(super) fn started_count(&self) -> usize {
        self.started_count.load(Ordering::Relaxed)
    }
}

/// Reads an object slowly and repeatedly until the task is aborted. Like a viewer, it retries after
/// a rejection.
async fn read_slowly(client: Client, key: ObjectKey, started_count: Arc<AtomicUsize>) {
    let mut is_counted = false;
    loop {
        if let Ok(mut content) = client.get(GetQuery::whole(key.clone())).await {
            while let Some(Ok(_)) = content.next().await {
                if !is_counted {
                    started_count.fetch_add(1, Ordering::Relaxed);
                    is_counted = true;
                }
                tokio::time::sleep(STALL_DURATION).await;
            }
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
