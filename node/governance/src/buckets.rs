//! Answers the service `Buckets`, and says which roles the changes of buckets need.

use pacsvault_catalog::buckets::{self, listing};
use pacsvault_model::{
    catalog::{
        Rejection,
        buckets::{Kind, RESERVED},
    },
    cluster_version::BUCKETS_VERSION,
    ids::{BucketName, Extent, STUDIES, Tenant},
    origin::Principal,
    policy::{BACKUP, Need, Within},
    wire::{Invalid, optional_text, text, v1},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError, rejected};

use crate::{Error, denied, guard::Asking};

/// Whoever stores a part, or may abort its upload, must find it again.
const SEE_UPLOADS: Need = Need::of("list", &["reader", "writer", "curator", BACKUP]);

/// Whether it ends or overrides a lock. Like the release of a hold, that is never taken from a node.
pub(crate) fn loosens(kind: &Kind) -> bool {
    match kind {
        Kind::UpdateVersion(amend) => {
            amend.bypass_governance || amend.kind == Some(v1::update_version::Kind::LegalHold(false))
        }
        other => matches!(other, Kind::Delete(_)),
    }
}

/// What a change of a bucket needs.
pub(crate) fn needs(kind: &Kind) -> Vec<Need> {
    match kind {
        // Settings decide what is deleted later.
        Kind::Create(_) | Kind::Remove(_) | Kind::Versioning(_) | Kind::Lock(_) | Kind::Setting(_) => {
            vec![Need::DELETE.to("set-bucket")]
        }
        Kind::UpdateVersion(amend) => match amend.kind {
            Some(v1::update_version::Kind::LegalHold(false)) => vec![Need::DELETE.to("release")],
            _ if amend.bypass_governance => vec![Need::BYPASS_GOVERNANCE],
            _ => vec![Need::of("update-object", &["writer", "curator"])],
        },
        Kind::Delete(_) => vec![Need::DELETE, Need::BYPASS_GOVERNANCE],
        Kind::BeginUpload(_) => vec![Need::STORE],
        Kind::AbortUpload(_) => vec![Need::of("store", &["writer", "curator"])],
    }
}

/// Tells that a key pair may not, and what to do.
pub(crate) fn lacks(subject: &str, need: Need, bucket: &str) -> String {
    let (name, role) =
        (subject.split_once('/').map_or(subject, |(_, name)| name), need.roles.first().unwrap_or(&"reader"));
    let star = if bucket == STUDIES { " (wildcard grants do not include this bucket)" } else { "" };
    format!(
        "{subject} does not have the role {role} in bucket {bucket}{star}; an operator can grant it with `pacsvault \
         access-key grant {name} --bucket {bucket} --role {role}`"
    )
}

fn bucket_in(extent: &str) -> Result<Extent, Invalid> {
    let extent: Extent = text("scope", extent)?;
    if extent.bucket().is_some() { Ok(extent) } else { Err(Invalid::new("scope", "must have the form TENANT/@BUCKET")) }
}

