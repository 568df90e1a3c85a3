//! A volume that stores each shard as one object in an S3-compatible bucket.
//!
//! The volume keeps no state on its node. Its ID, its index and its small state files all come from
//! the bucket, so another node can take it over. `docs/adr/0029-object-storage.md` explains the
//! design.
//!
//! # Invariants
//!
//! - A `DurableShard` is returned only after the provider has confirmed the upload of the complete
//!   object. Nothing is buffered, and an upload is atomic, so a crash of the node leaves either the
//!   complete object or none.
//! - The provider receives only ciphertext, and names that consist of shard IDs.
//! - Data is returned only after its checksums, which are encrypted and authenticated, have been
//!   verified.
//! - A shard is reported as missing or corrupt only on the basis of a response from the bucket. A
//!   failed request, or a bucket that no longer contains the volume, is never reported as damage.
//!
//! # Modules
//!
//! | Module | Responsibility |
//! |---|---|
//! | `volume` | Implements `ShardVolume`, and monitors the access to the bucket |
//! | `identity` | Determines which volume a bucket contains |
//! | `index` | Lists the shards, and merges listings of the bucket with concurrent writes |
//! | `budget` | Limits the egress of scrubbing and repair |
//! | `client` | Adds timeouts, retries and metrics to requests |
//! | `condition` | Turns failures into the state of the volume and into warnings |
//! | `format` | Defines the names and contents of the objects |
//! | `store` | The interface to a bucket |

mod budget;
mod client;
mod condition;
mod format;
mod identity;
mod index;
mod options;
mod store;
#[cfg(test)]
mod tests;
mod volume;

pub use options::Options;
pub use store::{Failure, FailureKind, ObjectInfo, ObjectStore};
pub use volume::ObjectVolume;
