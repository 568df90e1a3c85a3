//! Dispatches each S3 operation to its handler.

use std::sync::Arc;

use pacsvault_client::Client;
use pacsvault_model::config::ClusterConfig;
use pacsvault_model::policy::access_keys::access_key_subject;
use pacsvault_ports::trace_context::{Actor, TraceContext};
use s3s::{S3, S3Request, S3Response, S3Result, dto, s3_error};
use tokio::sync::watch;

use crate::{
    acl,
    auth::Credential,
    buckets,
    context::RequestContext,
    cors, delete, guarantees, lifecycle, listing,
    memory::{self, BodyState},
    multipart, object_lock, object_read, object_write, tags,
};

/// The implementation of the S3 API that `s3s` calls.
pub struct Operations {
    pub client: Client,
    pub config: watch::Receiver<Arc<ClusterConfig>>,
}

/// Implements each listed operation by calling its handler. `s3s` rejects all others with
/// `NotImplemented`.
macro_rules! operations {
    ($($module:ident::$name:ident($input:ident $(, $setting:ident)?) -> $output:ident;)*) => {
        #[async_trait::async_trait]
        impl S3 for Operations {
            $(async fn $name(&self, request: S3Request<dto::$input>) -> S3Result<S3Response<dto::$output>> {
                let (context, trace) = self.context(&request, stringify!($name))?;
                memory::reserve_for_operation(stringify!($name)).await?;
                $(let $setting = self.config.borrow().s3.$setting.clone();)?
                trace.attach($module::$name(&context, request.input $(, &$setting)?)).await.map(S3Response::new)
            })*

            async fn head_object(&self, request: S3Request<dto::HeadObjectInput>) -> S3Result<S3Response<dto::HeadObjectOutput>> {
                let (context, trace) = self.context(&request, "head_object")?;
                trace.attach(object_read::head_object(&context, request.input)).await
            }

            async fn list_object_versions(&self, request: S3Request<dto::ListObjectVersionsInput>) -> S3Result<S3Response<dto::ListObjectVersionsOutput>> {
                let (context, trace) = self.context(&request, "list_object_versions")?;
                memory::reserve_for_operation("list_object_versions").await?;
                trace.attach(listing::list_object_versions(&context, request.input)).await
            }
        }
    };
}

