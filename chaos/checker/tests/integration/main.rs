//! Integration tests of `pacsvault-checker`.

mod common;
mod exhaustive;
mod file_format;
mod histories;
