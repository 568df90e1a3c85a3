//! Integration tests of `pacsvault-checker`.

mod common;
mod exhaustive;
mod histories;
