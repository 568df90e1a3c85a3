//! Reads an entry chunk by chunk, each from the first copy in which it is intact.

use std::ops::Range;

use bytes::Bytes;
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use pacsvault_keys::queue::EntryKey;
use pacsvault_model::{
    ids::{Digest, ObjectKey},
    queue::{CHUNK_CONTENT_BYTES, EntryName, last_chunk_index},
    wire::v1,
};
use pacsvault_ports::{
    env::blocking,
    peer::{Class, ErrorCode, Freshness, RequestError, Target},
};

use super::nodes::{Caller, REQUEST_TIMEOUT, preferred_holders};
use crate::{cluster::shutdown_error, coordinator::Coordinator, get::Download};

/// The authenticated content of an entry.
pub type Content = BoxStream<'static, Result<Bytes, RequestError>>;

/// Locates the content of an entry.
#[derive(Debug, Clone)]
pub(super) struct Source {
    pub(super) name: EntryName,
    pub(super) key: ObjectKey,
    pub(super) size_bytes: u64,
    /// The nodes that have a copy. If this is empty, all nodes of the site are tried.
    pub(super) holders: Vec<Target>,
    /// If set, a read continues from the catalog once that has content with this digest.
    pub(super) digest: Option<Digest>,
}

struct Reader {
    coordinator: Coordinator,
    caller: Caller,
    source: Source,
    position: u64,
    end: u64,
    download: Option<Download>,
}

pub(super) fn read(
    coordinator: &Coordinator,
    source: Source,
    offset_bytes: u64,
    len_bytes: Option<u64>,
) -> Content {
    let end = offset_bytes.saturating_add(len_bytes.unwrap_or(u64::MAX));
    let reader = Reader {
        coordinator: coordinator.clone(),
        caller: Caller::current(&coordinator.committer.cluster),
        position: offset_bytes,
        end: end.min(source.size_bytes),
        source,
        download: None,
    };
    stream::try_unfold(reader, |mut reader| {
        reader.caller.context.clone().attach(async move {
            let bytes = reader.next_bytes().await;
            bytes.map(|bytes| bytes.map(|bytes| (bytes, reader)))
        })
    })
    .boxed()
}

impl Reader {
    async fn next_bytes(&mut self) -> Result<Option<Bytes>, RequestError> {
        if self.source.holders.is_empty() {
            self.source.holders =
                preferred_holders(&self.caller.cluster, self.source.name.id).await?;
        }
        while self.position < self.end {
            if let Some(download) = &mut self.download {
                return download.next().await.transpose();
            }
            let index = self.position / CHUNK_CONTENT_BYTES as u64;
            match read_chunk(&self.caller, &mut self.source, index).await {
                Ok(chunk) => {
                    let start = index * CHUNK_CONTENT_BYTES as u64;
                    let within = |offset: u64| {
                        usize::try_from(offset - start)
                            .unwrap_or(usize::MAX)
                            .min(chunk.len())
                    };
                    let bytes = chunk.slice(within(self.position)..within(self.end));
                    self.position = start + CHUNK_CONTENT_BYTES as u64;
                    return Ok(Some(bytes));
                }
                Err(error) if error.is_denial() => return Err(error),
                Err(error) => {
                    let range = self.position..self.end;
                    let stored = open_stored(&self.coordinator, &self.source, range).await;
                    self.download = Some(stored.ok_or(error)?);
                }
            }
        }
        Ok(None)
    }
}

/// Starts to read the current version of the key, if it has the content of the entry.
async fn open_stored(
    coordinator: &Coordinator,
    source: &Source,
    range: Range<u64>,
) -> Option<Download> {
    let digest = source.digest?;
    let lookup = coordinator.lookup(&source.key, None, Freshness::Linearizable);
    let committed = lookup.await.ok()?;
    if committed.details.as_ref()?.digest != digest {
        return None;
    }
    let len_bytes = Some(range.end - range.start);
    coordinator.read(committed, range.start, len_bytes).ok()
}

/// Tries each copy once. The error has the class `Corrupt` only if every copy is corrupt.
async fn read_chunk(
    caller: &Caller,
    source: &mut Source,
    index: u64,
) -> Result<Bytes, RequestError> {
    let text = format!(
        "cannot read queue entry {}: chunk {index} is corrupt in every available copy; send the \
         instance again from its source",
        source.name.id
    );
    let mut failure = RequestError::new(Class::Corrupt, ErrorCode::QueueCorrupt, text);
    for _ in 0..source.holders.len() {
        match read_first_copy(caller, source, index).await {
            Ok(chunk) => return Ok(chunk),
            Err(error) if error.class == Class::Corrupt => {}
            Err(error) if error.class == Class::NotFound && failure.class != Class::Corrupt => {}
            Err(error) => failure = error,
        }
        source.holders.rotate_left(1);
    }
    Err(failure)
}

async fn read_first_copy(
    caller: &Caller,
    source: &Source,
    index: u64,
) -> Result<Bytes, RequestError> {
    let keyring = caller.cluster.options.keys.for_read().ok();
    let request = Box::new(v1::ReadQueueEntryRequest {
        name: Some((&source.name).into()),
        chunk_index: index,
        decrypt: keyring.is_none(),
    });
    let data = caller
        .call(&source.holders[0], request, REQUEST_TIMEOUT)
        .await?
        .data;
    let Some(keyring) = keyring else {
        return Ok(data);
    };
    let key = EntryKey::new(&keyring, &source.key, source.name.id)?;
    let is_last = index == last_chunk_index(source.size_bytes);
    let decrypt = move || key.decrypt_chunk(index, is_last, &data);
    let chunk = blocking(caller.cluster.env.as_ref(), decrypt).await;
    Ok(chunk.ok_or_else(shutdown_error)??)
}
