//! Administrative procedures that consist of several steps.
//!
//! The functions in this crate print nothing. They return results as values and report progress
//! through callbacks, and the `pacsvault` command formats both.

pub mod audit;
pub mod discovery;
pub mod drain;
pub mod error;
pub mod grants;
pub mod installation;
pub mod key_bundle;
pub mod keyring;
pub mod kubernetes;
pub mod redundancy;
pub mod retry;
pub mod rotation;
pub mod scrub;
pub mod security_check;
pub mod unreadable;
