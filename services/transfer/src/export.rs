//! Writes the de-identified studies of a search result to a directory.
//!
//! # Invariants
//!
//! - The directory contains only complete, de-identified instances, which are named
//!   `PSEUDONYM/STUDY/SERIES/INSTANCE.dcm` after their new UIDs. Original keys are reported only to
//!   the caller.
//! - Studies and instances are processed in the order of their new UIDs, so the times of the files
//!   do not reveal the order of the original dates or UIDs.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};

use futures::{StreamExt, stream};
use pacsvault_client::{
    Class, Client, ErrorCode, Find, FindLevel, RequestError, Uid,
    outgoing::{OutgoingView, to_request_error},
};
use pacsvault_coordinator::retry::{backoff, is_retryable};
use pacsvault_deid::{
    Deidentified, Error, Exclusion, Project, Subject, deidentify_file, has_several_patients,
};
use pacsvault_dicom::{attribute_value, tags};
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{ObjectLocation, StudyItem},
};
use pacsvault_ports::trace_context::{Actor, TraceContext, current_actor};
use pacsvault_runtime::files::{IfExists, PendingFile};

/// The maximum number of studies in one export. Their UIDs are sorted in memory.
const STUDIES_MAX: usize = 1_000_000;
const CONCURRENT_INSTANCES_MAX: usize = 8;
/// The maximum number of attempts to read one instance.
const ATTEMPTS_MAX: u32 = 4;
const FILE_MODE: u32 = 0o600;

/// The reason why an export cannot start or continue.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("cannot write to {}: {source}", path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error(
        "cannot export to {}: the directory is not empty, and its files could identify patients; \
         specify a new directory",
        .0.display()
    )]
    NotEmpty(PathBuf),
    #[error("cannot export more than {STUDIES_MAX} studies at a time; add a search condition")]
    TooManyStudies,
    #[error("cannot export the search result: a study has no valid UID; report this as a bug")]
    InvalidSearchResult,
}

/// The result for one instance.
#[derive(Debug)]
pub enum Outcome {
    Written {
        size_bytes: u64,
        /// See [`Deidentified::private_loss`].
        private_loss: Option<&'static str>,
    },
    Excluded(Exclusion),
    /// The instance could not be read, or the study could not be listed.
    Failed(RequestError),
}

impl From<Error> for Outcome {
    fn from(error: Error) -> Self {
        match error {
            Error::Excluded(exclusion) => Self::Excluded(exclusion),
            Error::Read(error) => Self::Failed(to_request_error(error)),
        }
    }
}

/// The totals of an export.
#[derive(Debug, Default)]
pub struct Summary {
    /// The studies of which at least one instance was written.
    pub studies: u64,
    pub files: u64,
    pub bytes: u64,
    pub excluded: u64,
    /// The instances that could not be read, and the studies that could not be listed.
    pub failed: u64,
    /// The [`Deidentified::private_loss`] of each series that has one, by its directory.
    pub private_losses: BTreeMap<PathBuf, &'static str>,
}

/// Returns the studies that match `find`, in the order in which they must be exported.
///
/// # Errors
/// Fails if the search fails or has too many results.
pub async fn find_studies(
    client: &Client,
    project: &Project,
    mut find: Find,
) -> Result<Vec<Uid>, ExportError> {
    find.level = FindLevel::Study;
    let mut studies = BTreeMap::new();
    loop {
        // `Client::search` can fall back to a stale index, which may still have a removed label.
        let page = client.coordinator().search(find.clone()).await?;
        for row in &page.rows {
            let study: Uid = attribute_value(row, tags::STUDY_INSTANCE_UID)
                .parse()
                .map_err(|_| ExportError::InvalidSearchResult)?;
            studies.insert(project.uid(study.as_str()), study);
        }
        if studies.len() > STUDIES_MAX {
            return Err(ExportError::TooManyStudies);
        }
        if page.next_page_token.is_empty() {
            return Ok(studies.into_values().collect());
        }
        find.page_token = page.next_page_token;
    }
}

/// An export into one directory.
pub struct Export<'a> {
    client: &'a Client,
    project: &'a Project,
    dir: &'a Path,
    /// The destination that the audit log records.
    recipient: String,
}

struct PlannedFile {
    version: CommittedVersion,
    series: Uid,
    subject: Subject,
    series_dir: PathBuf,
    name: String,
}

impl<'a> Export<'a> {
    /// Creates `dir` if it does not exist. The audit log records each study as exported to
    /// `project/PROJECT_NAME`, followed by `+reviewed` if the project has reviewed images.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or is not empty.
    pub fn create(
        client: &'a Client,
        project: &'a Project,
        project_name: &str,
        dir: &'a Path,
    ) -> Result<Self, ExportError> {
        let suffix = if project.has_reviewed_images() {
            "+reviewed"
        } else {
            ""
        };
        let export = Self {
            client,
            project,
            dir,
            recipient: format!("project/{project_name}{suffix}"),
        };
        let mut entries = fs::create_dir_all(dir)
            .and_then(|()| fs::read_dir(dir))
            .map_err(|error| export.write_error(error))?;
        if entries.next().is_some() {
            return Err(ExportError::NotEmpty(dir.to_owned()));
        }
        Ok(export)
    }

