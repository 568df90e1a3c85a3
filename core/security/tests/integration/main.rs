//! Integration tests of `pacsvault-security`.

mod certificates;
mod crash_points;
