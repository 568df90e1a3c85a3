//! The settings of a client.

use std::{env, fs, time::Duration};

use crate::error::Error;

/// Creates a [`Client`](crate::Client).
///
/// ```no_run
/// # async fn example() -> Result<(), pacsvault_sdk::Error> {
/// use std::{fs::read, time::Duration};
///
/// let client = pacsvault_sdk::Builder::new(["north-1:7400", "south-1:7400"])
///     .tls(read("ca.pem")?, read("gateway.pem")?, read("gateway.key")?)
///     .site("north")
///     .retry_timeout(Duration::from_secs(20))
///     .connect()
///     .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use]
pub struct Builder {
    pub(crate) endpoints: Vec<String>,
    pub(crate) site: Option<String>,
    pub(crate) tenant: String,
    pub(crate) ca_pem: Vec<u8>,
    pub(crate) certificate_pem: Vec<u8>,
    pub(crate) key_pem: Vec<u8>,
    pub(crate) connect_timeout: Duration,
    pub(crate) keep_alive_timeout: Duration,
    pub(crate) retry_timeout: Duration,
}

impl Builder {
    /// Starts with the addresses of some nodes, as `HOST:PORT`. List one in each site. The client
    /// discovers the others.
    pub fn new(endpoints: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            site: None,
            tenant: "main".to_owned(),
            ca_pem: Vec::new(),
            certificate_pem: Vec::new(),
            key_pem: Vec::new(),
            connect_timeout: Duration::from_secs(3),
            keep_alive_timeout: Duration::from_secs(10),
            retry_timeout: Duration::from_secs(60),
        }
    }

    /// Reads the comma-separated `PACSVAULT_ENDPOINTS`, the files named by `PACSVAULT_CA`,
    /// `PACSVAULT_CERT` and `PACSVAULT_KEY`, and the optional `PACSVAULT_SITE` and `PACSVAULT_TENANT`.
    ///
    /// # Errors
    /// Returns [`Error::Config`] if a required variable or its file is missing.
    pub fn from_env() -> Result<Self, Error> {
        let variable =
            |name| env::var(name).map_err(|error| Error::Config(format!("{name}: {error}")));
        let file = |name| {
            let path = variable(name)?;
            fs::read(&path)
                .map_err(|error| Error::Config(format!("{name}: cannot read {path}: {error}")))
        };
        let mut builder = Self::new(variable("PACSVAULT_ENDPOINTS")?.split(',').map(str::trim));
        builder.site = variable("PACSVAULT_SITE").ok();
        builder.tenant = variable("PACSVAULT_TENANT").unwrap_or(builder.tenant);
        Ok(builder.tls(
            file("PACSVAULT_CA")?,
            file("PACSVAULT_CERT")?,
            file("PACSVAULT_KEY")?,
        ))
    }

    /// Sets the cluster's CA certificates, a certificate with the role `gateway` or `operator`, and
    /// its private key, all in the PEM format. They are required.
    pub fn tls(self, ca_pem: Vec<u8>, certificate_pem: Vec<u8>, key_pem: Vec<u8>) -> Self {
        Self {
            ca_pem,
            certificate_pem,
            key_pem,
            ..self
        }
    }

    /// Sets the site in which the application runs. The client prefers its nodes.
    pub fn site(self, site: impl Into<String>) -> Self {
        Self {
            site: Some(site.into()),
            ..self
        }
    }

    /// Sets the tenant of all calls. The default is `main`.
    pub fn tenant(self, tenant: impl Into<String>) -> Self {
        Self {
            tenant: tenant.into(),
            ..self
        }
    }

    /// Sets how long connecting to one node may take. The default is 3 seconds.
    pub fn connect_timeout(self, connect_timeout: Duration) -> Self {
        Self {
            connect_timeout,
            ..self
        }
    }

    /// Sets how long a node may take to answer a ping before a call moves to another node. The default is
    /// 10 seconds. A call itself has no deadline, because a file can have any size.
    pub fn keep_alive_timeout(self, keep_alive_timeout: Duration) -> Self {
        Self {
            keep_alive_timeout,
            ..self
        }
    }

    /// Sets how long after its first transient failure a call is repeated. The default is 60 seconds,
    /// and zero disables retries.
    pub fn retry_timeout(self, retry_timeout: Duration) -> Self {
        Self {
            retry_timeout,
            ..self
        }
    }
}
