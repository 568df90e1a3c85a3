//! Buckets as S3 has them: their settings, listings, uploads in parts, and the secrets of key pairs.

use pacsvault_model::{
    catalog::{
        Command, Outcome, SealedInstance,
        govern::bucket::{Change, Kind},
    },
    ids::{Extent, Tenant},
    wire::{parse, v1},
};
use pacsvault_ports::peer::{Class, Fault, accepted};

use crate::Client;

/// One version in a listing.
#[derive(Debug, Clone)]
pub struct Listed {
    /// Its record; with details, where this client has keys.
    pub sealed: SealedInstance,
    /// It is the current one of its name.
    pub is_current: bool,
}

/// A page of a bucket.
#[derive(Debug, Clone, Default)]
pub struct Objects {
    /// By name, the newest of a name first.
    pub versions: Vec<Listed>,
    /// Common prefixes, in order.
    pub prefixes: Vec<String>,
    /// Empty at the end. A page may be short, even empty, before the end.
    pub next_page_token: bytes::Bytes,
}

impl Client {
    /// All buckets of `tenant` in which the caller has a role. Their settings are named, and have no values.
    ///
    /// # Errors
    /// It is denied, or nobody answers. So it is with all here.
    pub async fn buckets(&self, tenant: &Tenant) -> Result<Vec<v1::BucketRecord>, Fault> {
        let mut asked = v1::ListBucketsRequest { tenant: tenant.to_string(), linearizable: true, ..Default::default() };
        let mut all = Vec::new();
        loop {
            let page = self.ask(asked.clone()).await?;
            all.extend(page.buckets);
            asked.after = page.next;
            if asked.after.is_empty() {
                return Ok(all);
            }
        }
    }

    /// One bucket with its settings, as of now; `None` when there is none.
    pub async fn bucket(&self, extent: &Extent) -> Result<Option<v1::BucketRecord>, Fault> {
        self.find_bucket(extent, v1::ListBucketsRequest { linearizable: true, ..Default::default() }).await
    }

    /// The same as one node has it, for somebody who is about to store in it. Refuses whoever may not.
    pub async fn bucket_to_store(&self, extent: &Extent) -> Result<Option<v1::BucketRecord>, Fault> {
        self.find_bucket(extent, v1::ListBucketsRequest { to_store: true, ..Default::default() }).await
    }

    async fn find_bucket(
        &self,
        extent: &Extent,
        how: v1::ListBucketsRequest,
    ) -> Result<Option<v1::BucketRecord>, Fault> {
        let Some(bucket) = extent.bucket().map(ToString::to_string) else { return Ok(None) };
        Ok(self.ask(v1::ListBucketsRequest { tenant: extent.tenant.to_string(), bucket, ..how }).await?.buckets.pop())
    }

    /// Changes a bucket, or something in it.
    pub async fn change_bucket(&self, extent: &Extent, kind: Kind) -> Result<Outcome, Fault> {
        let command = Command::Bucket(Box::new(Change { extent: extent.clone(), kind }));
        let mut outcomes = self.coordinator().propose(vec![command]).await?;
        accepted(&outcomes)?;
        Ok(outcomes.pop().unwrap_or(Outcome::Done))
    }

    /// One page of a bucket. `NotFound`: there is no such bucket.
    pub async fn objects(&self, asked: v1::ListObjectsRequest) -> Result<Objects, Fault> {
        let v1::ListObjectsReply { versions, prefixes, next_page_token } = self.ask(asked).await?;
        let current: Vec<bool> = versions.iter().map(|version| version.is_current).collect();
        let records = versions.into_iter().map(|version| parse("stored", version.stored)).collect::<Result<_, _>>();
        let records = records.map_err(|invalid| Fault::new(Class::Bug, "PV-PEER-REPLY", invalid.to_string()))?;
        let opened = self.coordinator().open_all(records).await?;
        let versions = opened.into_iter().zip(current).map(|(sealed, is_current)| Listed { sealed, is_current });
        Ok(Objects { versions: versions.collect(), prefixes, next_page_token })
    }

    /// The secret of a key pair as the policy keeps it. A client without keys has a node encrypt it.
    pub async fn seal_secret(&self, id: &str, secret: &str) -> Result<String, Fault> {
        if let Ok(keyring) = self.coordinator().keyring() {
            return Ok(keyring.seal_secret(id, secret));
        }
        Ok(self.ask(v1::SealSecretRequest { id: id.to_owned(), secret: secret.to_owned() }).await?.sealed_secret)
    }
}
