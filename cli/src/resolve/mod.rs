//! Resolves the names in command-line arguments to the items that they identify.

pub mod cluster;
pub mod object;
