//! Integration tests of `pacsvault-service`.

mod founding;
mod scrub;
mod support;
mod sweep;
