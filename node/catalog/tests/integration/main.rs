//! Integration tests of `pacsvault-catalog`.

mod catalog_buckets;
mod catalog_golden;
mod catalog_govern;
mod catalog_healing;
mod catalog_keys;
mod catalog_model;
mod catalog_now;
mod catalog_past;
mod catalog_recovery;
mod catalog_reports;
mod catalog_rules;
mod catalog_share;
mod catalog_staged;
mod catalog_support;
mod catalog_tier;
