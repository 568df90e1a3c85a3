//! An application that uses the public gRPC API through the SDK.

use anyhow::{Context, Result};
use futures::TryStreamExt;
use pacsvault_sdk::{Builder, Client, Selection};
use parking_lot::Mutex;

use super::within;
use crate::{
    config::{Config, GrpcCredentials},
    instance::{Instance, Observation},
    record::Study,
};

pub struct Grpc {
    /// The client, and the CA and the certificate with which it was created.
    current: Mutex<Option<([Vec<u8>; 2], Client)>>,
    config: Config,
    credentials: GrpcCredentials,
    site: String,
    endpoints: Vec<String>,
}

impl Grpc {
    pub fn new(config: &Config, site: &str, endpoints: &[String]) -> Result<Self> {
        let credentials = config.grpc.clone();
        let grpc = Self {
            current: Mutex::default(),
            config: config.clone(),
            credentials: credentials.context("the [grpc] table is missing")?,
            site: site.to_owned(),
            endpoints: endpoints.to_vec(),
        };
        grpc.client()?;
        Ok(grpc)
    }

    /// Returns a new client whenever the certificate files have been renewed.
    fn client(&self) -> Result<Client> {
        let read = |path| self.config.read(path);
        let files = [read(&self.credentials.ca)?, read(&self.credentials.cert)?];
        let mut current = self.current.lock();
        if let Some((_, client)) = current.as_ref().filter(|(loaded, _)| *loaded == files) {
            return Ok(client.clone());
        }
        let [ca_pem, certificate_pem] = files.clone();
        let client = Builder::new(&self.endpoints)
            .site(&self.site)
            .tenant(&self.credentials.tenant)
            .tls(ca_pem, certificate_pem, read(&self.credentials.key)?)
            .connect_lazy()?;
        *current = Some((files, client.clone()));
        Ok(client)
    }

    /// Stores an instance. The SDK verifies its receipt.
    pub async fn store(&self, instance: &Instance) -> Result<()> {
        let client = self.client()?;
        let file = instance.to_file();
        within(self.config.timeout, client.store(&file[..]).into_future()).await??;
        Ok(())
    }

    /// Adds each complete instance to `received`, even if the retrieval then fails.
    pub async fn retrieve(&self, study: &Study, received: &mut Vec<Observation>) -> Result<()> {
        let client = self.client()?;
        let mut instances = client.retrieve(Selection::study(&study.uid));
        while let Some(instance) = within(self.config.timeout, instances.try_next()).await?? {
            received.push(Observation::of_file(&instance.file));
        }
        Ok(())
    }
}
