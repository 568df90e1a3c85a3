//! Identifies a DICOM file while it is streamed.

use std::{future::ready, io, time::Duration};

use bytes::{Bytes, BytesMut};
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_dicom::{
    part10::FileMeta,
    read_selected,
    selected_attributes::{Key, Value},
    tags,
};
use pacsvault_ports::file_stream::FileStream;
use tokio::time::timeout;

use crate::query::is_uid;

/// The amounts of data after which the start of a file is searched for its UIDs.
const START_SIZES_BYTES: [usize; 3] = [16 << 10, 512 << 10, 8 << 20];
const UID_TAGS: [u32; 4] = [
    tags::SOP_CLASS_UID,
    tags::SOP_INSTANCE_UID,
    tags::STUDY_INSTANCE_UID,
    tags::SERIES_INSTANCE_UID,
];

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Format {
    pub sop_class: String,
    pub transfer_syntax: String,
}

/// The archive's confirmation that it has stored an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stored {
    /// The warning status, which usually means that the archive changed or discarded attributes.
    pub warning: Option<u16>,
}

/// The UIDs of a file. Those that were not found are empty.
pub(crate) struct Identity {
    pub format: Format,
    pub instance_uid: String,
    pub study_uid: String,
    series_uid: String,
    data_offset_bytes: usize,
    has_file_meta: bool,
}

/// A file whose start has been read.
pub(crate) struct PeekedFile {
    /// `None` if the file is not DICOM.
    pub identity: Option<Identity>,
    start: Bytes,
    rest: FileStream,
}

/// A file with the UIDs that are needed to send it.
pub(crate) struct OutgoingFile {
    pub format: Format,
    pub instance_uid: String,
    /// The preamble and the File Meta Information.
    pub prefix: Bytes,
    pub data_set: FileStream,
}

impl Format {
    pub(crate) fn is_valid(&self) -> bool {
        is_uid(&self.sop_class) && is_uid(&self.transfer_syntax)
    }
}

impl Identity {
    fn parse(start: &[u8]) -> Option<Self> {
        let keys = UID_TAGS.map(|tag| Key {
            tag,
            item_keys: &[],
        });
        let (prefix, values) = read_selected(start, start.len() as u64, &keys).ok()?;
        let [sop_class, instance_uid, study_uid, series_uid] =
            UID_TAGS.map(|tag| match values.get(&tag) {
                Some(Value::Text(text)) => text.clone(),
                Some(Value::Items(_)) | None => String::new(),
            });
        Some(Self {
            format: Format {
                sop_class,
                transfer_syntax: prefix.syntax,
            },
            instance_uid,
            study_uid,
            series_uid,
            data_offset_bytes: usize::try_from(prefix.size_bytes).ok()?.min(start.len()),
            has_file_meta: prefix.is_complete,
        })
    }
}

impl PeekedFile {
    pub async fn read(file: FileStream) -> io::Result<Self> {
        let mut file = file.fuse();
        let mut start = BytesMut::new();
        let mut chunk = Bytes::new();
        let mut identity = None;
        for size_bytes in START_SIZES_BYTES {
            while start.len() < size_bytes && !file.is_done() {
                if chunk.is_empty() {
                    chunk = file.try_next().await?.unwrap_or_default();
                }
                let count = chunk.len().min(size_bytes - start.len());
                start.extend_from_slice(&chunk.split_to(count));
            }
            identity = Identity::parse(&start);
            // The Series Instance UID comes last, so the other UIDs are complete if it is present.
            let is_identified = identity
                .as_ref()
                .is_some_and(|found| !found.series_uid.is_empty());
            if is_identified || file.is_done() {
                break;
            }
        }
        Ok(Self {
            identity,
            start: start.freeze(),
            rest: prepend(chunk, file.boxed()),
        })
    }

    pub fn into_stream(self) -> FileStream {
        prepend(self.start, self.rest)
    }

    pub fn into_outgoing(mut self) -> io::Result<OutgoingFile> {
        let identity = self
            .identity
            .filter(|identity| identity.format.is_valid() && is_uid(&identity.instance_uid));
        let identity = identity.ok_or_else(|| {
            let message = "its SOP Class UID, SOP Instance UID or transfer syntax is invalid";
            io::Error::new(io::ErrorKind::InvalidData, message)
        })?;
        let format = identity.format;
        let mut prefix = self.start.split_to(identity.data_offset_bytes);
        if !identity.has_file_meta {
            let meta = FileMeta::new(
                &format.sop_class,
                &identity.instance_uid,
                &format.transfer_syntax,
            );
            prefix = meta.encode().into();
        }
        Ok(OutgoingFile {
            format,
            instance_uid: identity.instance_uid,
            prefix,
            data_set: prepend(self.start, self.rest),
        })
    }
}

pub(crate) fn prepend(start: Bytes, rest: FileStream) -> FileStream {
    if start.is_empty() {
        return rest;
    }
    stream::iter([Ok(start)]).chain(rest).boxed()
}

/// Returns a stream that fails if its reader waits for more than `time_limit` for the next byte.
pub(crate) fn with_stall_limit(file: FileStream, time_limit: Duration) -> FileStream {
    let file: FileStream = file.try_filter(|chunk| ready(!chunk.is_empty())).boxed();
    let limited = stream::try_unfold(file, move |mut file| async move {
        let chunk = timeout(time_limit, file.next()).await?.transpose()?;
        io::Result::Ok(chunk.map(|chunk| (chunk, file)))
    });
    limited.boxed()
}

#[cfg(test)]
mod tests {
    use pacsvault_dicom::{Encoding, dataset::DataSet, transfer_syntax::IMPLICIT_LITTLE};

    use super::*;

    #[tokio::test]
    async fn uids_are_found_across_buffer_boundaries() -> io::Result<()> {
        const STUDY_UID: &str = "1.2.3.4.5.6.7.8.9";
        let boundary = START_SIZES_BYTES[0];
        for private_bytes in (boundary - 100..boundary).step_by(2) {
            let mut image = DataSet::default();
            for (tag, uid) in UID_TAGS.into_iter().zip(["1.1", "1.2", STUDY_UID, "1.4"]) {
                image.push_text(tag, uid, "");
            }
            image.push_bytes(0x0009_1001, vec![7_u8; private_bytes]);
            let data_set = image.write(Encoding::IMPLICIT_LITTLE);
            let chunks: Vec<Bytes> = data_set.chunks(999).map(Bytes::copy_from_slice).collect();
            let file = PeekedFile::read(stream::iter(chunks).map(Ok).boxed()).await?;
            assert_eq!(
                file.identity.as_ref().expect("the file is DICOM").study_uid,
                STUDY_UID
            );
            let file = file.into_outgoing()?;
            assert_eq!(
                file.prefix,
                FileMeta::new("1.1", "1.2", IMPLICIT_LITTLE).encode()
            );
            let sent: Vec<Bytes> = file.data_set.try_collect().await?;
            assert!(sent.concat() == data_set, "{private_bytes}");
        }
        Ok(())
    }
}
