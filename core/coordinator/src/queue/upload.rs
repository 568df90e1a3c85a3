//! Encrypts an instance in chunks, and writes each chunk to the nodes that will store the entry.

use std::collections::VecDeque;

use bytes::Bytes;
use futures::future::join_all;
use pacsvault_keys::queue::EntryKey;
use pacsvault_model::{
    checksum::crc32c,
    ids::{Digest, WriteId},
    queue::{CHUNK_CONTENT_BYTES, EntryName},
    wire::v1,
};
use pacsvault_ports::{
    env::blocking,
    peer::{Class, ErrorCode, RequestError, Target},
    trace_context::current_actor,
};

use super::nodes::{Caller, REQUEST_TIMEOUT, preferred_holders};
use crate::{cluster::shutdown_error, request::PutHeader};

/// The number of nodes that store an entry, if the site has that many.
pub(super) const COPIES: usize = 2;

/// An instance that is being queued. If it is dropped, the nodes reclaim its chunks after a timeout.
pub struct QueueUpload {
    caller: Caller,
    name: EntryName,
    key: EntryKey,
    details: v1::QueueDetails,
    copies: usize,
    /// The nodes of the site in order of preference. After the first chunk, only those that have
    /// received all chunks.
    targets: Vec<Target>,
    buffer: Vec<u8>,
    chunk_index: u64,
    hasher: Box<blake3::Hasher>,
}

impl QueueUpload {
    pub(super) async fn begin(
        caller: Caller,
        header: PutHeader,
        sender: v1::QueueSender,
    ) -> Result<Self, RequestError> {
        let cluster = &caller.cluster;
        let id = cluster.new_write_id();
        let targets = preferred_holders(cluster, id).await?;
        // An external key provider may be unreachable from an isolated site. The key of an entry is
        // never rotated, so a keyring that could not be reloaded is sufficient.
        let keyring = cluster.options.keys.for_read()?;
        let actor = current_actor().unwrap_or_default();
        Ok(Self {
            key: EntryKey::new(&keyring, &header.key, id)?,
            name: EntryName {
                tenant: header.key.tenant,
                id,
            },
            details: v1::QueueDetails {
                digest: Bytes::new(),
                media_type: header.media_type,
                attributes: header.attributes.iter().map(Into::into).collect(),
                profile: header
                    .profile
                    .map(|name| name.to_string())
                    .unwrap_or_default(),
                client: actor.client.clone(),
                client_endpoint: actor.client_endpoint.to_string(),
                sender: Some(sender),
            },
            copies: targets.len().min(COPIES),
            targets,
            buffer: Vec::new(),
            chunk_index: 0,
            hasher: Box::default(),
            caller,
        })
    }

    /// Appends content.
    ///
    /// # Errors
    ///
    /// Returns `PV-QUEUE-FULL` if too few nodes have space, or the error of a node that failed. After
    /// an error or a cancellation, the upload cannot be completed.
    pub async fn write(&mut self, mut content: Bytes) -> Result<(), RequestError> {
        while !content.is_empty() {
            if self.buffer.len() == CHUNK_CONTENT_BYTES {
                self.send_chunk(None).await?;
            }
            let part = content.split_to(content.len().min(CHUNK_CONTENT_BYTES - self.buffer.len()));
            self.hasher.update(&part);
            self.buffer.extend_from_slice(&part);
        }
        Ok(())
    }

    /// Completes the entry, and returns its ID once all copies are durable.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::write`]. One node may still have the entry, which is then forwarded.
    pub async fn finish(mut self) -> Result<WriteId, RequestError> {
        let digest = Digest(*self.hasher.finalize().as_bytes());
        let details = std::mem::take(&mut self.details);
        let manifest = self.key.manifest(self.hasher.count(), digest, details);
        self.send_chunk(Some(manifest)).await?;
        Ok(self.name.id)
    }

    async fn send_chunk(
        &mut self,
        manifest: Option<v1::QueueManifest>,
    ) -> Result<(), RequestError> {
        let mut candidates = VecDeque::from(std::mem::take(&mut self.targets));
        let content = std::mem::take(&mut self.buffer);
        let key = self.key.clone();
        let chunk_index = self.chunk_index;
        let is_last = manifest.is_some();
        let encrypt = move || key.encrypt_chunk(chunk_index, is_last, &content);
        let data = blocking(self.caller.cluster.env.as_ref(), encrypt).await;
        let data = data.ok_or_else(shutdown_error)?;
        let request = Box::new(v1::WriteQueueEntryRequest {
            name: Some((&self.name).into()),
            chunk_index,
            crc32c: crc32c(&data),
            data,
            manifest,
        });
        let mut holders = Vec::new();
        let mut failure = None;
        while holders.len() < self.copies {
            let missing = self.copies - holders.len();
            if candidates.len() < missing {
                return Err(failure.unwrap_or_else(|| {
                    let text = "cannot queue the instance: an earlier chunk failed; send it again";
                    RequestError::new(Class::Retry, ErrorCode::QueueUnavailable, text)
                }));
            }
            let targets: Vec<Target> = candidates.drain(..missing).collect();
            let writes: Vec<_> = targets
                .iter()
                .map(|target| self.caller.call(target, request.clone(), REQUEST_TIMEOUT))
                .collect();
            for (target, result) in targets.into_iter().zip(join_all(writes).await) {
                match result {
                    Ok(_) => holders.push(target),
                    Err(error) => failure = Some(error),
                }
            }
        }
        self.targets = holders;
        self.chunk_index += 1;
        Ok(())
    }
}
