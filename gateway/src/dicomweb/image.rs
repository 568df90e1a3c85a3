//! Reads the frames of a stored instance.

use std::io;

use axum::http::StatusCode;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_dicom::{
    part10::FileMeta,
    transfer_syntax::{DEFLATED, EXPLICIT_LITTLE},
};
use pacsvault_model::catalog::CommittedVersion;
use pacsvault_ports::peer::RequestError;

use super::{
    content::{Access, Content},
    response::{HttpError, conversion_failed},
    state::WebState,
};
use crate::{convert, frame_layout::FrameLayout, instance_index::Entry, viewers::VisibleInstance};

/// An instance whose frames have been located.
pub struct Image {
    pub state: WebState,
    pub version: CommittedVersion,
    pub entry: Entry,
    access: Access,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Coding {
    Stored,
    Decoded,
    JpegLs,
}

impl Image {
    pub async fn open(state: WebState, version: CommittedVersion) -> Result<Self, RequestError> {
        Ok(Self {
            entry: state
                .gateway
                .index
                .entry_with_frames(&version, None)
                .await?,
            state,
            version,
            access: Access::Lookup,
        })
    }

    /// Opens an instance of which a viewer has requested the frames with the one-based `numbers`.
    pub async fn for_viewer(
        state: WebState,
        instance: VisibleInstance,
        numbers: &[u32],
    ) -> Result<Self, RequestError> {
        let VisibleInstance {
            version,
            mut buffer,
        } = instance;
        let gateway = &state.gateway;
        let file = buffer.as_ref().map(|buffer| buffer.bytes.clone());
        let entry = gateway.index.entry_with_frames(&version, file).await?;
        if let (None, [number]) = (&buffer, numbers) {
            buffer = gateway
                .viewers
                .frame(&version, &entry, *number as usize - 1)
                .await;
        }
        Ok(Self {
            state,
            version,
            entry,
            access: Access::Authorized(buffer),
        })
    }

    /// Returns `ranges` of the instance.
    pub fn content(&self, ranges: Vec<(u64, u64)>) -> Content {
        Content::new(&self.state, &self.version, &self.entry, ranges)
            .with_access(self.access.clone())
    }

    /// Returns the value of the pixel data, if it is uncompressed.
    pub fn native_pixel_data(&self) -> Option<Content> {
        let FrameLayout::Native(frames) = &self.entry.frames else {
            return None;
        };
        let content = self.content(vec![(frames.offset, frames.length)]);
        Some(content.with_word_bytes(frames.word_bytes))
    }

    /// Fails if the instance is known to have no frame with one of the one-based `numbers`.
    pub fn check_frame_numbers(&self, numbers: &[u32]) -> Result<(), HttpError> {
        let count = self.entry.frames.frame_count().unwrap_or(u64::MAX);
        match numbers.iter().find(|number| u64::from(**number) > count) {
            Some(number) => Err(HttpError::new(
                StatusCode::NOT_FOUND,
                format!("frame {number} not found: the instance has {count} frames"),
            )),
            None => Ok(()),
        }
    }

    /// Reads the frame with the zero-based `index`, without decoding it.
    async fn read_frame(&self, index: u32) -> Result<Bytes, RequestError> {
        match (&self.entry.frames, self.native_pixel_data()) {
            (FrameLayout::Native(frames), Some(pixel_data)) => {
                let frame = frames.frame(index.into());
                let (offset, length) = frame.byte_range();
                let (bytes, memory) = pixel_data.read(offset, length).await?;
                Ok(memory.attach(frame.extract(bytes)))
            }
            (layout, _) => {
                let content = self.content(layout.fragments(index.into()).collect());
                let (bytes, memory) = content.read(0, content.length()).await?;
                Ok(memory.attach(bytes))
            }
        }
    }

    /// Prepares the decoder input for the frame with the zero-based `index`: the header and that
    /// frame if the frames have been located, and otherwise the entire file.
    pub async fn decoder_input(
        &self,
        index: u32,
    ) -> Result<(convert::InputFile, convert::FrameSource), RequestError> {
        let entry = &self.entry;
        if entry.frames.frame_count().is_none() {
            let file = Content::stored_file(&self.state, &self.version);
            let file = self.input_file(Bytes::new(), file).await?;
            return Ok((file, convert::FrameSource::InFile { frame: index }));
        }
        // The per-frame attributes grow with the number of frames, so they are read only if they
        // have a rescale or a window.
        let header_end = entry
            .frame_tables_offset
            .unwrap_or(entry.pixel_element_offset);
        let header_bytes = header_end.saturating_sub(entry.data_offset);
        let syntax = match entry.syntax.as_str() {
            DEFLATED => EXPLICIT_LITTLE,
            syntax => syntax,
        };
        let file_meta = FileMeta::new("0", "0", syntax).encode();
        let header = self.content(vec![(entry.data_offset, header_bytes)]);
        let (file, bytes) = futures::try_join!(
            self.input_file(file_meta.into(), header),
            self.read_frame(index)
        )?;
        let frame = convert::FrameSource::Extracted {
            bytes,
            frame: index,
        };
        Ok((file, frame))
    }

    async fn input_file(
        &self,
        prefix: Bytes,
        content: Content,
    ) -> Result<convert::InputFile, RequestError> {
        let size_bytes = content.length().saturating_add(prefix.len() as u64);
        let chunks = stream::iter([Ok(prefix)]).chain(content.open().await?);
        Ok(convert::InputFile {
            chunks: chunks.map_err(io::Error::other).boxed(),
            size_bytes,
            attributes: self.version.attributes().to_vec(),
        })
    }

    pub async fn load_frame(&self, number: u32, coding: Coding) -> Result<Bytes, HttpError> {
        if coding == Coding::Stored {
            return Ok(self.read_frame(number - 1).await?);
        }
        let (file, frame) = self.decoder_input(number - 1).await?;
        let converted = if coding == Coding::JpegLs {
            convert::compress_frame(file, frame).await
        } else {
            convert::decode_frame(file, frame).await
        };
        converted.map_err(conversion_failed)
    }
}
