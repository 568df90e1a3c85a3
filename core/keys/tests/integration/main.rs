//! Integration tests of `pacsvault-keys`.

mod providers;
mod tenants;
mod vectors;
