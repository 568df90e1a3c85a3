//! Decodes RLE Lossless frames (`SPEC: PS3.5 Annex G`).
//!
//! A frame has one segment for each byte of each color component, starting with the most
//! significant byte. Its header contains the number of segments and the offset of each.

use anyhow::{Context, ensure};

use super::layout::{Layout, Samples};

const HEADER_BYTES: usize = 64;

pub fn decode(frame: &[u8], layout: &Layout) -> anyhow::Result<Samples> {
    ensure!(
        layout.bits_allocated > 1,
        "RLE with one bit per sample is not supported"
    );
    let header = frame.get(..HEADER_BYTES);
    let fields = header.context("the RLE header is incomplete")?;
    let fields: Vec<usize> = (fields.as_chunks().0.iter())
        .map(|field| u32::from_le_bytes(*field) as usize)
        .collect();
    let size = layout.sample_bytes();
    let segment_count = size * usize::from(layout.samples_per_pixel);
    let offsets = fields
        .get(1..=segment_count)
        .filter(|_| fields[0] == segment_count)
        .context("the number of RLE segments does not match the DICOM attributes")?;
    let pixel_count = layout.pixel_count();
    let mut bytes = vec![0; segment_count * pixel_count];
    for (index, start) in offsets.iter().enumerate() {
        let end = offsets.get(index + 1).copied().unwrap_or(frame.len());
        let segment = frame
            .get(*start..end)
            .and_then(|segment| expand(segment, pixel_count))
            .context("an RLE segment is incomplete")?;
        let plane = &mut bytes[index / size * size * pixel_count..];
        let byte_index = size - 1 - index % size;
        for (sample, byte) in plane.chunks_exact_mut(size).zip(&segment[..pixel_count]) {
            sample[byte_index] = *byte;
        }
    }
    Ok(Samples {
        bytes,
        is_planar: true,
    })
}

/// Expands the runs of `segment` until the result has at least `length` bytes.
fn expand(mut segment: &[u8], length: usize) -> Option<Vec<u8>> {
    const RUN_BYTES_MAX: usize = 128;
    let mut bytes = Vec::with_capacity(length + RUN_BYTES_MAX);
    while bytes.len() < length {
        match usize::from(*segment.split_off_first()?) {
            control @ 0..128 => bytes.extend_from_slice(segment.split_off(..=control)?),
            128 => {}
            control => bytes.resize(bytes.len() + 257 - control, *segment.split_off_first()?),
        }
    }
    Some(bytes)
}
