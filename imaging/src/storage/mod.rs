//! Reads and writes stored objects, through the coordinator of this process or through a node.

mod archive;
pub mod content;
pub mod objects;
pub mod read;
pub mod source;
pub mod write;

pub use archive::Archive;
pub(crate) use archive::{as_certificate, without_client};
