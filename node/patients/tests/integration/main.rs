//! Integration tests of `pacsvault-patients`.
#![allow(clippy::unwrap_used, reason = "tests")]

mod archive;
#[path = "../../../catalog/tests/integration/catalog_support/mod.rs"]
mod catalog_support;
mod changes;
mod conflicts;
mod feed;
mod model;
mod view;
