//! The bucket and object ACL operations.
//!
//! Only access keys grant access. Every ACL therefore reads as `private`, and no other ACL can be
//! set.

use s3s::{S3Error, S3Result, dto, s3_error};

use crate::{bucket_records, context::RequestContext, versions};

/// Returns whether a canned ACL and the `x-amz-grant-*` headers of a request grant rights only to
/// the owner.
pub fn is_private(canned: Option<&str>, grants: &[&Option<String>]) -> bool {
    matches!(canned, None | Some("private" | "bucket-owner-full-control"))
        && grants.iter().all(|grant| grant.is_none())
}

/// Rejects a request whose ACL is not private.
macro_rules! check_private {
    ($input:expr) => {{
        let grants = [
            &$input.grant_full_control,
            &$input.grant_read,
            &$input.grant_read_acp,
            &$input.grant_write,
            &$input.grant_write_acp,
        ];
        if $crate::acl::is_private($input.acl.as_ref().map(|acl| acl.as_str()), &grants) {
            Ok(())
        } else {
            Err($crate::acl::unsupported_acl_error())
        }
    }};
}
pub(crate) use check_private;

pub fn unsupported_acl_error() -> S3Error {
    s3_error!(
        NotImplemented,
        "only the private ACL is supported; grant access with `pacsvault access key grant`"
    )
}

/// Returns the only supported ACL: full control for the owner.
fn owner_grants(context: &RequestContext) -> Vec<dto::Grant> {
    let dto::Owner { display_name, id } = context.owner();
    let type_ = dto::Type::from_static(dto::Type::CANONICAL_USER);
    let grantee = Some(dto::Grantee {
        display_name,
        id,
        type_,
        email_address: None,
        uri: None,
    });
    vec![dto::Grant {
        grantee,
        permission: Some(dto::Permission::from_static(dto::Permission::FULL_CONTROL)),
    }]
}

/// Rejects a policy that grants rights to anyone but the owner.
fn check_grants(
    context: &RequestContext,
    policy: Option<dto::AccessControlPolicy>,
) -> S3Result<()> {
    let is_owner = |grant: &dto::Grant| {
        grant
            .grantee
            .as_ref()
            .is_some_and(|grantee| grantee.id == context.owner().id)
    };
    if policy
        .and_then(|policy| policy.grants)
        .iter()
        .flatten()
        .all(is_owner)
    {
        Ok(())
    } else {
        Err(unsupported_acl_error())
    }
}

pub async fn get_bucket_acl(
    context: &RequestContext,
    input: dto::GetBucketAclInput,
) -> S3Result<dto::GetBucketAclOutput> {
    bucket_records::get(context, &input.bucket).await?;
    Ok(dto::GetBucketAclOutput {
        grants: Some(owner_grants(context)),
        owner: Some(context.owner()),
    })
}

pub async fn put_bucket_acl(
    context: &RequestContext,
    input: dto::PutBucketAclInput,
) -> S3Result<dto::PutBucketAclOutput> {
    bucket_records::get(context, &input.bucket).await?;
    check_private!(input)?;
    check_grants(context, input.access_control_policy).map(|()| Default::default())
}

pub async fn get_object_acl(
    context: &RequestContext,
    input: dto::GetObjectAclInput,
) -> S3Result<dto::GetObjectAclOutput> {
    versions::find_object(
        context,
        &input.bucket,
        &input.key,
        input.version_id.as_deref(),
    )
    .await?;
    Ok(dto::GetObjectAclOutput {
        grants: Some(owner_grants(context)),
        owner: Some(context.owner()),
        ..Default::default()
    })
}

pub async fn put_object_acl(
    context: &RequestContext,
    input: dto::PutObjectAclInput,
) -> S3Result<dto::PutObjectAclOutput> {
    versions::find_object(
        context,
        &input.bucket,
        &input.key,
        input.version_id.as_deref(),
    )
    .await?;
    check_private!(input)?;
    check_grants(context, input.access_control_policy).map(|()| Default::default())
}
