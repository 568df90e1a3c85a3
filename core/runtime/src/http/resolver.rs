//! Lets requests use the last known addresses of a provider during a DNS outage.

use reqwest::dns::{Addrs, Name, Resolve, Resolving};

pub(crate) struct CachingResolver;

impl Resolve for CachingResolver {
    fn resolve(&self, name: Name) -> Resolving {
        // The client replaces port 0 with the port of the URL.
        let name = format!("{}:0", name.as_str());
        Box::pin(async move {
            let addresses = crate::dns::resolve(&name).await?;
            let addresses: Addrs = Box::new(addresses.into_iter());
            Ok(addresses)
        })
    }
}
