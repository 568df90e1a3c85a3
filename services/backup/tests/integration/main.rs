//! Integration tests of `pacsvault-backup`.

mod paths;
mod pruning;
