//! The `explain` command.

mod error_code;
mod scope;

use crate::{context::Context, failure::Failure};

pub async fn run(context: &Context, subject: Option<String>) -> Result<(), Failure> {
    match subject {
        // Error codes contain none of these characters, and every UID, bucket and key contains one of them.
        Some(name) if name.contains(['.', '/', '@']) => scope::run(context, &name).await,
        subject => error_code::run(context.out, subject.as_deref()),
    }
}
