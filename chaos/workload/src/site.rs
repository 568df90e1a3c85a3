//! The clients of one site, and the recording of their requests in the ledger.
//!
//! A method fails only if the ledger does. The failure of a request is an ordinary result.

use std::time::Instant;

use anyhow::{Context, Result};

use crate::{
    check::study::{Discrepancy, Reading},
    clients::{archive::Archive, grpc::Grpc, modality::Modality, s3::Bucket},
    config::{Config, Endpoints},
    instance::Observation,
    ledger::{Ledger, millis},
    record::{Finding, Operation, Outcome, Record, Study},
};

/// The result of a request, with the text of its error.
pub type Answer<T> = Result<T, String>;

pub struct Site<'a> {
    pub name: &'a str,
    pub endpoints: &'a Endpoints,
    pub ledger: &'a Ledger,
    pub modality: Modality,
    pub dimse: Archive,
    pub web: Option<Archive>,
    pub grpc: Option<Grpc>,
    pub bucket: Option<Bucket>,
}

/// A way to read a study.
#[derive(Clone, Copy)]
pub enum Source<'a> {
    Retrieval(&'a Archive),
    Search(&'a Archive),
    Grpc(&'a Grpc),
}

impl<'a> Site<'a> {
    /// Returns all configured sites, without connecting to them.
    pub fn all(config: &'a Config, ledger: &'a Ledger) -> Result<Vec<Self>> {
        let create = |name: &'a String| {
            Self::new(config, ledger, name).with_context(|| format!("cannot configure site {name}"))
        };
        config.sites.keys().map(create).collect()
    }

    /// Records `operation`, runs `request`, and records whether it succeeded.
    pub async fn perform<T>(
        &self,
        operation: Operation,
        request: impl Future<Output = Result<T>>,
    ) -> Result<Answer<T>> {
        self.perform_with(operation, request, |_| Outcome::Ok).await
    }

    /// Like [`Self::perform`], but `outcome` describes a successful request.
    ///
    /// The operation is appended before this method first yields. No other actor can therefore act
    /// between the caller's decision and its record.
    pub async fn perform_with<T>(
        &self,
        operation: Operation,
        request: impl Future<Output = Result<T>>,
        outcome: impl FnOnce(&T) -> Outcome,
    ) -> Result<Answer<T>> {
        let id = unique_id();
        let kind = operation.kind().to_owned();
        let needs_sync = !operation.is_read();
        self.ledger.append(Record::Request {
            id: id.clone(),
            site: self.name.to_owned(),
            operation,
        })?;
        if needs_sync {
            self.ledger.sync().await?;
        }
        let started_at = Instant::now();
        let answer = request.await.map_err(|error| format!("{error:#}"));
        let outcome = match &answer {
            Ok(value) => outcome(value),
            Err(error) => Outcome::Failed(error.clone()),
        };
        self.ledger.append(Record::Response {
            id,
            site: self.name.to_owned(),
            kind,
            duration_ms: millis(started_at.elapsed()),
            outcome,
        })?;
        if needs_sync {
            self.ledger.sync().await?;
        }
        Ok(answer)
    }

    pub async fn read_study(&self, source: Source<'_>, study: &Study) -> Result<Reading> {
        let began = self.ledger.history()?.position;
        let uid = study.uid.clone();
        let operation = match source {
            Source::Retrieval(_) => Operation::Retrieve { study: uid },
            Source::Search(_) => Operation::Find,
            Source::Grpc(_) => Operation::GrpcRetrieve { study: uid },
        };
        let mut instances = Vec::new();
        let request = source.read(study, &mut instances);
        let error = self.perform(operation, request).await?.err();
        Ok(Reading {
            began,
            instances,
            error,
        })
    }

    pub async fn read_key(&self, bucket: &Bucket, key: &str) -> Result<Answer<Option<String>>> {
        let operation = Operation::S3Get {
            key: key.to_owned(),
        };
        let outcome = |value: &Option<String>| Outcome::Value(value.clone());
        self.perform_with(operation, bucket.get(key), outcome).await
    }

    pub fn record_finding(&self, discrepancy: Discrepancy) -> Result<()> {
        self.ledger.append(Record::Finding(Finding {
            site: self.name.to_owned(),
            kind: discrepancy.kind,
            subject: discrepancy.subject,
            detail: discrepancy.detail,
        }))
    }

    fn new(config: &'a Config, ledger: &'a Ledger, name: &'a str) -> Result<Self> {
        let endpoints = &config.sites[name];
        let web = endpoints.web.as_ref().map(|url| Archive::web(config, url));
        let grpc = endpoints
            .grpc
            .as_ref()
            .map(|nodes| Grpc::new(config, name, nodes));
        let bucket = endpoints.s3.as_ref().map(|url| Bucket::new(config, url));
        Ok(Self {
            name,
            endpoints,
            ledger,
            modality: Modality::new(config, &endpoints.dicom)?,
            dimse: Archive::dimse(config, &endpoints.dicom)?,
            web: web.transpose()?,
            grpc: grpc.transpose()?,
            bucket: bucket.transpose()?,
        })
    }
}

impl Source<'_> {
    pub async fn read(self, study: &Study, received: &mut Vec<Observation>) -> Result<()> {
        match self {
            Self::Retrieval(archive) => archive.retrieve(study, received).await?,
            Self::Search(archive) => *received = archive.find_instances(study).await?,
            Self::Grpc(client) => client.retrieve(study, received).await?,
        }
        Ok(())
    }
}

/// Returns an ID that does not depend on the seed, and so differs between runs and processes.
pub fn unique_id() -> String {
    format!("{:016x}", rand::random::<u64>())
}
