//! The DIMSE protocol, used by modalities, PACS and workstations (`SPEC: PS3.7`, `SPEC: PS3.8`).
//!
//! [`pacsvault_dimse`] opens associations and exchanges messages. [`server`] accepts associations.
//! [`store`], [`find`], `retrieve` and [`commitment`] implement the services.

mod admission;
pub mod commitment;
pub mod find;
pub mod identifier;
mod move_batches;
pub mod repository_query;
pub(crate) mod retrieve;
pub mod server;
pub mod store;
