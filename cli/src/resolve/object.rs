//! Resolves arguments that name an object, a study or a bucket.

use std::str::FromStr;

use pacsvault_client::{Client, listing::list_all};
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{self, Extent, ObjectKey, Tenant},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError, Scope};

use crate::failure::Failure;

/// Reads `tenant/study/…` or `tenant/@bucket/…`; the tenant may be left out.
pub fn parse_key(text: &str, tenant: &Tenant) -> Result<ObjectKey, Failure> {
    let key = text.parse().or_else(|error| format!("{tenant}/{text}").parse().map_err(|_| error));
    key.map_err(|error| {
        Failure::usage(format!("{error}"))
            .hint("run `pacsvault ls STUDY` to list object keys; specify an S3 object as @BUCKET/KEY")
    })
}

/// What a text names: a study, `@bucket` or `@bucket/folder/`, else one object, whose tenant may be left out.
pub fn named(text: &str, tenant: &Tenant) -> Result<Result<ObjectKey, Scope>, Failure> {
    let folder = text.starts_with('@') && text.ends_with('/');
    if folder || !text.contains('/') { collection(text).map(Err) } else { parse_key(text, tenant).map(Ok) }
}

/// A study, `@bucket`, or `@bucket/beginning` of names.
pub fn collection(text: &str) -> Result<Scope, Failure> {
    let Some(text) = text.strip_prefix('@') else {
        return id(text)
            .map(Scope::Study)
            .map_err(|failure| failure.hint("specify a study by its Study Instance UID, or a bucket as @BUCKET"));
    };
    let (bucket, prefix) = text.split_once('/').unwrap_or((text, ""));
    Ok(Scope::Bucket { bucket: id(bucket)?, prefix: prefix.to_owned() })
}

fn id<T: FromStr<Err = ids::Error>>(text: &str) -> Result<T, Failure> {
    text.parse()
        .map_err(|error| Failure::usage(format!("{error}")).hint("run `pacsvault ls` to list studies and buckets"))
}

/// All that is stored in a study or bucket: at least one object.
pub async fn all_of(client: &Client, (name, scope): (&str, &Scope)) -> Result<Vec<CommittedVersion>, Failure> {
    let found = list_all(client, scope).await?.instances;
    if found.is_empty() { Err(nothing_in(name)) } else { Ok(found) }
}

pub fn nothing_in(place: &str) -> Failure {
    RequestError::new(Class::NotFound, ErrorCode::NotFound, format!("no objects found in {place}")).into()
}

/// `STUDY` or `@BUCKET`, of the client's tenant unless another stands in front.
pub fn extent(client: &Client, name: &str) -> Result<Extent, Failure> {
    let whole = if name.contains('/') { name.to_owned() } else { format!("{}/{name}", client.config().tenant) };
    whole
        .parse()
        .map_err(|error| Failure::usage(format!("{error}")).hint("run `pacsvault ls` to list studies and buckets"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::Exit;

    #[test]
    fn keys_may_leave_out_the_tenant() {
        let tenant: Tenant = "main".parse().expect("a tenant");
        for (text, full) in [
            ("1.2/1.3/1.4", "main/1.2/1.3/1.4"),
            ("east/1.2/1.3/1.4", "east/1.2/1.3/1.4"),
            ("1.2/@/a.pdf", "main/1.2/@/a.pdf"),
            ("@backups/a/b", "main/@backups/a/b"),
            ("east/@backups/a", "east/@backups/a"),
        ] {
            assert_eq!(parse_key(text, &tenant).expect("valid").to_string(), full);
        }
        assert_eq!(parse_key("1.2", &tenant).expect_err("refused").exit, Exit::Usage);
        assert!(named("@backups/a", &tenant).expect("valid").is_ok());
        for (text, beginning) in [("@backups", ""), ("@backups/", ""), ("@backups/a/", "a/")] {
            let scope = named(text, &tenant).expect("valid").expect_err("many objects");
            assert!(matches!(scope, Scope::Bucket { prefix, .. } if prefix == beginning));
        }
    }
}
