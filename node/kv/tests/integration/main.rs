//! Integration tests of `pacsvault-kv`.

mod crash_points;
mod differential;
mod kill;
mod rewrite;
