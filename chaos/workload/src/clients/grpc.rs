//! An application that uses the public gRPC API through the SDK.

use std::{mem, time::Duration};

use anyhow::{Context, Result};
use pacsvault_sdk::{
    Client,
    api::{RetrieveRequest, StoreHeader, retrieve_response::Part},
};

use super::within;
use crate::{
    config::Config,
    instance::{Instance, Observation},
    record::Study,
};

pub struct Grpc {
    client: Client,
    tenant: String,
    timeout: Duration,
}

impl Grpc {
    pub fn new(config: &Config, site: &str, endpoints: &[String]) -> Result<Self> {
        let credentials = config
            .grpc
            .as_ref()
            .context("the [grpc] table is missing")?;
        let client = Client::new(pacsvault_sdk::Config {
            endpoints: endpoints.to_vec(),
            site: Some(site.to_owned()),
            ca_pem: config.read(&credentials.ca)?,
            certificate_pem: config.read(&credentials.cert)?,
            key_pem: config.read(&credentials.key)?,
        })?;
        Ok(Self {
            client,
            tenant: credentials.tenant.clone(),
            timeout: config.timeout,
        })
    }

    /// Stores an instance. The SDK verifies its receipt.
    pub async fn store(&self, instance: &Instance) -> Result<()> {
        let header = StoreHeader {
            tenant: self.tenant.clone(),
            ..StoreHeader::default()
        };
        let request = self.client.store_bytes(header, instance.to_file());
        within(self.timeout, request).await??;
        Ok(())
    }

    /// Adds each complete instance to `received`, even if the retrieval then fails.
    pub async fn retrieve(&self, study: &Study, received: &mut Vec<Observation>) -> Result<()> {
        let mut retrieval = self.client.retrieve(RetrieveRequest {
            tenant: self.tenant.clone(),
            study: study.uid.clone(),
            ..RetrieveRequest::default()
        });
        let mut file = Vec::new();
        while let Some(part) = within(self.timeout, retrieval.next()).await?? {
            match part {
                Part::Start(_) => file.clear(),
                Part::Data(data) => file.extend_from_slice(&data),
                Part::End(_) => received.push(Observation::of_file(&mem::take(&mut file).into())),
            }
        }
        Ok(())
    }
}
