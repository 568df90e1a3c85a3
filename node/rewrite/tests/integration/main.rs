//! Tests of the rewrite engine with a real catalog and real coordinators, in virtual time.

#[path = "../../../catalog/tests/integration/catalog_support/mod.rs"]
mod catalog;
mod cluster;
mod service;
#[path = "../../../../core/coordinator/tests/integration/support/virtual_time.rs"]
mod virtual_time;
