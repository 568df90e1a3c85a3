//! Integration tests of `pacsvault-client`.

mod via_node;
