//! Integration tests of `pacsvault-consensus`.

mod autopilot;
mod cluster;
mod crash_points;
mod crash_tags;
mod noticed;
mod rescue;
mod storage;
mod support;
