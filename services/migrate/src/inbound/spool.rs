//! Receives instances into temporary files, and validates them as the gateway does for C-STORE.
//!
//! The files are not synced, and are not used after a restart. The source keeps its copy, and the
//! next reconciliation retrieves every instance that did not reach the cluster.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Read, Seek, SeekFrom, Write},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use futures::{FutureExt, StreamExt, future::BoxFuture};
use pacsvault_client::{Source, Uid};
use pacsvault_dicom::{
    Header, attribute_value,
    parser::completeness::CompletenessCheck,
    part10::{locate_data_set, missing_prefix},
    rejection_note::{self, RejectionNote},
    tags,
    validation::{self, AffectedSop, DeclaredDataSet, Defect},
};
use pacsvault_remote::{AnnouncedSop, IncomingInstance, InstanceSink, SinkError};
use tempfile::{NamedTempFile, TempPath};
use tokio::{io::AsyncWriteExt, sync::mpsc};

use crate::{error::Error, pacing::Throttle};

const SPOOL_DIR: &str = "migration-spool";
const INSTANCE_BYTES_MAX: u64 = 64 << 30;
/// The number of received files that can wait while a batch is being stored.
const WAITING_FILES_MAX: usize = 16;
/// The length of the start of a file that is searched for the data set.
const START_BYTES: u64 = 64 << 10;
/// A migration must not leave instances with a private SOP class or transfer syntax behind.
const ACCEPT_PRIVATE: bool = true;

/// A valid instance in a temporary file, which is deleted when this value is dropped.
pub struct SpooledFile {
    pub header: Header,
    pub note: Option<RejectionNote>,
    pub source: Source,
    _path: TempPath,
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
    dir: PathBuf,
    throttle: Arc<Throttle>,
}

impl Spool {
    /// Creates an empty spool. The caller must have locked `state_dir`.
    pub fn create(state_dir: &Path, throttle: Arc<Throttle>) -> Result<Self, Error> {
        let dir = state_dir.join(SPOOL_DIR);
        if dir.exists() {
            fs::remove_dir_all(&dir).map_err(Error::file("remove", &dir))?;
        }
        DirBuilder::new()
            .mode(0o700)
            .create(&dir)
            .map_err(Error::file("create", &dir))?;
        Ok(Self { dir, throttle })
    }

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
        let file = NamedTempFile::new_in(&self.dir)?;
        let mut output = tokio::fs::File::from_std(file.reopen()?);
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
        let dir = self.dir.clone();
        tokio::task::spawn_blocking(move || inspect(&dir, file, announced.as_ref())).await?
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

#[derive(Debug, thiserror::Error)]
enum ValidationError {
    #[error(transparent)]
    Defect(#[from] Defect),
    #[error(transparent)]
    Disk(#[from] io::Error),
}

fn announced_uid(announced: Option<&AnnouncedSop>) -> Option<Uid> {
    announced?.sop_instance.parse().ok()
}

fn inspect(
    dir: &Path,
    mut file: NamedTempFile,
    announced: Option<&AnnouncedSop>,
) -> io::Result<Arrival> {
    let header = match pacsvault_dicom::read(file.as_file(), file.as_file().metadata()?.len()) {
        Ok(header) => header,
        Err(error) => {
            let defect = match error {
                // The full message quotes the value, which could be any text.
                pacsvault_dicom::Error::Uid { name, .. } => Defect::InvalidUid(name).to_string(),
                error => error.to_string(),
            };
            return Ok(Arrival::Invalid {
                uid: announced_uid(announced),
                defect,
            });
        }
    };
    match validate(dir, &mut file, &header, announced) {
        Ok(note) => Ok(Arrival::Valid(Box::new(SpooledFile {
            header,
            note,
            source: Source::file(file.path())?,
            _path: file.into_temp_path(),
        }))),
        Err(ValidationError::Defect(defect)) => Ok(Arrival::Invalid {
            uid: announced_uid(announced).or(Some(header.instance)),
            defect: defect.to_string(),
        }),
        Err(ValidationError::Disk(error)) => Err(error),
    }
}

/// Validates `file`, and replaces it with a complete DICOM file if it lacks a part of the prefix.
fn validate(
    dir: &Path,
    file: &mut NamedTempFile,
    header: &Header,
    announced: Option<&AnnouncedSop>,
) -> Result<Option<RejectionNote>, ValidationError> {
    let command = announced.map(|announced| AffectedSop {
        class: &announced.sop_class,
        instance: &announced.sop_instance,
    });
    validation::check_uids(header, command, ACCEPT_PRIVATE)?;

    let mut start = Vec::new();
    seek_to(file, 0)?
        .take(START_BYTES)
        .read_to_end(&mut start)?;
    let sop_class = attribute_value(&header.attributes, tags::SOP_CLASS_UID);
    let prefix = missing_prefix(&start, sop_class, header.instance.as_str());
    let (syntax, offset_bytes) =
        locate_data_set(&[&prefix[..], &start].concat()).ok_or(Defect::FileMeta)?;
    let declared = DeclaredDataSet {
        syntax,
        offset_bytes,
    };
    validation::check_encoding(header, &declared, prefix.len(), ACCEPT_PRIVATE)?;

    let size_bytes = file.as_file().metadata()?.len();
    let data_set = seek_to(file, header.data_offset_bytes)?;
    let mut check = CompletenessCheck::new(&declared.syntax, header.format);
    check.feed_file(
        data_set,
        size_bytes.saturating_sub(header.data_offset_bytes),
    )?;
    validation::check_content(&declared.syntax, &check)?;
    let note = rejection_note::read(header, seek_to(file, 0)?).map_err(Defect::from)?;

    if !prefix.is_empty() {
        let mut completed = NamedTempFile::new_in(dir)?;
        completed.write_all(&prefix)?;
        io::copy(&mut seek_to(file, 0)?, &mut completed)?;
        *file = completed;
    }
    Ok(note)
}

fn seek_to(file: &NamedTempFile, offset_bytes: u64) -> io::Result<&File> {
    let mut file = file.as_file();
    file.seek(SeekFrom::Start(offset_bytes))?;
    Ok(file)
}
