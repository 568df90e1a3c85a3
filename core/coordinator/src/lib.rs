//! The write and read paths of the cluster. A coordinator runs in a gateway, in the CLI, or behind
//! a node's `Archive` endpoint.
//!
//! A write compresses the content, splits it into stripes, and encrypts and encodes each stripe.
//! It then sends every shard to a volume. Once the durable shards meet the profile's durability
//! requirement, it proposes a commit record to the catalog.
//!
//! A read looks up the commit record, fetches `k` shards of each stripe, and checks their headers
//! against the Merkle root in the record. It reconstructs any missing data shards, and decrypts
//! and decompresses the content.
//!
//! # Invariants
//!
//! - A write is acknowledged only after its shards are durable and the catalog has accepted its
//!   commit record, or has opened a pack that admits it. It is invisible until it is committed.
//! - The durability in a write's receipt is computed by the catalog state machine, never by this
//!   crate. A receipt that is requested later claims no more durability than the object has at that
//!   time.
//! - All transfers share a memory budget of [`Options::stripe_memory_bytes`]. A stalled client
//!   cannot keep that memory from other transfers.
//! - A coordinator reads its own writes. A lookup sees all of its writes to that key, and a listing
//!   sees all that are committed. Writes by other coordinators may appear as late as on any replica,
//!   unless the caller requests `Linearizable`.
//! - A [`Download`] returns only bytes that were authenticated with the data key of the requested
//!   content. In addition, every shard header is checked against the Merkle root.
//! - Content and its descriptive metadata are encrypted before they leave this process. Without
//!   keys, content can be neither written nor read.
//!
//! Other crates provide networking and authentication (`transport`), durable shard storage
//! (`volume`) and the authoritative metadata (`catalog`).

mod catalog_client;
mod causes;
mod cluster;
mod cluster_state;
mod commit;
mod compressor;
mod coordinator;
mod decrypt;
mod encrypt;
mod evidence;
mod fetch;
mod get;
pub mod import;
pub mod isolation;
mod leader_watch;
mod member_reader;
mod memory;
mod open_packs;
mod operations;
mod options;
mod own_writes;
pub mod pack;
pub mod pack_format;
mod put;
mod read_back;
mod read_sequence;
mod read_share;
mod reencode;
mod request;
pub mod retry;
mod rewrap;
mod shards;
mod signer;
mod site_cache;
mod stripe;
mod stripe_part;
mod stripe_reader;
mod stripe_writer;
mod table_cache;
mod throttle;
mod verify;

pub use catalog_client::{CatalogResponse, unless_nearline};
pub use commit::CompletedWrite;
pub use coordinator::{Coordinator, rewrap_after_key_rotations};
pub use evidence::CheckedVersion;
pub use get::Download;
pub use leader_watch::LeaderWatch;
pub use operations::{OPERATION_WINDOW, Operation, OperationCounts, OperationTracker};
pub use options::Options;
pub use put::Upload;
pub use read_sequence::ReadSequence;
pub use reencode::Reencoder;
pub use request::{GetQuery, PutHeader};
pub use signer::ReceiptSigner;
pub use throttle::{Throttle, unthrottled};
pub use verify::{PackFindings, ShardCheck, ShardFinding};
