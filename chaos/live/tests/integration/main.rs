//! Integration tests of `pacsvault-chaos-live`.

mod interrupted;
mod isolated_site;
mod net;
mod net_cluster;
mod smoke;
