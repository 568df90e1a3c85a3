//! Reads the files of a study, a series or an instance.

use std::{collections::HashSet, mem};

use bytes::Bytes;
use futures::{
    StreamExt, TryStreamExt,
    future::ok,
    stream::{self, BoxStream},
};
use pacsvault_api::{
    FileStart, InstanceName, RetrieveRequest, RetrieveResponse, retrieve_response::Part,
};
use tonic::Streaming;

use crate::{client::Client, error::Error, nodes::Retries};

/// The instances to retrieve.
#[derive(Debug, Clone)]
#[must_use]
pub struct Selection(RetrieveRequest);

impl Selection {
    /// Selects a whole study.
    pub fn study(uid: impl Into<String>) -> Self {
        Self(RetrieveRequest {
            study: uid.into(),
            ..RetrieveRequest::default()
        })
    }

    /// Narrows the selection to a series.
    pub fn series(self, uid: impl Into<String>) -> Self {
        Self(RetrieveRequest {
            series: uid.into(),
            ..self.0
        })
    }

    /// Narrows the selection of a series to an instance.
    pub fn instance(self, uid: impl Into<String>) -> Self {
        Self(RetrieveRequest {
            instance: uid.into(),
            ..self.0
        })
    }

    /// Selects a version of the instance other than the current one.
    pub fn version(self, version: u32) -> Self {
        Self(RetrieveRequest {
            version: Some(version),
            ..self.0
        })
    }
}

/// A complete and verified instance.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Instance {
    /// The UIDs.
    pub name: InstanceName,
    /// The SOP class, the transfer syntax and the open conflicts.
    pub description: FileStart,
    /// The DICOM Part 10 file.
    pub file: Bytes,
}

impl Client {
    /// Returns each selected instance once, in memory. Dropping the stream cancels the call.
    pub fn retrieve(&self, selection: Selection) -> BoxStream<'static, Result<Instance, Error>> {
        let mut description = FileStart::default();
        let mut file = Vec::new();
        let assemble = move |part| match part {
            Part::Start(start) => {
                description = start;
                file.clear();
                ok(None)
            }
            Part::Data(data) => {
                file.extend_from_slice(&data);
                ok(None)
            }
            Part::End(name) => ok(Some(Instance {
                name,
                description: mem::take(&mut description),
                file: mem::take(&mut file).into(),
            })),
        };
        self.retrieve_parts(selection)
            .try_filter_map(assemble)
            .boxed()
    }

    /// Like [`Self::retrieve`], for files that are too large for memory. A file is complete only after its
    /// [`Part::End`]. After a failover, the interrupted file starts again, and completed ones do not.
    pub fn retrieve_parts(&self, selection: Selection) -> BoxStream<'static, Result<Part, Error>> {
        let retrieval = Retrieval {
            client: self.clone(),
            request: RetrieveRequest {
                tenant: self.tenant(),
                ..selection.0
            },
            address: String::new(),
            stream: None,
            completed: HashSet::new(),
            is_repeated: false,
            retries: Retries::default(),
        };
        stream::try_unfold(retrieval, |mut retrieval| async {
            Ok(retrieval.next().await?.map(|part| (part, retrieval)))
        })
        .boxed()
    }
}

struct Retrieval {
    client: Client,
    request: RetrieveRequest,
    /// The node of the latest attempt.
    address: String,
    stream: Option<Streaming<RetrieveResponse>>,
    completed: HashSet<InstanceName>,
    /// Whether an earlier attempt has already delivered the current file.
    is_repeated: bool,
    retries: Retries,
}

impl Retrieval {
    async fn next(&mut self) -> Result<Option<Part>, Error> {
        loop {
            let part = match self.receive().await {
                Ok(Some(RetrieveResponse { part: Some(part) })) => part,
                Ok(Some(RetrieveResponse { part: None })) => continue,
                Ok(None) => return Ok(None),
                Err(error) => {
                    self.stream = None;
                    self.client
                        .nodes
                        .fail_over(&self.address, error, &mut self.retries)
                        .await?;
                    continue;
                }
            };
            match &part {
                Part::Start(start) => {
                    self.is_repeated = start
                        .name
                        .as_ref()
                        .is_some_and(|name| self.completed.contains(name))
                }
                Part::End(name) if self.completed.insert(name.clone()) => {
                    self.retries = Retries::default()
                }
                Part::End(_) | Part::Data(_) => {}
            }
            if !self.is_repeated {
                return Ok(Some(part));
            }
        }
    }

    async fn receive(&mut self) -> Result<Option<RetrieveResponse>, Error> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let (address, mut node) = self.client.nodes.preferred().await;
                self.address = address;
                let response = node
                    .retrieve(self.client.request(self.request.clone()))
                    .await?;
                self.stream.insert(response.into_inner())
            }
        };
        Ok(stream.message().await?)
    }
}
