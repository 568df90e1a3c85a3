//! The DIMSE client. It uses only hierarchical queries and retrievals, which every archive must
//! support (`SPEC: PS3.4 §C.4`).

mod contexts;
mod find;
pub(crate) mod identifier;
mod incoming;
mod pool;
pub(crate) mod receiver;
mod retrieve;
mod sender;
mod session;

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use pacsvault_dimse::command::status;

pub(crate) use self::sender::DimseSender;
use self::{
    contexts::{Contexts, ECHO},
    pool::Pool,
    receiver::Receiver,
    session::response_status,
};
use crate::{
    error::{RemoteError, run_step},
    file::Format,
    query::{Matches, Query},
    retrieval::{InstanceSink, RetrieveSummary, Selection},
    settings::DimseSettings,
};

pub(crate) struct DimseArchive {
    pool: Arc<Pool>,
    /// The destination of C-MOVE requests. Without it, retrievals use C-GET.
    receiver: Option<Receiver>,
}

impl DimseArchive {
    pub fn new(settings: &DimseSettings) -> Result<Self, RemoteError> {
        Ok(Self {
            pool: Arc::new(Pool::new(settings)?),
            receiver: None,
        })
    }

    pub async fn with_receiver(
        settings: &DimseSettings,
        listen: SocketAddr,
        other_senders: Vec<IpAddr>,
    ) -> Result<Self, RemoteError> {
        let mut archive = Self::new(settings)?;
        archive.receiver = Some(Receiver::start(settings, listen, other_senders).await?);
        Ok(archive)
    }

    pub async fn echo(&self) -> Result<(), RemoteError> {
        let session = self.pool.acquire(Contexts::for_operations(&[ECHO])).await?;
        let mut responses = session.start(ECHO, None).await?;
        let response = run_step(ECHO.name, self.pool.timeout, responses.receive()).await?;
        drop(responses);
        session.release().await;
        match response_status(&response.command) {
            status::SUCCESS => Ok(()),
            code => Err(ECHO.failure(code)),
        }
    }

    pub async fn find(&self, query: &Query) -> Result<Matches, RemoteError> {
        find::run(&self.pool, query).await
    }

    pub async fn retrieve(
        &self,
        selection: &Selection,
        sink: &dyn InstanceSink,
    ) -> Result<RetrieveSummary, RemoteError> {
        match &self.receiver {
            Some(receiver) => retrieve::with_move(&self.pool, receiver, selection, sink).await,
            None => retrieve::with_get(&self.pool, selection, sink).await,
        }
    }

    pub fn sender(&self, formats: BTreeSet<Format>) -> DimseSender {
        DimseSender::new(self.pool.clone(), formats)
    }

    pub async fn close(&self) {
        self.pool.release_idle().await;
    }
}
