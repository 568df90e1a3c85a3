//! The DICOMweb client (`SPEC: PS3.18 §10`).

mod http;
pub(crate) mod json;
mod retrieve;
mod search;
mod store;

use self::http::HttpClient;
use crate::{
    error::RemoteError,
    file::{OutgoingFile, Stored},
    query::{Matches, Query},
    retrieval::{InstanceSink, RetrieveSummary, Selection},
    settings::WebSettings,
};

pub(crate) struct WebArchive(HttpClient);

impl WebArchive {
    pub fn new(settings: WebSettings) -> Result<Self, RemoteError> {
        HttpClient::new(settings).map(Self)
    }

    pub async fn find(&self, query: &Query) -> Result<Matches, RemoteError> {
        search::run(&self.0, query).await
    }

    pub async fn retrieve(
        &self,
        selection: &Selection,
        sink: &dyn InstanceSink,
    ) -> Result<RetrieveSummary, RemoteError> {
        retrieve::run(&self.0, selection, sink).await
    }

    pub async fn store(&self, file: OutgoingFile) -> Result<Stored, RemoteError> {
        store::run(&self.0, file).await
    }
}
