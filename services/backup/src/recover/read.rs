//! Reads a snapshot from asynchronous code.

use std::{io, sync::Arc};

use crate::{Error, metadata::SnapshotFiles};

pub(super) fn corrupt(cause: impl ToString) -> Error {
    Error::Corrupt(cause.to_string())
}

/// Runs `work` on the snapshot in a blocking task.
pub(super) async fn read_blocking<T: Send + 'static>(
    snapshot: &Arc<dyn SnapshotFiles>,
    work: impl FnOnce(&dyn SnapshotFiles) -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let snapshot = snapshot.clone();
    tokio::task::spawn_blocking(move || work(snapshot.as_ref()))
        .await
        .map_err(corrupt)?
        .map_err(corrupt)
}
