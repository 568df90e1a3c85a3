//! The settings that apply to the instances of a sender.

use pacsvault_model::{
    ids::{Digest, ProfileName, Tenant},
    wire::v1,
};
use pacsvault_ports::peer::RequestError;

use crate::storage::{Archive, source::Source};

/// The origin of incoming instances.
#[derive(Clone)]
pub struct Sender {
    pub tenant: Tenant,
    pub settings: v1::SenderSettings,
}

/// What an application can specify about an instance.
#[derive(Debug, Clone, Default)]
pub struct StoreOptions {
    /// The storage profile, instead of the default one.
    pub profile: Option<ProfileName>,
    /// Whether the write fails if it cannot reach its durability target.
    pub strict: bool,
    /// Whether the write may be acknowledged before it is committed, without a signed receipt.
    pub skip_receipt: bool,
    /// The Issuer of Patient ID for an instance that has none, instead of the tenant's home issuer. An
    /// empty string assigns none.
    pub default_issuer: Option<String>,
    /// If the file has another size, the write fails with `PV-SIZE-MISMATCH`.
    pub size_bytes: Option<u64>,
    /// If the file has another BLAKE3 digest, the write fails with `PV-DIGEST-MISMATCH`.
    pub digest: Option<Digest>,
}

impl Sender {
    /// Returns whether an instance with this Issuer of Patient ID is treated as if it had none.
    pub(super) fn replaces_issuer(&self, issuer: &str) -> bool {
        let mut replaced = self.settings.replaced_issuers.iter();
        !["", issuer].contains(&self.settings.default_issuer.as_str())
            && replaced.any(|pattern| pattern == "*" || pattern == issuer)
    }

    /// Asks the cluster for the settings of the current caller.
    ///
    /// # Errors
    /// Fails if the caller may not write to `tenant`, or if no node responds.
    pub async fn current(archive: &Archive, tenant: &Tenant) -> Result<Self, RequestError> {
        let request = v1::CheckAccessRequest {
            write_tenant: tenant.to_string(),
            describe_sender: true,
            ..Default::default()
        };
        Ok(Self {
            tenant: tenant.clone(),
            settings: archive.call(request).await?.sender.unwrap_or_default(),
        })
    }
}

impl StoreOptions {
    /// Adds what is needed to detect that `source` changes while it is read.
    ///
    /// # Errors
    /// See [`Source::digest`].
    pub async fn for_source(&self, source: &Source) -> Result<Self, RequestError> {
        let mut options = self.clone();
        options.size_bytes = source.size_bytes().or(self.size_bytes);
        if self.digest.is_none() && source.recently_modified_path().is_some() {
            options.digest = Some(source.digest().await?);
        }
        Ok(options)
    }
}
