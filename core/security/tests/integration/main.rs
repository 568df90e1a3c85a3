//! Integration tests of `pacsvault-security`.

mod crash_points;
mod trust;