operations! {
    buckets::list_buckets(ListBucketsInput, region) -> ListBucketsOutput;
    buckets::create_bucket(CreateBucketInput) -> CreateBucketOutput;
    buckets::head_bucket(HeadBucketInput, region) -> HeadBucketOutput;
    buckets::delete_bucket(DeleteBucketInput) -> DeleteBucketOutput;
    buckets::get_bucket_location(GetBucketLocationInput, region) -> GetBucketLocationOutput;
    buckets::get_bucket_versioning(GetBucketVersioningInput) -> GetBucketVersioningOutput;
    buckets::put_bucket_versioning(PutBucketVersioningInput) -> PutBucketVersioningOutput;
    buckets::get_bucket_tagging(GetBucketTaggingInput) -> GetBucketTaggingOutput;
    buckets::put_bucket_tagging(PutBucketTaggingInput) -> PutBucketTaggingOutput;
    buckets::delete_bucket_tagging(DeleteBucketTaggingInput) -> DeleteBucketTaggingOutput;
    buckets::get_bucket_encryption(GetBucketEncryptionInput) -> GetBucketEncryptionOutput;
    buckets::put_bucket_encryption(PutBucketEncryptionInput) -> PutBucketEncryptionOutput;
    buckets::get_bucket_policy(GetBucketPolicyInput) -> GetBucketPolicyOutput;
    acl::get_bucket_acl(GetBucketAclInput) -> GetBucketAclOutput;
    acl::put_bucket_acl(PutBucketAclInput) -> PutBucketAclOutput;
    acl::get_object_acl(GetObjectAclInput) -> GetObjectAclOutput;
    acl::put_object_acl(PutObjectAclInput) -> PutObjectAclOutput;
    cors::get_bucket_cors(GetBucketCorsInput) -> GetBucketCorsOutput;
    cors::put_bucket_cors(PutBucketCorsInput) -> PutBucketCorsOutput;
    cors::delete_bucket_cors(DeleteBucketCorsInput) -> DeleteBucketCorsOutput;
    lifecycle::get_bucket_lifecycle_configuration(GetBucketLifecycleConfigurationInput) -> GetBucketLifecycleConfigurationOutput;
    lifecycle::put_bucket_lifecycle_configuration(PutBucketLifecycleConfigurationInput) -> PutBucketLifecycleConfigurationOutput;
    lifecycle::delete_bucket_lifecycle(DeleteBucketLifecycleInput) -> DeleteBucketLifecycleOutput;
    listing::list_objects(ListObjectsInput) -> ListObjectsOutput;
    listing::list_objects_v2(ListObjectsV2Input) -> ListObjectsV2Output;
    object_read::get_object(GetObjectInput) -> GetObjectOutput;
    object_read::get_object_attributes(GetObjectAttributesInput) -> GetObjectAttributesOutput;
    object_write::put_object(PutObjectInput) -> PutObjectOutput;
    object_write::copy_object(CopyObjectInput) -> CopyObjectOutput;
    delete::delete_object(DeleteObjectInput) -> DeleteObjectOutput;
    delete::delete_objects(DeleteObjectsInput) -> DeleteObjectsOutput;
    multipart::create_multipart_upload(CreateMultipartUploadInput) -> CreateMultipartUploadOutput;
    multipart::upload_part(UploadPartInput) -> UploadPartOutput;
    multipart::upload_part_copy(UploadPartCopyInput) -> UploadPartCopyOutput;
    multipart::complete_multipart_upload(CompleteMultipartUploadInput) -> CompleteMultipartUploadOutput;
    multipart::abort_multipart_upload(AbortMultipartUploadInput) -> AbortMultipartUploadOutput;
    multipart::list_parts(ListPartsInput) -> ListPartsOutput;
    multipart::list_multipart_uploads(ListMultipartUploadsInput) -> ListMultipartUploadsOutput;
    tags::get_object_tagging(GetObjectTaggingInput) -> GetObjectTaggingOutput;
    tags::put_object_tagging(PutObjectTaggingInput) -> PutObjectTaggingOutput;
    tags::delete_object_tagging(DeleteObjectTaggingInput) -> DeleteObjectTaggingOutput;
    object_lock::get_object_lock_configuration(GetObjectLockConfigurationInput) -> GetObjectLockConfigurationOutput;
    object_lock::put_object_lock_configuration(PutObjectLockConfigurationInput) -> PutObjectLockConfigurationOutput;
    object_lock::get_object_retention(GetObjectRetentionInput) -> GetObjectRetentionOutput;
    object_lock::put_object_retention(PutObjectRetentionInput) -> PutObjectRetentionOutput;
    object_lock::get_object_legal_hold(GetObjectLegalHoldInput) -> GetObjectLegalHoldOutput;
    object_lock::put_object_legal_hold(PutObjectLegalHoldInput) -> PutObjectLegalHoldOutput;
}

impl Operations {
    /// Returns the context of an authenticated request, and the trace context that identifies its
    /// caller to the cluster. Fails if the request asks for a guarantee that is not met.
    fn context<T>(
        &self,
        request: &S3Request<T>,
        operation: &str,
    ) -> S3Result<(RequestContext, TraceContext)> {
        let caller: &Arc<Credential> = request
            .extensions
            .get()
            .ok_or_else(|| s3_error!(AccessDenied))?;
        guarantees::check_supported(&request.headers)?;
        if let Some(body) = request.extensions.get::<Arc<BodyState>>() {
            let document = body.begin_streaming();
            guarantees::verify_document(operation, &request.headers, &document)?;
        }
        let trace = TraceContext::current().with_actor(Some(Actor {
            client: access_key_subject(&caller.access_key),
            client_endpoint: request.extensions.get().copied().unwrap_or_default(),
            ..Actor::default()
        }));
        Ok((
            RequestContext::new(self.client.clone(), caller.clone(), request),
            trace,
        ))
    }
}
