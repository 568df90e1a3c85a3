//! Integration tests of `pacsvault-transport`.

mod archive;
mod budgets;
mod calls;
mod healing;
mod schema;
mod support;
mod trust;
