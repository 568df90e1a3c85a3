//! The coordinator: the write and the read path, wherever they stand: in a gateway, in the command line, or in a
//! node's `Archive` endpoint.
//!
//! A write: hash, cut into stripes, encrypt, encode, place, send every shard to its volume, and when the persisted set
//! survives what the profile's contract names, propose the CommitRecord. A read: look up, fetch `k` shards, prove them
//! against the root in the catalog, decode around what is missing, decrypt.
//!
//! **Invariants.**
//! - A write is reported as stored only when its shards are durable and `apply` has accepted its seal; until then it is invisible.
//! - What a receipt claims was decided by `apply`, never by this crate; one fetched later claims no more than holds then.
//! - Memory is bounded: [`Options::stripe_memory_bytes`] for all transfers together; no client that pauses keeps it from
//!   others.
//! - A coordinator reads its own writes: a lookup of a key sees all it wrote under that key, a listing all it wrote. What
//!   others wrote it may see as late as any replica does, unless it asks for `Linearizable`.
//! - No byte leaves a [`Download`] before the shard it came from was proven (whole shards: Merkle root; parts: CRC32C), and
//!   before it was opened with the key of this very content.
//! - Content and what describes it are encrypted before they leave this process. Without keys nothing is written or read.
//!
//! Left to others: transport and trust (`transport`), durability (`volume`), truth (`catalog`).

mod ask;
mod cluster;
mod cluster_state;
mod commit;
pub mod compress;
mod coordinator;
mod distance;
mod fetch;
mod form;
mod get;
mod memory;
mod opener;
mod options;
mod own;
mod pace;
mod put;
mod reencode;
pub mod repeat;
mod request;
mod rewrap;
mod router;
mod shards;
mod stripe;
mod suspects;
mod verify;

pub use commit::{ReceiptSigner, Stored};
pub use coordinator::{Coordinator, follow_rotation};
pub use form::Packing;
pub use get::Download;
pub use options::Options;
pub use pace::{Pace, at_once};
pub use put::Upload;
pub use reencode::Recoded;
pub use request::{GetQuery, PutHeader};
pub use router::Router;
pub use verify::{ShardCheck, ShardFinding};
