//! Integration tests of `pacsvault-service`.

mod gc;
mod membership;
mod scrub;
mod support;
