//! Keeps a received file so that it can be read several times: in memory if it is short, and otherwise
//! as a temporary object of its study, because a gateway has no encrypted disk.

use std::io;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_model::{
    ids::{Digest, ObjectKey, VersionNumber},
    receipt::Receipt,
};
use pacsvault_net::budget::Reservation;
use pacsvault_ports::{
    file_stream::FileStream,
    peer::{Class, ErrorCode, RequestError},
};

use crate::{
    storage::{Archive, as_certificate},
    upload,
};

const MEMORY_BYTES_MAX: u64 = 32 << 20;

pub enum Spool {
    Memory {
        chunks: Vec<Bytes>,
        _memory: Reservation,
    },
    Cluster(Box<Receipt>),
}

impl Spool {
    /// Reads `file` into memory. If it does not fit, returns an equivalent stream instead.
    pub async fn in_memory(mut file: FileStream) -> Result<Result<Self, FileStream>, RequestError> {
        let interrupted = |error| {
            RequestError::new(
                Class::Reject,
                ErrorCode::FileError,
                format!("cannot read the input, so nothing was stored: {error}"),
            )
        };
        let mut chunks = Vec::new();
        let mut memory = Reservation::empty();
        while let Some(chunk) = file.try_next().await.map_err(interrupted)? {
            let total_bytes = memory.bytes() + chunk.len() as u64 + upload::CHUNK_OVERHEAD_BYTES;
            chunks.push(chunk);
            if total_bytes > MEMORY_BYTES_MAX || !memory.try_grow_spare_to(total_bytes) {
                let release = move |chunk: Bytes| {
                    memory.shrink_to(memory.bytes().saturating_sub(chunk.len() as u64));
                    Ok(chunk)
                };
                return Ok(Err(stream::iter(chunks).map(release).chain(file).boxed()));
            }
        }
        Ok(Ok(Self::Memory {
            chunks,
            _memory: memory,
        }))
    }

    pub async fn in_cluster(
        archive: &Archive,
        header: PutHeader,
        file: FileStream,
    ) -> Result<Self, RequestError> {
        Ok(Self::Cluster(Box::new(
            upload::put(archive, header, file).await?.receipt,
        )))
    }

    pub fn digest_and_size(&self) -> (Digest, u64) {
        match self {
            Self::Memory { chunks, .. } => {
                let mut hasher = blake3::Hasher::new();
                for chunk in chunks {
                    hasher.update(chunk);
                }
                (Digest(hasher.finalize().into()), hasher.count())
            }
            Self::Cluster(receipt) => (receipt.digest, receipt.size_bytes),
        }
    }

    pub async fn open(&self, archive: &Archive) -> Result<FileStream, RequestError> {
        match self {
            Self::Memory { chunks, .. } => Ok(stream::iter(chunks.clone()).map(Ok).boxed()),
            Self::Cluster(receipt) => read(archive, receipt.key.clone(), receipt.version).await,
        }
    }

    pub async fn discard(self, archive: &Archive) {
        if let Self::Cluster(receipt) = self
            && let Err(error) = archive
                .coordinator()
                .delete(receipt.key, Some(receipt.version))
                .await
        {
            tracing::warn!(%error, "cannot delete the temporary copy of a repeated instance");
        }
    }
}

/// Reads stored bytes, which must not reach the sender.
pub async fn read(
    archive: &Archive,
    key: ObjectKey,
    version: VersionNumber,
) -> Result<FileStream, RequestError> {
    let query = GetQuery {
        version: Some(version),
        ..GetQuery::whole(key)
    };
    Ok(as_certificate(archive.get(query))
        .await?
        .map_err(io::Error::other)
        .boxed())
}
