//! Integration tests of `pacsvault-keys`.

mod packs;
mod providers;
mod tenants;
mod vectors;
