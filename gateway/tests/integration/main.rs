//! Integration tests of `pacsvault-gateway`.

mod zip;
