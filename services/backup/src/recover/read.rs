//! Reads a snapshot from asynchronous code.

use std::{io, sync::Arc};

use futures::{Stream, StreamExt, stream};
use serde::de::DeserializeOwned;

use crate::{
    Error,
    metadata::{self, SnapshotFiles},
    table::Table,
};

pub(super) fn corrupt(cause: impl ToString) -> Error {
    Error::Corrupt(cause.to_string())
}

pub(super) async fn load_json<T: DeserializeOwned + Send + 'static>(
    snapshot: &Arc<dyn SnapshotFiles>,
    path: impl Into<String>,
) -> Result<T, Error> {
    let path = path.into();
    read_blocking(snapshot, move |snapshot| {
        metadata::read_json(snapshot, &path)
    })
    .await
}

/// Returns the rows of `table`, one file at a time.
pub(super) async fn read_table<T: DeserializeOwned + Send + 'static>(
    snapshot: &Arc<dyn SnapshotFiles>,
    table: Table,
) -> Result<impl Stream<Item = Result<Vec<T>, Error>> + Unpin, Error> {
    let shards = read_blocking(snapshot, move |root| table.shards(root)).await?;
    let read = move |shard: String| read_blocking(snapshot, move |root| table.read(root, &shard));
    Ok(stream::iter(shards)
        .map(read)
        .buffered(snapshot.read_concurrency()))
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
