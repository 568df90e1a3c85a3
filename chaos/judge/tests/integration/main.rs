//! Integration tests of `pacsvault-judge`.

mod bad;
mod common;
mod lines;
mod orders;
