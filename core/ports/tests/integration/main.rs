//! Integration tests of the ports crate.

mod rpc_table;
