//! The way in, for images of both protocols: bytes go to the vault as they come.
//!
//! **Invariants.** Success is what the vault's receipt says, and nothing else. What is stored is what was received, byte for byte, behind what
//! makes a file of it. Of an image no more is held here than its header and some pieces. An image that breaks off is not stored.

use std::{io, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt, stream};
use pacsvault_client::{PutOutput, Source};
use pacsvault_coordinator::PutHeader;
use pacsvault_dicom::{
    Header,
    part10::{locate_data_set, missing_prefix},
    read, read_start, tags,
};
use pacsvault_model::ids::Uid;
use pacsvault_ports::peer::RequestError;
use tokio::{
    sync::{Mutex, Semaphore},
    time::timeout,
};

use crate::{
    config::Peer,
    gateway::{Gateway, value},
    series_index::Watcher,
};

/// The header is looked for when so much is there, then at four times as much: most have some kilobytes, and pixel data follow.
const FIRST_LOOK_BYTES: usize = 64 << 10;
/// Longest header: what makes the key stands behind it.
const HEADER_BYTES_MAX: usize = 64 << 20;
/// A header beyond this is a long one, which hardly an image has.
const LONG_HEADER_BYTES: usize = 1 << 20;
/// Long headers that are read at once: 512 MiB. Further ones wait, and no other image does.
static LONG_HEADERS: Semaphore = Semaphore::const_new(8);
/// So long for one of them, with its wait: the longest at 5 Mbit/s.
const LONG_HEADER_WITHIN: Duration = Duration::from_secs(120);

/// An image that was stored.
#[derive(Debug)]
pub struct Ingested {
    /// What it says of itself.
    pub header: Header,
    /// What the vault promises.
    pub acked: PutOutput,
}

/// Why an image was not stored.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// It is no image that can be kept.
    #[error(transparent)]
    Unreadable(#[from] pacsvault_dicom::Error),
    /// It is of another study than was announced.
    #[error("the instance belongs to study {}, which is not the study in the request", .0.study)]
    OtherStudy(Box<Header>),
    /// It did not arrive whole.
    #[error("the transfer was interrupted: {0}")]
    Broken(#[from] io::Error),
    /// The vault did not take it.
    #[error("{1}")]
    Vault(Box<Header>, RequestError),
}

impl Refusal {
    /// What was not stored, if it could be read.
    pub fn header(&self) -> Option<&Header> {
        match self {
            Self::OtherStudy(header) | Self::Vault(header, _) => Some(header),
            Self::Unreadable(_) | Self::Broken(_) => None,
        }
    }
}

type File = stream::Fuse<stream::BoxStream<'static, io::Result<Bytes>>>;

/// Reads `file` on into `start` until its header is there; `None` when it is not within `bytes_max`.
async fn header_within(file: &mut File, start: &mut BytesMut, bytes_max: usize) -> Result<Option<Header>, Refusal> {
    while start.len() < bytes_max {
        let look_at = (start.len() * 4).clamp(FIRST_LOOK_BYTES, bytes_max);
        while start.len() < look_at {
            let Some(piece) = file.next().await else { return Ok(Some(read(&start[..], start.len() as u64)?)) };
            start.extend_from_slice(&piece?);
        }
        if let Some(header) = read_start(start) {
            return Ok(Some(header));
        }
    }
    Ok(None)
}

async fn long_header(file: &mut File, start: &mut BytesMut) -> Result<Header, Refusal> {
    let _place = LONG_HEADERS.acquire().await;
    match header_within(file, start, HEADER_BYTES_MAX).await? {
        Some(header) => Ok(header),
        None => Ok(read(&start[..], start.len() as u64)?),
    }
}

/// Who sends, and what they say of it.
pub struct Sender<'a> {
    /// What counts for them.
    pub peer: &'a Peer,
    /// Study that it is to belong to.
    pub study: Option<Uid>,
}

/// Stores a file that comes as a stream.
///
/// # Errors
/// [`Refusal`]: nothing was stored; only a [`RequestError`] of class `Unknown` leaves that open, and sending again is safe.
pub async fn ingest(
    gateway: &Gateway,
    file: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    sender: Sender<'_>,
) -> Result<Ingested, Refusal> {
    let mut file = file.boxed().fuse();
    let mut start = BytesMut::new();
    let mut header = match header_within(&mut file, &mut start, LONG_HEADER_BYTES).await? {
        Some(header) => header,
        None => timeout(LONG_HEADER_WITHIN, long_header(&mut file, &mut start)).await.map_err(io::Error::from)??,
    };
    if sender.study.is_some_and(|study| study != header.study) {
        return Err(Refusal::OtherStudy(Box::new(header)));
    }
    let missing = missing_prefix(&start, value(&header.attributes, tags::SOP_CLASS_UID), header.instance.as_str());
    if !missing.is_empty() {
        start = [&missing[..], &start].concat().as_slice().into();
    }
    let mut put = PutHeader::new(header.key(&sender.peer.tenant), "application/dicom");
    put.attributes.clone_from(&header.attributes);
    put.profile.clone_from(&sender.peer.profile);
    let watcher = locate_data_set(&start).map(|(syntax, data_at)| Watcher::new(&syntax, data_at));
    let watcher = Arc::new(Mutex::new(watcher));
    let seen = watcher.clone();
    let start = start.freeze();
    let content = stream::once(async { Ok(start) }).chain(file).then(move |piece| {
        let seen = seen.clone();
        async move {
            if let (Ok(piece), Some(watcher)) = (&piece, seen.lock().await.as_mut()) {
                watcher.pass(piece);
            }
            piece
        }
    });
    let acked = gateway.client.put(put, &Source::stream(content), &|_| {}).await;
    let acked = acked.map_err(|fault| Refusal::Vault(Box::new(header.clone()), fault))?;
    let series = (sender.peer.tenant.clone(), header.study.clone(), header.series.clone());
    let (attempt, size_bytes) = (acked.receipt.write_id.to_string(), acked.receipt.size_bytes);
    let watcher = watcher.lock().await.take();
    if watcher.as_ref().is_some_and(|watcher| watcher.is_cut_off(size_bytes)) {
        header.notes.push("the file is truncated within its pixel data".to_owned());
    }
    if let Some(entry) = watcher.and_then(|watcher| watcher.end(&header.instance, attempt, size_bytes)) {
        gateway.index.add(series, entry);
    }
    gateway.note_stored(sender.peer, &header, &acked);
    Ok(Ingested { header, acked })
}
