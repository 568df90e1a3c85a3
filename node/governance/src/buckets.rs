//! Handlers of the `Buckets` service: bucket listings and S3 access keys.

use pacsvault_authz::{GrantScope, Permission, certificate};
use pacsvault_catalog::buckets::{self, listing};
use pacsvault_model::{
    catalog::{Rejection, buckets::RESERVED},
    ids::{BucketName, Extent, Tenant},
    wire::{Invalid, optional_text, text, v1},
};
use pacsvault_ports::peer::{Class, ErrorCode, Method, RequestError, rejected};

use crate::{
    context::{Authorized, Permit, RequestContext},
    error::Error,
};

pub async fn list_buckets(
    context: &RequestContext<'_>,
    request: v1::ListBucketsRequest,
) -> Result<Authorized<v1::ListBucketsResponse>, Error> {
    if request.linearizable {
        context.node.settled().await?;
    }
    let tenant = optional_text::<Tenant>("tenant", &request.tenant)?;
    if let (Some(tenant), Some(bucket)) = (&tenant, optional_text("bucket", &request.bucket)?) {
        let (extent, permission) = (
            Extent::of_bucket(tenant, bucket),
            if request.require_write_access { Permission::STORE } else { Method::ListBuckets.permission() },
        );
        let permit = context.require(permission, Some(&extent)).await?;
        let mut found = buckets::find(context.node.view()?.as_ref(), &extent)?;
        if found.is_none() && !request.linearizable {
            context.node.settled().await?;
            found = buckets::find(context.node.view()?.as_ref(), &extent)?;
        }
        let response = v1::ListBucketsResponse { buckets: Vec::from_iter(found), ..v1::ListBucketsResponse::default() };
        return Ok(Authorized::new(permit, response));
    }
    let permit = context.require_for_filtered_results(Method::ListBuckets.permission()).await?;
    let Some(tenant) = tenant else {
        let all = context.node.scan(|view| Ok(listing::tenants(view)?)).await?;
        let tenants = all
            .iter()
            .filter(|it| context.may(Method::ListBuckets.permission(), GrantScope::Tenant(it)))
            .map(Tenant::to_string);
        let response = v1::ListBucketsResponse { tenants: tenants.collect(), ..v1::ListBucketsResponse::default() };
        return Ok(Authorized::new(permit, response));
    };
    let owner = tenant.clone();
    let mut page = context.node.scan(move |view| Ok(listing::buckets(view, &owner, &request.after)?)).await?;
    let is_shown = |name: BucketName| context.may(Method::ListBuckets.permission(), GrantScope::Bucket(&tenant, &name));
    page.buckets.retain(|bucket| bucket.name.parse().is_ok_and(is_shown));
    Ok(Authorized::new(permit, page))
}

pub async fn list_objects(
    context: &RequestContext<'_>,
    request: v1::ListObjectsRequest,
) -> Result<Authorized<v1::ListObjectsResponse>, Error> {
    let extent = bucket_in(&request.scope)?;
    let permission =
        if request.prefix.starts_with(RESERVED) { Permission::LIST_UPLOADS } else { Method::ListObjects.permission() };
    let permit = authorize_listing(context, permission, &extent).await?;
    let page = context.node.scan(move |view| Ok(listing::objects(view, &extent, &request)?)).await?;
    Ok(Authorized::new(permit, page))
}

pub async fn list_uploads(
    context: &RequestContext<'_>,
    request: v1::ListUploadsRequest,
) -> Result<Authorized<v1::ListUploadsResponse>, Error> {
    let extent = bucket_in(&request.scope)?;
    let permit = authorize_listing(context, Method::ListUploads.permission(), &extent).await?;
    let page = context.node.scan(move |view| Ok(listing::uploads(view, &extent, &request)?)).await?;
    Ok(Authorized::new(permit, page))
}

pub async fn get_access_key(
    context: &RequestContext<'_>,
    request: v1::GetAccessKeyRequest,
) -> Result<Authorized<v1::AccessKey>, Error> {
    certificate::check_access_key_lookup(&context.caller)?;
    let permit = context.require_for_filtered_results(Method::FindKeyPair.permission()).await?;
    let find = || context.node.policy().key_pair(&request.id).cloned();
    if find().is_none() {
        context.node.confirm().await?;
    }
    let is_served = |pair: &v1::AccessKey| {
        pair.tenant.parse().is_ok_and(|it| context.may(Method::FindKeyPair.permission(), GrantScope::Tenant(&it)))
    };
    let none = || {
        RequestError::new(
            Class::NotFound,
            ErrorCode::NotFound,
            "no access key with this ID exists in the tenants that this gateway serves",
        )
    };
    Ok(Authorized::new(permit, find().filter(is_served).ok_or_else(none)?))
}

pub fn encrypt_secret(
    context: &RequestContext<'_>,
    permit: Permit,
    request: v1::EncryptSecretRequest,
) -> Result<Authorized<v1::EncryptSecretResponse>, Error> {
    let sealed_secret = context.node.parts.keys.to_read()?.seal_secret(&request.id, &request.secret);
    Ok(Authorized::new(permit, v1::EncryptSecretResponse { encrypted_secret: sealed_secret }))
}

async fn authorize_listing(
    context: &RequestContext<'_>,
    permission: Permission,
    extent: &Extent,
) -> Result<Permit, Error> {
    context.node.settled().await?;
    let permit = context.require(permission, Some(extent)).await?;
    if buckets::find(context.node.view()?.as_ref(), extent)?.is_none() {
        return Err(rejected(&Rejection::NotFound(format!("bucket {extent}"))).into());
    }
    context.record(context.accessed(permission.action, [extent.clone()])).await?;
    Ok(permit)
}

fn bucket_in(extent: &str) -> Result<Extent, Invalid> {
    let extent: Extent = text("scope", extent)?;
    if extent.bucket().is_some() { Ok(extent) } else { Err(Invalid::new("scope", "must have the form TENANT/@BUCKET")) }
}
