//! Integration tests of `pacsvault-coordinator`.

mod copy;
mod encryption;
mod failover;
mod moves;
mod paths;
mod pauses;
mod retier;
mod support;
