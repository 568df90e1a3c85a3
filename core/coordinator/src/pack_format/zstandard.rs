//! Zstandard (RFC 8878) with one context per thread.
//!
//! Creating a context costs more than compressing a small block. The output does not depend on what
//! a context was used for before.

use std::cell::RefCell;

use zstd::{
    bulk::{Compressor, Decompressor},
    zstd_safe::compress_bound,
};

/// Higher levels search harder for repeated strings, which are rare in pixel data. On CT and MR
/// images, level 3 is slower and saves nothing.
const LEVEL: i32 = 1;

thread_local! {
    static COMPRESSOR: RefCell<Compressor<'static>> =
        RefCell::new(Compressor::new(LEVEL).expect("the compression level is valid"));
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Appends one frame with `content` to `output`.
pub(crate) fn compress(content: &[u8], output: &mut Vec<u8>) {
    let mut frame: Vec<u8> = Vec::with_capacity(compress_bound(content.len()));
    COMPRESSOR
        .with_borrow_mut(|compressor| compressor.compress_to_buffer(content, &mut frame))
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
