//! Handlers of the `Buckets` service: bucket listings and S3 access keys.

use pacsvault_authz::{GrantScope, Permission, certificate};
use pacsvault_catalog::{
    buckets::{self, listing},
    object_changes,
};
use pacsvault_model::{
    catalog::{Rejection, buckets::RESERVED_PREFIX},
    ids::{BucketName, ObjectScope, Tenant},
    wire::{InvalidField, parse_optional_text, parse_text, v1},
};
use pacsvault_ports::peer::{Class, ErrorCode, Method, RequestError, rejection_to_error};

use crate::{
    context::{Authorized, Permit, RequestContext},
    error::Error,
    nearline,
};

pub async fn list_buckets(
    context: &RequestContext<'_>,
    request: v1::ListBucketsRequest,
) -> Result<Authorized<v1::ListBucketsResponse>, Error> {
    if request.linearizable {
        context.node.wait_for_commits().await?;
    }
    let tenant = parse_optional_text::<Tenant>("tenant", &request.tenant)?;
    if let (Some(tenant), Some(bucket)) = (&tenant, parse_optional_text("bucket", &request.bucket)?)
    {
        let scope = ObjectScope::for_bucket(tenant, bucket);
        let permission = if request.require_write_access {
            Permission::STORE
        } else {
            Method::ListBuckets.permission()
        };
        let permit = context.require(permission, Some(&scope)).await?;
        let mut bucket_record = buckets::find(context.node.view()?.as_ref(), &scope)?;
        if bucket_record.is_none() && !request.linearizable {
            context.node.wait_for_commits().await?;
            bucket_record = buckets::find(context.node.view()?.as_ref(), &scope)?;
        }
        let response = v1::ListBucketsResponse {
            buckets: Vec::from_iter(bucket_record),
            ..v1::ListBucketsResponse::default()
        };
        return Ok(Authorized::new(permit, response));
    }
    let permit = context
        .require_for_filtered_results(Method::ListBuckets.permission())
        .await?;
    let Some(tenant) = tenant else {
        let all_tenants = context
            .node
            .scan(|view| Ok(listing::tenants(view)?))
            .await?;
        let tenants = all_tenants
            .iter()
            .filter(|tenant_name| {
                context.is_allowed(
                    Method::ListBuckets.permission(),
                    GrantScope::Tenant(tenant_name),
                )
            })
            .map(Tenant::to_string);
        let response = v1::ListBucketsResponse {
            tenants: tenants.collect(),
            time_millis: context.node.replica()?.catalog_time().0,
            ..v1::ListBucketsResponse::default()
        };
        return Ok(Authorized::new(permit, response));
    };
    let owned_tenant = tenant.clone();
    let mut page = context
        .node
        .scan(move |view| Ok(listing::buckets(view, &owned_tenant, &request.after)?))
        .await?;
    let is_visible = |name: BucketName| {
        context.is_allowed(
            Method::ListBuckets.permission(),
            GrantScope::Bucket(&tenant, &name),
        )
    };
    page.buckets
        .retain(|bucket| bucket.name.parse().is_ok_and(is_visible));
    if !page.buckets.is_empty() {
        context
            .record(context.describe_access("list", [ObjectScope::for_tenant(&tenant)]))
            .await?;
    }
    Ok(Authorized::new(permit, page))
}

pub async fn list_objects(
    context: &RequestContext<'_>,
    request: v1::ListObjectsRequest,
) -> Result<Authorized<v1::ListObjectsResponse>, Error> {
    let scope = parse_bucket_scope(&request.scope)?;
    let permission = if request.prefix.starts_with(RESERVED_PREFIX) {
        Permission::LIST_UPLOADS
    } else {
        Method::ListObjects.permission()
    };
    let online = Box::pin(nearline::check_listing(context, &scope, &request));
    let permit = authorize_listing(context, permission, &scope, online).await?;
    let page = context
        .node
        .scan(move |view| Ok(listing::objects(view, &scope, &request)?))
        .await?;
    Ok(Authorized::new(permit, page))
}

