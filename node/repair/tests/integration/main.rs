//! Integration tests of `pacsvault-repair`.

mod cluster;
mod pass;
mod recode;
mod support;
mod worker;
