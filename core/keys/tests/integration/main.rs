//! Integration tests of `pacsvault-keys`.

mod providers;
mod vectors;
