//! Plans, runs and reports jobs. [`pacsvault_catalog::jobs`] stores them and executes their commands.
//!
//! Any node with the keys can plan a job. The client shows the plan and submits its steps to the leader.
//! Nothing relies on the plan being unmodified or recent, because each step needs its own permission and
//! is checked when it is executed.

pub mod plan;
mod restore;
pub mod runner;
mod send;
pub mod status;
