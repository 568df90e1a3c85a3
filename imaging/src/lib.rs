//! The DICOM service behind every entry point. The gateway and the direct client run it in their own
//! process, and a node runs it for the public gRPC API.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`accept`] | The way in: validate an instance, assign its issuer, apply a rejection note, and store it |
//! | [`open`] | The way out: list a study, and read its files in the outgoing view |
//! | [`commitment`] | Decide whether a sender may delete its copy of an instance |
//! | [`identity`] | Reject, reinstate and move the stored instances of a study |
//! | [`storage`] | The stored objects, without any DICOM rule |

pub mod accept;
pub mod commitment;
pub mod identity;
pub mod open;
pub mod query_keys;
pub mod storage;
pub mod upload;
