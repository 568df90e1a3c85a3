//! Integration tests of `pacsvault-chaos`.

mod executor;
mod governance;
mod raft_groups;
mod restore;
mod seeds;
mod support;
mod tiering;
