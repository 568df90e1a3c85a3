//! Integration tests of `pacsvault-simdisk`.

mod simkv;
