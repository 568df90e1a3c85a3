//! Readers that stand still in the middle of large content: paused viewers, thin lines. Whoever reads beside them, through the same
//! node, must be served.
//!
//! **Invariants.** What they read is not of the history that is judged. They are gone when the fault is lifted.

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

/// Content that no buffer on the way holds: three stripes.
const LARGE_BYTES: usize = 40 << 20;
const SMALL_BYTES: usize = 4 << 10;
/// Between two pieces that a reader takes.
const STANDS_STILL: Duration = Duration::from_secs(5);
/// How long one small read may take before it is tried again.
const TRY_FOR: Duration = Duration::from_secs(10);

/// The readers, and who reads beside them.
pub(super) struct Crowd {
    client: Client,
    small: ObjectKey,
    /// Readers that have got something.
    reading: Arc<AtomicUsize>,
    _readers: JoinSet<()>,
}

impl Crowd {
    /// Stores the test objects and starts `count` slow readers.
    pub(super) fn start(observer: &ClusterObserver, clients: &[Client], count: usize) -> anyhow::Result<Self> {
        let through = clients.iter().find(|reader| reader.mode() == Mode::ViaNode);
        let client =
            through.context("cannot start the slow readers: no client is configured to read through a node")?.clone();
        // One study for each crowd: nobody else's listing shows it.
        let study = format!("1.2.826.0.7.{}", rand::random::<u32>());
        let key = |name: &str| format!("main/{study}/@/{name}").parse::<ObjectKey>();
        let (large, small) = (key("large")?, key("small")?);
        observer.wait(async {
            for (key, size) in [(&large, LARGE_BYTES), (&small, SMALL_BYTES)] {
                let header = PutHeader::new(key.clone(), "application/octet-stream");
                client.put(header, &Source::Bytes(vec![7; size].into()), &|_| {}).await?;
            }
            anyhow::Ok(())
        })?;
        let reading = Arc::new(AtomicUsize::new(0));
        let readers = observer.wait(async {
            let readers = (0..count).map(|_| dawdle(client.clone(), large.clone(), reading.clone()));
            readers.collect::<JoinSet<()>>()
        });
        Ok(Self { client, small, reading, _readers: readers })
    }

    /// Waits until a small read succeeds through the node that serves the slow readers.
    pub(super) fn wait_for_small_read(&self, cluster: &mut Supervisor<'_>) -> anyhow::Result<()> {
        let observer = cluster.observer.clone();
        cluster.until(cluster.limits.served, "a small read through the node that serves the slow readers", || {
            let read = async { self.client.get(GetQuery::whole(self.small.clone())).await?.bytes().await };
            match observer.wait(async { tokio::time::timeout(TRY_FOR, read).await }) {
                Ok(Ok(_)) => None,
                Ok(Err(fault)) => Some(fault.to_string()),
                Err(_) => Some(format!("no response within {} s", TRY_FOR.as_secs())),
            }
        })
    }

    /// Readers that have got something so far.
    pub(super) fn reading(&self) -> usize {
        self.reading.load(Ordering::Relaxed)
    }
}

/// Reads on and on, a piece at a time, until it is ended. Who is turned away comes again, as viewers do.
async fn dawdle(client: Client, key: ObjectKey, reading: Arc<AtomicUsize>) {
    let mut counted = false;
    loop {
        if let Ok(mut content) = client.get(GetQuery::whole(key.clone())).await {
            while let Some(Ok(_)) = content.next().await {
                if !counted {
                    reading.fetch_add(1, Ordering::Relaxed);
                    counted = true;
                }
                tokio::time::sleep(STANDS_STILL).await;
            }
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
