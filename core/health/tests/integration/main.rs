//! Tests the health checks with constructed evidence, and the probes in virtual time.

mod checks;
mod probes;
mod virtual_time;
