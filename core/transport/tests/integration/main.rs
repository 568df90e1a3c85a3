//! Integration tests of `pacsvault-transport`.

mod admin;
mod archive;
mod authentication;
mod calls;
mod connection_limits;
mod schema;
mod support;
