//! DIMSE associations and messages (`SPEC: PS3.7`, `SPEC: PS3.8`), for the gateway and for the
//! client of other archives.
//!
//! [`pacsvault_dicom::pdu`] encodes the upper layer protocol. [`connect`] opens an association,
//! [`association`] exchanges messages, and [`command`] encodes their command sets.

pub mod association;
pub mod command;
pub mod connect;
pub mod find_options;
mod fragments;