    /// Writes the instances in the outgoing view of `study`, and adds them to `summary`. `report`
    /// receives the original key and the outcome of each instance, or the UID of the study if it
    /// cannot be listed.
    ///
    /// # Errors
    /// Fails if a file cannot be written. No partial file remains.
    pub async fn write_study(
        &self,
        study: &Uid,
        summary: &mut Summary,
        mut report: impl FnMut(&str, &Outcome),
    ) -> Result<(), ExportError> {
        let (instances, view) = match self.list(study).await {
            Ok(listed) => listed,
            Err(error) => {
                summary.failed += 1;
                report(study.as_str(), &Outcome::Failed(error));
                return Ok(());
            }
        };
        let view = &view;
        let has_conflict = has_several_patients(&instances, view);
        let mut files: Vec<PlannedFile> = instances
            .into_iter()
            .filter_map(|version| self.plan(study, view, version))
            .collect();
        files.sort_by(|a, b| a.name.cmp(&b.name));
        let mut results = stream::iter(&files)
            .map(|file| async move {
                if has_conflict {
                    return (file, Ok(Outcome::Excluded(Exclusion::PatientConflict)));
                }
                (file, self.write_with_retries(file, view).await)
            })
            .buffered(CONCURRENT_INSTANCES_MAX);
        let files_before = summary.files;
        while let Some((file, result)) = results.next().await {
            let outcome = result.map_err(|error| self.write_error(error))?;
            match outcome {
                Outcome::Written {
                    size_bytes,
                    private_loss,
                } => {
                    summary.files += 1;
                    summary.bytes += size_bytes;
                    if let Some(loss) = private_loss {
                        summary.private_losses.insert(file.series_dir.clone(), loss);
                    }
                }
                Outcome::Excluded(_) => summary.excluded += 1,
                Outcome::Failed(_) => summary.failed += 1,
            }
            report(&file.version.key().to_string(), &outcome);
        }
        summary.studies += u64::from(summary.files > files_before);
        Ok(())
    }

    /// Returns the visible instances of `study`, and its outgoing view.
    async fn list(
        &self,
        study: &Uid,
    ) -> Result<(Vec<CommittedVersion>, OutgoingView), RequestError> {
        let study = self.client.open_study(study).await?;
        Ok((study.instances, study.view))
    }

    /// Returns `None` unless `version` is an instance.
    fn plan(
        &self,
        study: &Uid,
        view: &OutgoingView,
        version: CommittedVersion,
    ) -> Option<PlannedFile> {
        let ObjectLocation::Study {
            item: StudyItem::Instance { series, instance },
            ..
        } = version.key().location
        else {
            return None;
        };
        let subject = self
            .project
            .subject(study, &view.attributes(version.attributes()));
        let series_dir = self
            .dir
            .join(subject.pseudonym())
            .join(self.project.uid(study.as_str()))
            .join(self.project.uid(series.as_str()));
        Some(PlannedFile {
            version,
            series,
            subject,
            series_dir,
            name: format!("{}.dcm", self.project.uid(instance.as_str())),
        })
    }

    async fn write_with_retries(
        &self,
        file: &PlannedFile,
        view: &OutgoingView,
    ) -> io::Result<Outcome> {
        let mut attempt = 1;
        loop {
            let actor = Actor {
                recipient: self.recipient.clone(),
                ..current_actor().as_deref().cloned().unwrap_or_default()
            };
            let context = TraceContext::current().with_actor(Some(actor));
            match context.attach(self.write(file, view)).await? {
                Outcome::Failed(error) if is_retryable(error.class) && attempt < ATTEMPTS_MAX => {}
                outcome => return Ok(outcome),
            }
            let env = self.client.env();
            env.sleep(backoff(attempt, env.random())).await;
            attempt += 1;
        }
    }

    /// Makes one attempt. Only a failure of the local file system is returned as an error.
    async fn write(&self, file: &PlannedFile, view: &OutgoingView) -> io::Result<Outcome> {
        let Deidentified {
            mut content,
            private_loss,
        } = match self.open(file, view).await {
            Ok(opened) => opened,
            Err(error) => return Ok(error.into()),
        };
        // The directories are created last, so that an excluded instance leaves nothing behind.
        let pending_path = self.dir.join(&file.name);
        let mut pending =
            run_blocking(move || PendingFile::for_path(&pending_path, FILE_MODE)).await?;
        let mut size_bytes = 0;
        while let Some(chunk) = content.next().await {
            let chunk = match chunk {
                Ok(chunk) => chunk,
                Err(error) => return Ok(Error::from(error).into()),
            };
            size_bytes += chunk.len() as u64;
            pending = run_blocking(move || pending.write_all(&chunk).map(|()| pending)).await?;
        }
        let series_dir = file.series_dir.clone();
        let path = series_dir.join(&file.name);
        run_blocking(move || {
            fs::create_dir_all(series_dir)?;
            Ok(pending.publish(&path, IfExists::Fail)?)
        })
        .await?;
        Ok(Outcome::Written {
            size_bytes,
            private_loss,
        })
    }

    async fn open(&self, file: &PlannedFile, view: &OutgoingView) -> Result<Deidentified, Error> {
        let version = &file.version;
        if version.details.is_none() {
            let message = "cannot decrypt the attributes of the instance; check the keyring";
            let error = RequestError::new(Class::Reject, ErrorCode::KeysUnavailable, message);
            return Err(Error::Read(io::Error::other(error)));
        }
        let sop_class = attribute_value(version.attributes(), tags::SOP_CLASS_UID);
        let project = self.project.for_instance(&file.series, sop_class);
        project.check_sop_class(sop_class)?;
        let outgoing = self
            .client
            .read_instance(view, version)
            .await
            .map_err(io::Error::other)?;
        deidentify_file(outgoing, &project, &file.subject).await
    }

    fn write_error(&self, source: io::Error) -> ExportError {
        ExportError::Write {
            path: self.dir.to_owned(),
            source,
        }
    }
}

async fn run_blocking<T: Send + 'static>(
    operation: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(operation)
        .await
        .map_err(io::Error::other)?
}
