//! The tools of the `pacsvault` command that no other program uses: the load generators, the
//! development cluster and the sizing estimate.

pub mod bench;
pub mod dev;
pub mod sizing;
