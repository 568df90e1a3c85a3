//! Integration tests of the authorization rules.

mod access_keys;
mod commands;
mod policy;
