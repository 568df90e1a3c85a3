//! The S3 API (`SPEC: Amazon S3 API Reference`). The `s3s` crate parses requests, verifies
//! signatures and serializes responses.
//!
//! The modules form four layers. Each layer uses only itself and the layers after it.
//!
//! - HTTP: `server` accepts requests with the help of `chunked`, `normalize` and `compat`, and
//!   `operations` dispatches them.
//! - Operations: `buckets`, `acl`, `cors`, `object_read`, `object_write`, `multipart`, `listing`,
//!   `delete`, `object_lock`, `tags` and `lifecycle`. [`lifecycle_worker`] expires objects in the
//!   background.
//! - Cluster access: `bucket_records`, `versions`, `content`, `conditions` and `retried_write`.
//! - Shared types: `context`, `auth`, [`signature`], `host`, `metadata`, `keep_alive`,
//!   `guarantees`, `version_order`, `error` and `values`.
//!
//! # Invariants
//!
//! - A write succeeds only after the cluster has returned its receipt, and only if its checksums
//!   were verified before it was committed.
//! - The cluster enforces roles and locks. The gateway checks them only to fail early or to select
//!   the error to return. The gateway converts a write condition to an expected version number,
//!   which the cluster checks when it commits the write.
//! - Reads and listings are linearizable across all gateways.

mod acl;
mod auth;
mod bucket_records;
mod buckets;
mod chunked;
mod compat;
mod conditions;
mod content;
mod context;
mod cors;
mod delete;
mod error;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod guarantees;
mod host;
mod keep_alive;
mod lifecycle;
pub mod lifecycle_worker;
mod listing;
mod memory;
mod metadata;
mod multipart;
mod normalize;
mod object_lock;
mod object_read;
mod object_write;
mod operations;
mod retried_write;
mod server;
pub mod signature;
mod tags;
mod values;
mod version_order;
mod versions;

pub use server::{S3Settings, serve};
