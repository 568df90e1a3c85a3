//! Integration tests of `pacsvault-node`.

mod storage_suite;
