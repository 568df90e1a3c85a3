//! Integration tests of `pacsvault-chaos-live`.

mod interrupted;
mod net;
mod net_cluster;
mod smoke;
