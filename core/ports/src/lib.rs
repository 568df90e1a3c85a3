//! Traits for the clock, tasks, disks, the metadata store and the network.
//!
//! The I/O traits (`Env`, `Disk`, `Kv` and `Peer`) have implementations for production and for the
//! simulator. This crate does not access a clock, a disk or a socket itself.
//!
//! # Invariants
//!
//! - The I/O traits are object safe and `Send + Sync`, so a process or simulated node can share an
//!   implementation through an `Arc`.
//! - Every operation that can take time is either async or runs under [`env::Env::run_blocking`].

pub mod auth_failures;
pub mod client_load;
pub mod client_network;
#[cfg(any(test, feature = "crash-injection"))]
pub mod crash;
pub mod disk;
pub mod env;
pub mod file_stream;
pub mod kv;
pub mod links;
pub mod peer;
pub mod retry;
pub mod stall;
pub mod task;
pub mod trace_context;
pub mod worker;

/// A boxed, sendable future: the return type of async methods of object-safe traits.
pub type BoxFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Crash points, which have no effect without the `crash-injection` feature.
#[cfg(not(any(test, feature = "crash-injection")))]
pub mod crash {
    /// Marks a crash point. Call this immediately before a step that a crash can interrupt.
    #[inline]
    pub fn point(_name: &'static str) {}

    /// Marks a place at which a test can cause a panic.
    #[inline]
    pub fn panic_point(_name: &str) {}
}
