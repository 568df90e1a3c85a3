//! Reads an entry chunk by chunk, each from the first copy in which it is intact.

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

use super::nodes::{Caller, REQUEST_TIMEOUT};
use crate::{cluster::shutdown_error, coordinator::Coordinator, get::Download};

/// The authenticated content of an entry.
pub type Content = BoxStream<'static, Result<Bytes, RequestError>>;

/// Locates the content of an entry.
#[derive(Debug, Clone)]
pub(super) struct Source {
    pub(super) name: EntryName,
    pub(super) key: ObjectKey,
    pub(super) size_bytes: u64,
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
                Err(error) if error.class == Class::NotFound => {
                    self.continue_from_catalog(error).await?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    async fn continue_from_catalog(&mut self, not_found: RequestError) -> Result<(), RequestError> {
        let Some(digest) = self.source.digest else {
            return Err(not_found);
        };
        let lookup = self
            .coordinator
            .lookup(&self.source.key, None, Freshness::Linearizable);
        let committed = lookup.await?;
        if committed.details.as_ref().map(|details| details.digest) != Some(digest) {
            return Err(not_found);
        }
        let len_bytes = Some(self.end - self.position);
        self.download = Some(self.coordinator.read(committed, self.position, len_bytes)?);
        Ok(())
    }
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
            Err(error) if error.class == Class::Corrupt || failure.class == Class::NotFound => {}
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
