//! Integration tests of `pacsvault-cli`.

mod admin;
mod cli;
