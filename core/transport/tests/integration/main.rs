//! Integration tests of `pacsvault-transport`.

mod admin;
mod archive;
mod authentication;
mod call_limits;
mod calls;
mod connection_limits;
mod schema;
mod slow_links;
mod support;
