//! The deterministic core of pacsvault: identifiers, cluster layout, durability analysis, erasure
//! coding, Merkle proofs and the types of the catalog.
//!
//! # Invariants
//!
//! No code in this crate awaits, reads a clock, generates random numbers or performs I/O. The same
//! inputs produce the same outputs on every machine, so replicas agree and entire clusters can be
//! simulated.
//!
//! # Modules
//!
//! - Basic types: [`ids`], [`origin`], [`limits`] and [`batch`].
//! - Data placement and integrity: [`layout`], [`codec`], [`checksum`], [`merkle`], [`encryption`],
//!   [`interleave`], [`shard`] and [`health`].
//! - Replicated metadata: [`catalog`], [`config`], [`policy`], [`documents`], [`audit`] and
//!   [`receipt`].
//! - What other systems see of a study: [`study_view`].
//! - Serialization and formatting: [`wire`] and [`text`].
//! - Diagnostics: [`codes`] defines the error codes, and [`probe`] defines the simulator's coverage
//!   probes.

pub mod audit;
pub mod batch;
pub mod catalog;
pub mod checksum;
pub mod codec;
pub mod codes;
pub mod config;
pub mod documents;
mod encoding;
pub mod encryption;
mod error;
pub mod health;
pub mod ids;
pub mod interleave;
pub mod join;
pub mod layout;
pub mod limits;
pub mod merkle;
pub mod networks;
pub mod origin;
pub mod policy;
pub mod probe;
pub mod receipt;
pub mod samples;
pub mod shard;
pub mod sign_in;
pub mod site_cache;
pub mod study_view;
pub mod text;
pub mod wire;

pub use catalog::pack;
pub use pacsvault_proto::units;
