//! Decodes, transcodes and renders pixel data. This code runs only in a decoder process (see
//! [`super::worker`]), because it calls libraries that are not hardened against hostile input.
//!
//! | Module | Purpose |
//! |---|---|
//! | `layout` | Describes an uncompressed frame |
//! | `frames` | Divides the pixel data into frames |
//! | `codec`, `jpeg`, `rle` | Decompress and compress one frame |
//! | `transcode` | Writes an instance in another transfer syntax |
//! | `select` | Finds one frame and the attributes that apply to it |
//! | `render`, `grayscale`, `lut` | Turn one frame into a JPEG or PNG image |
//!
//! # Invariants
//!
//! - At most one frame is in memory, and other values are copied in pieces. Memory use therefore
//!   does not depend on the size of the instance.
//! - A decoder receives only frames whose codestream header agrees with the DICOM attributes.
//! - A result is complete only if the conversion returns `Ok`.
//! - Error messages contain no attribute values other than the dimensions of the image.

mod codec;
mod frames;
mod grayscale;
mod jpeg;
mod layout;
mod lut;
mod render;
mod rle;
mod select;
#[cfg(test)]
mod tests;
mod transcode;

use std::io::{Read, Write};

pub use layout::YBR_FULL_422;
use select::Purpose;

use super::job::Operation;

/// Performs `operation` on `input`, and writes the result to `output`.
///
/// # Errors
///
/// Returns a message for the user if the input cannot be parsed, decoded or encoded.
pub fn convert(
    operation: &Operation,
    input: &mut dyn Read,
    output: &mut dyn Write,
) -> anyhow::Result<()> {
    let result = match operation {
        Operation::Transcode { target_syntax } => {
            return transcode::transcode(input, target_syntax, output);
        }
        Operation::Decode { frame } => select::select(input, *frame, Purpose::Pixels)?.frame.bytes,
        Operation::Compress { frame } => {
            jpeg::encode_ls(select::select(input, *frame, Purpose::Pixels)?.frame)?
        }
        Operation::Render { frame, options } => {
            render::render(select::select(input, *frame, Purpose::Display)?, *options)?
        }
    };
    Ok(output.write_all(&result)?)
}
