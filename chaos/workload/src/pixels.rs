//! Synthetic pixel data, which is a deterministic function of an instance's UID.
//!
//! An uncompressed image is copied from a texture of noisy tissue and uniform background, which
//! compresses about 3:1 like CT and MR. Copying is much cheaper than computing each pixel.

use std::sync::LazyLock;

/// Larger than the window of a compressor, so that repetition does not improve the ratio.
const TEXTURE_BYTES: usize = 8 << 20;
/// The length of a run of 16-bit pixels that have the same mean value.
const RUN_BYTES: usize = 256;
const NOISE_MASK: u8 = 0x1f;
/// The number of runs out of 256 that are background.
const BACKGROUND_SHARE: u8 = 58;
/// The upper byte of a tissue pixel. Water has the stored value 1024 in CT.
const TISSUE_LEVEL: u8 = 4;
/// The length of the random prefix that makes each image unique.
const UNIQUE_BYTES: usize = 16;

static TEXTURE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut texture = incompressible("texture", TEXTURE_BYTES);
    for run in texture.as_chunks_mut::<RUN_BYTES>().0 {
        if run[1] < BACKGROUND_SHARE {
            run.fill(0);
            continue;
        }
        for pixel in run.as_chunks_mut::<2>().0 {
            *pixel = [pixel[0] & NOISE_MASK, TISSUE_LEVEL];
        }
    }
    texture
});

pub fn incompressible(uid: &str, size_bytes: usize) -> Vec<u8> {
    let mut bytes = vec![0; size_bytes];
    blake3::Hasher::new()
        .update(uid.as_bytes())
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}

pub fn compressible(uid: &str, size_bytes: usize) -> Vec<u8> {
    let mut bytes = incompressible(uid, UNIQUE_BYTES);
    let first_run = usize::from(u16::from_le_bytes([bytes[0], bytes[1]]));
    let mut offset = first_run * RUN_BYTES % TEXTURE_BYTES;
    while bytes.len() < size_bytes {
        let end = TEXTURE_BYTES.min(offset + size_bytes - bytes.len());
        bytes.extend_from_slice(&TEXTURE[offset..end]);
        offset = 0;
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pixels_compress_like_real_images() -> anyhow::Result<()> {
        let cases = [
            (compressible("1.2", 512 << 10), 2.7..3.3),
            (compressible("1.3", 10 << 20), 2.7..3.3),
            (incompressible("1.4", 512 << 10), 0.99..1.01),
        ];
        for (pixels, expected) in cases {
            let ratio = pixels.len() as f64 / zstd::bulk::compress(&pixels, 3)?.len() as f64;
            assert!(expected.contains(&ratio), "{ratio}");
        }
        Ok(())
    }
}
