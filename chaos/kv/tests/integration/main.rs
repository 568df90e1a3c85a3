//! Integration tests of `pacsvault-simkv`.

mod simkv;
