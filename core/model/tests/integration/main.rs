//! Integration tests of `pacsvault-model`.

mod codec_erasures;
mod codec_golden;