impl Asking<'_> {
    /// Refuses until every node knows buckets.
    fn check_buckets(&self) -> Result<(), Error> {
        match self.governance.replica()?.layout().map_or(0, |layout| layout.format) {
            BUCKETS_VERSION.. => Ok(()),
            present => Err(rejected(&Rejection::UpgradePending { needed: BUCKETS_VERSION, present }).into()),
        }
    }

    pub(crate) async fn list_buckets(&self, asked: v1::ListBucketsRequest) -> Result<v1::ListBucketsResponse, Error> {
        if asked.linearizable {
            self.governance.settled().await?;
        }
        let tenant = optional_text::<Tenant>("tenant", &asked.tenant)?;
        if let (Some(tenant), Some(bucket)) = (&tenant, optional_text("bucket", &asked.bucket)?) {
            let (extent, need) = (
                Extent::of_bucket(tenant, bucket),
                if asked.require_write_access { Need::STORE } else { Need::STATUS },
            );
            self.require(need, Some(&extent)).await?;
            let mut found = buckets::find(self.governance.view()?.as_ref(), &extent)?;
            if found.is_none() && !asked.linearizable {
                self.governance.settled().await?;
                found = buckets::find(self.governance.view()?.as_ref(), &extent)?;
            }
            return Ok(v1::ListBucketsResponse {
                buckets: Vec::from_iter(found),
                ..v1::ListBucketsResponse::default()
            });
        }
        self.require_within(Need::STATUS, Within::Anywhere, None).await?;
        let Some(tenant) = tenant else {
            let all = self.governance.scan(|view| Ok(listing::tenants(view)?)).await?;
            let tenants = all.iter().filter(|it| self.may(Need::STATUS, Within::Tenant(it))).map(Tenant::to_string);
            return Ok(v1::ListBucketsResponse { tenants: tenants.collect(), ..v1::ListBucketsResponse::default() });
        };
        let owner = tenant.clone();
        let mut page = self.governance.scan(move |view| Ok(listing::buckets(view, &owner, &asked.after)?)).await?;
        let is_shown = |name: BucketName| self.may(Need::STATUS, Within::Bucket(&tenant, &name));
        page.buckets.retain(|bucket| bucket.name.parse().is_ok_and(is_shown));
        Ok(page)
    }

    pub(crate) async fn list_objects(&self, asked: v1::ListObjectsRequest) -> Result<v1::ListObjectsResponse, Error> {
        let extent = bucket_in(&asked.scope)?;
        let need = if asked.prefix.starts_with(RESERVED) { SEE_UPLOADS } else { Need::READ.to("list") };
        self.before_listing(need, &extent).await?;
        self.governance.scan(move |view| Ok(listing::objects(view, &extent, &asked)?)).await
    }

    pub(crate) async fn list_uploads(&self, asked: v1::ListUploadsRequest) -> Result<v1::ListUploadsResponse, Error> {
        let extent = bucket_in(&asked.scope)?;
        self.before_listing(SEE_UPLOADS, &extent).await?;
        self.governance.scan(move |view| Ok(listing::uploads(view, &extent, &asked)?)).await
    }

    async fn before_listing(&self, need: Need, extent: &Extent) -> Result<(), Error> {
        self.governance.settled().await?;
        self.require(need, Some(extent)).await?;
        if buckets::find(self.governance.view()?.as_ref(), extent)?.is_none() {
            return Err(rejected(&Rejection::NotFound(format!("bucket {extent}"))).into());
        }
        self.record(self.accessed(need.action, [extent.clone()])).await
    }

    pub(crate) async fn find_key_pair(&self, asked: v1::GetAccessKeyRequest) -> Result<v1::AccessKey, Error> {
        if !matches!(self.caller, Principal::Gateway(_)) {
            return Err(denied("only gateways can look up access keys"));
        }
        self.require_within(Need::STATUS, Within::Anywhere, None).await?;
        let find = || self.governance.policy().key_pair(&asked.id).cloned();
        if find().is_none() {
            self.governance.confirm().await?;
            self.check_buckets()?;
        }
        let is_served =
            |pair: &v1::AccessKey| pair.tenant.parse().is_ok_and(|it| self.may(Need::STATUS, Within::Tenant(&it)));
        let none = || {
            RequestError::new(
                Class::NotFound,
                ErrorCode::NotFound,
                "no access key with this ID exists in the tenants that this gateway serves",
            )
        };
        Ok(find().filter(is_served).ok_or_else(none)?)
    }

    pub(crate) async fn seal_secret(
        &self,
        asked: v1::EncryptSecretRequest,
    ) -> Result<v1::EncryptSecretResponse, Error> {
        self.require(Need::OPERATE, None).await?;
        let sealed_secret = self.governance.parts.keys.to_read()?.seal_secret(&asked.id, &asked.secret);
        Ok(v1::EncryptSecretResponse { encrypted_secret: sealed_secret })
    }
}
