//! Integration tests of `pacsvault-chaos`.

mod erasure;
mod executor;
mod feed;
mod governance;
mod health;
mod isolation;
mod jobs;
mod object_storage;
mod open_packs;
mod packing;
mod restore;
mod rewind;
mod scale;
mod seeds;
mod self_healing;
mod support;
mod tiering;
