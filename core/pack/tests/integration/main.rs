//! Integration tests of `pacsvault-pack`.

mod excerpts;
mod golden;
mod members;
mod support;
