//! Integration tests of `pacsvault-consensus`.

mod autopilot;
mod cluster;
mod crash_points;
mod detection;
mod history;
mod power_loss;
mod replacement;
mod rescue;
mod storage;
mod support;
