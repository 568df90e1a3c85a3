//! Integration tests of `pacsvault-coordinator`.

mod encryption;
mod failover;
mod isolation;
mod open_packs;
mod pack_format;
mod pack_verification;
mod packs;
mod read_sequence;
mod read_write;
mod reencode;
mod shard_moves;
mod site_preference;
mod slow_clients;
mod slow_links;
mod support;
