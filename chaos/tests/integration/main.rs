//! Integration tests of `pacsvault-chaos`.

mod executor;
mod governance;
mod groups;
mod restore;
mod seeds;
mod support;
mod tier;
