//! The tools of the `pacsvault` command that no other program uses: the load generators and the
//! development cluster.

pub mod bench;
pub mod dev;
