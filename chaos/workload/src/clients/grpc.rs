//! An application that uses the public gRPC API through the SDK.

use std::mem;

use anyhow::{Context, Result};
use pacsvault_sdk::{
    Client,
    api::{RetrieveRequest, StoreHeader, retrieve_response::Part},
};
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
        let client = Client::new(pacsvault_sdk::Config {
            endpoints: self.endpoints.clone(),
            site: Some(self.site.clone()),
            ca_pem,
            certificate_pem,
            key_pem: read(&self.credentials.key)?,
        })?;
        *current = Some((files, client.clone()));
        Ok(client)
    }

    /// Stores an instance. The SDK verifies its receipt.
    pub async fn store(&self, instance: &Instance) -> Result<()> {
        let header = StoreHeader {
            tenant: self.credentials.tenant.clone(),
            ..StoreHeader::default()
        };
        let client = self.client()?;
        let request = client.store_bytes(header, instance.to_file());
        within(self.config.timeout, request).await??;
        Ok(())
    }

    /// Adds each complete instance to `received`, even if the retrieval then fails.
    pub async fn retrieve(&self, study: &Study, received: &mut Vec<Observation>) -> Result<()> {
        let client = self.client()?;
        let mut retrieval = client.retrieve(RetrieveRequest {
            tenant: self.credentials.tenant.clone(),
            study: study.uid.clone(),
            ..RetrieveRequest::default()
        });
        let mut file = Vec::new();
        while let Some(part) = within(self.config.timeout, retrieval.next()).await?? {
            match part {
                Part::Start(_) => file.clear(),
                Part::Data(data) => file.extend_from_slice(&data),
                Part::End(_) => received.push(Observation::of_file(&mem::take(&mut file).into())),
            }
        }
        Ok(())
    }
}
