//! Extracts the bucket name from the host of a virtual-hosted-style request.

use std::sync::Arc;

use pacsvault_model::config::ClusterConfig;
use s3s::{
    S3Result,
    host::{S3Host, VirtualHost},
};
use tokio::sync::watch;

/// The domains that support virtual-hosted-style requests. Under any other host name, the bucket is
/// part of the path.
#[derive(Clone)]
pub struct Domains(pub watch::Receiver<Arc<ClusterConfig>>);

impl Domains {
    /// Returns the bucket that `host` names, or `None` if `host` is not under one of the domains.
    pub fn bucket<'a>(&self, host: &'a str) -> Option<&'a str> {
        let name = host.rsplit_once(':').map_or(host, |(name, _port)| name);
        self.0
            .borrow()
            .s3
            .domains
            .iter()
            .find_map(|domain| name.strip_suffix(domain.as_str())?.strip_suffix('.'))
    }
}

impl S3Host for Domains {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        Ok(self
            .bucket(host)
            .into_iter()
            .fold(VirtualHost::new(host), VirtualHost::with_bucket))
    }
}
