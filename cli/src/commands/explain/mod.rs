//! The `explain` command, which documents an error code, or shows what prevents the deletion of a
//! study, bucket or object.

mod error_code;
mod scope;

use crate::{context::Context, failure::Failure};

pub async fn run(context: &Context, subject: Option<String>) -> Result<(), Failure> {
    match subject {
        // Error codes contain none of these characters. A UID contains `.`, a bucket is written as
        // `@NAME`, and an object key contains `/`.
        Some(name) if name.contains(['.', '/', '@']) => scope::run(context, &name).await,
        subject => error_code::run(context.out, subject.as_deref()),
    }
}
