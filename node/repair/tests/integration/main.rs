//! Integration tests of `pacsvault-repair`.

mod cluster;
mod pass;
mod reencode;
mod support;
mod worker;
