//! Resolves arguments that name an object, a study or a bucket.

use std::{fmt::Display, str::FromStr};

use pacsvault_client::{Client, listing::list_all};
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{ObjectKey, ObjectScope, Tenant},
};
use pacsvault_ports::peer::{Class, ErrorCode, ListScope, RequestError};

use crate::failure::Failure;

/// Parses a key of the form `tenant/study/…` or `tenant/@bucket/…`. If the tenant is omitted,
/// `tenant` is used.
pub fn parse_key(text: &str, tenant: &Tenant) -> Result<ObjectKey, Failure> {
    let key = text
        .parse()
        .or_else(|error| format!("{tenant}/{text}").parse().map_err(|_| error));
    key.map_err(|error| {
        Failure::usage(format!("{error}")).with_hint(
            "run `pacsvault ls STUDY` to list object keys; specify an S3 object as @BUCKET/KEY",
        )
    })
}

/// The objects that a command-line argument selects.
pub enum Selection {
    Object(ObjectKey),
    /// All objects in a study, in a bucket, or under a prefix in a bucket.
    Collection(ListScope),
}

/// Parses a study UID, `@bucket` or `@bucket/prefix/` as a collection, and any other text as an
/// object key.
pub fn parse_selection(text: &str, tenant: &Tenant) -> Result<Selection, Failure> {
    let is_prefix = text.starts_with('@') && text.ends_with('/');
    if is_prefix || !text.contains('/') {
        parse_collection(text).map(Selection::Collection)
    } else {
        parse_key(text, tenant).map(Selection::Object)
    }
}

/// Parses a study UID, `@bucket` or `@bucket/prefix`.
pub fn parse_collection(text: &str) -> Result<ListScope, Failure> {
    let Some(text) = text.strip_prefix('@') else {
        return parse_id(text).map(ListScope::Study).map_err(|failure| {
            failure.with_hint("specify a study by its Study Instance UID, or a bucket as @BUCKET")
        });
    };
    let (bucket, prefix) = text.split_once('/').unwrap_or((text, ""));
    Ok(ListScope::Bucket {
        bucket: parse_id(bucket)?,
        prefix: prefix.to_owned(),
    })
}

fn parse_id<T: FromStr<Err: Display>>(text: &str) -> Result<T, Failure> {
    text.parse().map_err(|error| {
        Failure::usage(format!("{error}"))
            .with_hint("run `pacsvault ls` to list studies and buckets")
    })
}

/// Lists the objects in a study or bucket. Fails if there are none; `name` identifies the
/// collection in that error.
pub async fn list_nonempty(
    client: &Client,
    name: &str,
    scope: &ListScope,
) -> Result<Vec<CommittedVersion>, Failure> {
    let versions = list_all(client, scope).await?.versions;
    if versions.is_empty() {
        Err(no_objects_failure(name))
    } else {
        Ok(versions)
    }
}

pub fn no_objects_failure(name: &str) -> Failure {
    RequestError::new(
        Class::NotFound,
        ErrorCode::NotFound,
        format!("no objects found in {name}"),
    )
    .into()
}

/// Parses `STUDY` or `@BUCKET` with an optional `TENANT/` prefix. The default is the client's
/// tenant.
pub fn parse_scope(client: &Client, name: &str) -> Result<ObjectScope, Failure> {
    let qualified = if name.contains('/') {
        name.to_owned()
    } else {
        format!("{}/{name}", client.config().tenant)
    };
    qualified.parse().map_err(|error| {
        Failure::usage(format!("{error}"))
            .with_hint("run `pacsvault ls` to list studies and buckets")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::ExitStatus;

    #[test]
    fn key_defaults_to_the_configured_tenant() {
        let tenant: Tenant = "main".parse().expect("a tenant");
        for (text, expected) in [
            ("1.2/1.3/1.4", "main/1.2/1.3/1.4"),
            ("east/1.2/1.3/1.4", "east/1.2/1.3/1.4"),
            ("1.2/@/a.pdf", "main/1.2/@/a.pdf"),
            ("@backups/a/b", "main/@backups/a/b"),
            ("east/@backups/a", "east/@backups/a"),
        ] {
            assert_eq!(
                parse_key(text, &tenant).expect("valid").to_string(),
                expected
            );
        }
        assert_eq!(
            parse_key("1.2", &tenant)
                .expect_err("not an object key")
                .exit,
            ExitStatus::Usage
        );
    }

    #[test]
    fn bucket_path_selects_an_object_or_a_prefix() {
        let tenant: Tenant = "main".parse().expect("a tenant");
        assert!(matches!(
            parse_selection("@backups/a", &tenant).expect("valid"),
            Selection::Object(_)
        ));
        for (text, expected_prefix) in [("@backups", ""), ("@backups/", ""), ("@backups/a/", "a/")]
        {
            let Selection::Collection(scope) = parse_selection(text, &tenant).expect("valid")
            else {
                panic!("{text} must select a collection");
            };
            assert!(matches!(scope, ListScope::Bucket { prefix, .. } if prefix == expected_prefix));
        }
    }
}
