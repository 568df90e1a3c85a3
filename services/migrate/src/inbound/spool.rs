//! Receives instances into temporary files, and tells the source whether they will be accepted.
//!
//! The files have no names, so the kernel frees them even if the process is killed. The source keeps
//! its copy, and the next reconciliation retrieves every instance that did not reach the cluster.

use std::{fs::File, io, os::fd::AsRawFd, path::PathBuf, sync::Arc};

use futures::{FutureExt, StreamExt, TryStreamExt, future::BoxFuture};
use pacsvault_client::{Source, Tenant, Uid, v1};
use pacsvault_dicom::{
    Header,
    validation::{AffectedSop, Defect},
};
use pacsvault_imaging::accept::{AcceptError, Incoming, Sender};
use pacsvault_remote::{AnnouncedSop, IncomingInstance, InstanceSink, SinkError};
use tokio::{io::AsyncWriteExt, sync::mpsc};

use crate::{error::Error, pacing::Throttle};

const INSTANCE_BYTES_MAX: u64 = 64 << 30;
/// The number of received files that can wait while a batch is being stored.
const WAITING_FILES_MAX: usize = 16;
const CHUNK_BYTES: u64 = 256 << 10;

/// A valid instance in a temporary file, which is deleted when this value is dropped.
pub struct SpooledFile {
    pub header: Header,
    pub is_rejection_note: bool,
    pub source: Source,
    _file: File,
}

impl SpooledFile {
    pub fn size_bytes(&self) -> u64 {
        self.source.size_bytes().unwrap_or(0)
    }
}

pub enum Arrival {
    Valid(Box<SpooledFile>),
    Invalid {
        uid: Option<Uid>,
        defect: String,
    },
    /// The local disk has failed.
    Failed(Error),
    /// The retrieval has ended.
    End,
}

#[derive(Clone)]
pub struct Spool {
    pub dir: PathBuf,
    pub tenant: Tenant,
    pub throttle: Arc<Throttle>,
}

impl Spool {
    pub fn open_sink(&self) -> (Arc<Sink>, mpsc::Receiver<Arrival>) {
        let (arrivals, receiver) = mpsc::channel(WAITING_FILES_MAX);
        let spool = self.clone();
        (Arc::new(Sink { spool, arrivals }), receiver)
    }

    async fn receive(&self, instance: IncomingInstance) -> io::Result<Arrival> {
        let announced = instance.announced;
        let invalid = |defect| Arrival::Invalid {
            uid: announced_uid(announced.as_ref()),
            defect,
        };
        let file = tempfile::tempfile_in(&self.dir)?;
        let mut output = tokio::fs::File::from_std(file.try_clone()?);
        let mut chunks = self.throttle.clone().apply(instance.file);
        let mut size_bytes = 0;
        while let Some(chunk) = chunks.next().await {
            let chunk = match chunk {
                Ok(chunk) => chunk,
                Err(error) => return Ok(invalid(format!("the transfer was interrupted: {error}"))),
            };
            size_bytes += chunk.len() as u64;
            if size_bytes > INSTANCE_BYTES_MAX {
                return Ok(invalid("the file is larger than 64 GiB".to_owned()));
            }
            output.write_all(&chunk).await?;
        }
        output.flush().await?;
        let source = Source::file(format!("/proc/self/fd/{}", file.as_raw_fd()).as_ref())?;
        Ok(match self.validate(&source, announced.as_ref()).await {
            Ok((header, is_rejection_note)) => Arrival::Valid(Box::new(SpooledFile {
                header,
                is_rejection_note,
                source,
                _file: file,
            })),
            Err(AcceptError::Interrupted(error)) => return Err(error),
            // The full message quotes the value, which could be any text.
            Err(AcceptError::Unreadable(pacsvault_dicom::Error::Uid { name, .. })) => {
                invalid(Defect::InvalidUid(name).to_string())
            }
            Err(AcceptError::Invalid(header, defect)) => Arrival::Invalid {
                uid: announced_uid(announced.as_ref()).or(Some(header.instance)),
                defect: defect.to_string(),
            },
            Err(error) => invalid(error.to_string()),
        })
    }

    /// Returns the header of a valid file, and whether it is a rejection note.
    async fn validate(
        &self,
        source: &Source,
        announced: Option<&AnnouncedSop>,
    ) -> Result<(Header, bool), AcceptError> {
        // A migration must not leave instances with a private SOP class or transfer syntax behind.
        let settings = v1::SenderSettings {
            accept_private: true,
            ..Default::default()
        };
        let sender = Sender {
            tenant: self.tenant.clone(),
            settings,
        };
        let command = announced.map(|announced| AffectedSop {
            class: &announced.sop_class,
            instance: &announced.sop_instance,
        });
        let incoming = Incoming::receive(
            sender,
            source.chunks(CHUNK_BYTES).map_err(io::Error::other).boxed(),
            command,
        )
        .await?;
        let is_rejection_note = incoming.is_rejection_note();
        Ok((incoming.validate().await?, is_rejection_note))
    }
}

pub struct Sink {
    spool: Spool,
    arrivals: mpsc::Sender<Arrival>,
}

impl Sink {
    pub async fn close(&self) {
        // If the receiver is gone, it has already returned an error.
        let _ = self.arrivals.send(Arrival::End).await;
    }
}

impl InstanceSink for Sink {
    fn receive(&self, instance: IncomingInstance) -> BoxFuture<'_, Result<(), SinkError>> {
        async move {
            let arrival = match self.spool.receive(instance).await {
                Ok(arrival) => arrival,
                Err(error) => {
                    Arrival::Failed(Error::file("write a file in", &self.spool.dir)(error))
                }
            };
            let response = match &arrival {
                Arrival::Valid(_) => Ok(()),
                Arrival::Invalid { .. } => Err(SinkError::Rejected),
                Arrival::Failed(_) | Arrival::End => Err(SinkError::Stop),
            };
            self.arrivals
                .send(arrival)
                .await
                .map_err(|_| SinkError::Stop)?;
            response
        }
        .boxed()
    }
}

fn announced_uid(announced: Option<&AnnouncedSop>) -> Option<Uid> {
    announced?.sop_instance.parse().ok()
}
