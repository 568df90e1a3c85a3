//! Integration tests of the ports crate.

mod access_matrix;
mod rpc_table;
