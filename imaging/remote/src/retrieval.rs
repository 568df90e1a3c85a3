//! The selection of instances to retrieve, and the sink that receives them.

use std::slice;

use futures::future::BoxFuture;
use pacsvault_ports::file_stream::FileStream;

use crate::{file::Format, query::Scope};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selection {
    pub study_uid: String,
    pub part: Part,
    /// The expected formats, which C-GET must negotiate in advance. Either field of a format can be
    /// empty if it is unknown. Common formats are then proposed.
    pub formats: Vec<Format>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    Study,
    Series {
        series_uid: String,
    },
    /// Each instance is requested separately, because many archives stop at the first failure.
    Instances {
        series_uid: String,
        instance_uids: Vec<String>,
    },
}

/// Receives the instances of a retrieval, one at a time.
///
/// The sink must validate each instance, and must limit their size and number. The time that it
/// spends does not count toward the timeout of the request.
pub trait InstanceSink: Send + Sync + 'static {
    fn receive(&self, instance: IncomingInstance) -> BoxFuture<'_, Result<(), SinkError>>;
}

pub struct IncomingInstance {
    /// The UIDs in the C-STORE request, or `None` for DICOMweb.
    pub announced: Option<AnnouncedSop>,
    /// The file, including its File Meta Information. It must be read before the sink returns.
    pub file: FileStream,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AnnouncedSop {
    pub sop_class: String,
    pub sop_instance: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SinkError {
    /// Rejects this instance, and continues the retrieval.
    Rejected,
    /// Ends the retrieval.
    Stop,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RetrieveSummary {
    /// The number of instances that were passed to the sink.
    pub received_count: u64,
    /// Describes the last failure that the archive reported, or a count of sub-operations that
    /// exceeds the number of received instances.
    pub reported_failure: Option<String>,
}

impl Selection {
    /// Returns the level of the requests, and the unique key of each request.
    pub(crate) fn requests(&self) -> (Scope, &[String]) {
        let study_uid = self.study_uid.clone();
        match &self.part {
            Part::Study => (Scope::Studies, slice::from_ref(&self.study_uid)),
            Part::Series { series_uid } => {
                (Scope::Series { study_uid }, slice::from_ref(series_uid))
            }
            Part::Instances {
                series_uid,
                instance_uids,
            } => {
                let series_uid = series_uid.clone();
                (
                    Scope::Instances {
                        study_uid,
                        series_uid,
                    },
                    instance_uids.as_slice(),
                )
            }
        }
    }
}
