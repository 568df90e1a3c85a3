//! The pure core of pacsvault: words, layout and survivability, erasure code, Merkle proofs, and the types of the catalog.
//!
//! **Invariants.** Nothing here awaits, reads a clock, draws randomness, opens a file or a socket. The same
//! inputs give the same outputs on every machine, so that whole clusters can be simulated and replicas agree.
//!
//! Modules, lower ones first: [`ids`], [`origin`], [`limits`], [`batch`] (words); [`layout`], [`codec`], [`checksum`], [`merkle`],
//! [`encryption`], [`shard`], [`health`], [`catalog`], [`receipt`] (what is decided); [`wire`] (how all of it is written); beside them
//! [`codes`] (errors and warnings, explained) and [`probe`] (marks for the simulator).

mod attribute;
pub mod audit;
pub mod batch;
pub mod catalog;
pub mod checksum;
pub mod codec;
pub mod codes;
pub mod documents;
mod encoding;
pub mod encryption;
mod error;
pub mod health;
pub mod ids;
pub mod layout;
pub mod limits;
pub mod merkle;
pub mod origin;
pub mod policy;
pub mod probe;
pub mod receipt;
pub mod shard;
pub mod text;
pub mod wire;