pub async fn list_changed_objects(
    context: &RequestContext<'_>,
    request: v1::ListChangedObjectsRequest,
) -> Result<Authorized<v1::ListChangedObjectsResponse>, Error> {
    let scope = parse_bucket_scope(&request.scope)?;
    let permission = Method::ListChangedObjects.permission();
    let online = Box::pin(nearline::require_online(context, [&scope]));
    let permit = authorize_listing(context, permission, &scope, online).await?;
    let cursor = (request.from_start || !request.cursor.is_empty()).then_some(request.cursor);
    let page = context
        .node
        .scan(move |view| Ok(object_changes::list(view, &scope, cursor.as_deref())?))
        .await?;
    Ok(Authorized::new(permit, page))
}

pub async fn list_uploads(
    context: &RequestContext<'_>,
    request: v1::ListUploadsRequest,
) -> Result<Authorized<v1::ListUploadsResponse>, Error> {
    let scope = parse_bucket_scope(&request.scope)?;
    let permit = authorize_listing(
        context,
        Method::ListUploads.permission(),
        &scope,
        std::future::ready(Ok(())),
    )
    .await?;
    let page = context
        .node
        .scan(move |view| Ok(listing::uploads(view, &scope, &request)?))
        .await?;
    Ok(Authorized::new(permit, page))
}

pub async fn get_access_key(
    context: &RequestContext<'_>,
    request: v1::GetAccessKeyRequest,
) -> Result<Authorized<v1::AccessKey>, Error> {
    certificate::check_access_key_lookup(&context.caller)?;
    let permit = context
        .require_for_filtered_results(Method::GetAccessKey.permission())
        .await?;
    let find_access_key = || context.node.policy().access_key(&request.id).cloned();
    if find_access_key().is_none() {
        context.node.confirm_with_leader().await?;
    }
    let is_served = |access_key: &v1::AccessKey| {
        access_key.tenant.parse().is_ok_and(|tenant_name| {
            context.is_allowed(
                Method::GetAccessKey.permission(),
                GrantScope::Tenant(&tenant_name),
            )
        })
    };
    let not_found = || {
        RequestError::new(
            Class::NotFound,
            ErrorCode::NotFound,
            "no access key with this ID exists in the tenants that this gateway serves",
        )
    };
    Ok(Authorized::new(
        permit,
        find_access_key().filter(is_served).ok_or_else(not_found)?,
    ))
}

pub fn encrypt_secret(
    context: &RequestContext<'_>,
    permit: Permit,
    request: v1::EncryptSecretRequest,
) -> Result<Authorized<v1::EncryptSecretResponse>, Error> {
    let tenant = parse_text("tenant", &request.tenant)?;
    let parts = &context.node.parts;
    let keyring = parts.keys.for_read()?;
    let encrypted_secret = keyring.encrypt_secret(&tenant, &request.id, &request.secret)?;
    Ok(Authorized::new(
        permit,
        v1::EncryptSecretResponse { encrypted_secret },
    ))
}

/// `online` fails if the listing needs content that is still nearline.
async fn authorize_listing(
    context: &RequestContext<'_>,
    permission: Permission,
    scope: &ObjectScope,
    online: impl Future<Output = Result<(), Error>>,
) -> Result<Permit, Error> {
    context.node.wait_for_commits().await?;
    let permit = context.require(permission, Some(scope)).await?;
    online.await?;
    if buckets::find(context.node.view()?.as_ref(), scope)?.is_none() {
        return Err(rejection_to_error(&Rejection::NotFound(format!("bucket {scope}"))).into());
    }
    context
        .record(context.describe_access(permission.action, [scope.clone()]))
        .await?;
    Ok(permit)
}

fn parse_bucket_scope(input: &str) -> Result<ObjectScope, InvalidField> {
    let scope: ObjectScope = parse_text("scope", input)?;
    if scope.bucket().is_some() {
        Ok(scope)
    } else {
        Err(InvalidField::new(
            "scope",
            "must have the form TENANT/@BUCKET",
        ))
    }
}
