//! Integration tests of `pacsvault-runtime`.

mod inject;
