//! Tests of the plaintext format of packs.

mod excerpts;
mod golden;
mod members;
mod support;
