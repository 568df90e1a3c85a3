//! Integration tests of `pacsvault-coordinator`.

mod encryption;
mod failover;
mod read_write;
mod reencode;
mod shard_moves;
mod slow_clients;
mod support;
mod tiering;
