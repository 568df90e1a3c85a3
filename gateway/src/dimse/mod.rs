//! The DIMSE protocol, used by modalities, PACS and workstations (`SPEC: PS3.7`, `SPEC: PS3.8`).
//!
//! [`pacsvault_dicom::pdu`] encodes the upper layer protocol, [`association`] exchanges messages,
//! and [`command`] encodes their command sets. [`server`] accepts associations, and [`connect`]
//! opens them. [`store`], [`find`], [`retrieve`] and [`commitment`] implement the services.

mod admission;
pub mod association;
pub mod command;
pub mod commitment;
pub mod connect;
pub mod find;
pub mod find_options;
mod fragments;
pub mod identifier;
mod move_batches;
pub mod retrieve;
pub mod server;
pub mod store;
