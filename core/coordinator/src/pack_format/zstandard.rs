//! Zstandard (RFC 8878) with one context per thread.
//!
//! Creating a context costs more than compressing a small block. The output does not depend on what
//! a context was used for before.

use std::cell::RefCell;

use zstd::{
    bulk::{Compressor, Decompressor},
    zstd_safe::{CParameter, compress_bound},
};

/// Higher levels search harder for repeated strings, which are rare in pixel data. On CT and MR
/// images, level 3 is slower and saves nothing.
const LEVEL: i32 = 1;

thread_local! {
    static COMPRESSOR: RefCell<Compressor<'static>> =
        RefCell::new(Compressor::new(LEVEL).expect("the compression level is valid"));
    static PLANE_COMPRESSOR: RefCell<Compressor<'static>> = RefCell::new(plane_compressor());
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Appends one frame with `content` to `output`.
pub(crate) fn compress(content: &[u8], output: &mut Vec<u8>) {
    COMPRESSOR.with_borrow_mut(|compressor| append_frame(compressor, content, output));
}

/// Like [`compress`], for a byte plane of pixel data.
pub(crate) fn compress_plane(plane: &[u8], output: &mut Vec<u8>) {
    PLANE_COMPRESSOR.with_borrow_mut(|compressor| append_frame(compressor, plane, output));
}

/// Apart from runs, repeated strings in pixel noise are coincidences. A minimal search gives the
/// same size on CT and MR images, and is up to a quarter faster in both directions.
fn plane_compressor() -> Compressor<'static> {
    let mut compressor = Compressor::new(LEVEL).expect("the compression level is valid");
    for parameter in [CParameter::MinMatch(7), CParameter::HashLog(6)] {
        compressor
            .set_parameter(parameter)
            .expect("the parameter is valid");
    }
    compressor
}

fn append_frame(compressor: &mut Compressor<'_>, content: &[u8], output: &mut Vec<u8>) {
    let mut frame: Vec<u8> = Vec::with_capacity(compress_bound(content.len()));
    compressor
        .compress_to_buffer(content, &mut frame)
        .expect("the buffer is large enough for the worst case");
    output.extend_from_slice(&frame);
}

/// Decompresses a sequence of frames. Returns `None` unless they expand to exactly `content_bytes`.
pub(crate) fn decompress(frames: &[u8], content_bytes: usize) -> Option<Vec<u8>> {
    let mut content: Vec<u8> = Vec::with_capacity(content_bytes);
    let length = DECOMPRESSOR
        .with_borrow_mut(|decompressor| decompressor.decompress_to_buffer(frames, &mut content))
        .ok()?;
    (length == content_bytes).then_some(content)
}
