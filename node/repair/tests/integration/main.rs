//! Integration tests of `pacsvault-repair`.

mod cluster;
mod pass;
mod support;
mod worker;
