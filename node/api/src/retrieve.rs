//! The response stream of `DicomService.Retrieve`.

use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use pacsvault_api::{
    FileStart, InstanceName, RetrieveRequest, RetrieveResponse, retrieve_response::Part,
};
use pacsvault_dicom::{attribute_value, tags};
use pacsvault_imaging::{
    open::{
        listing::{self, Intent, Selection},
        outgoing::{FileStream, OutgoingView, to_request_error},
        retrieval::{Priority, Retrieval},
    },
    storage::Archive,
};
use pacsvault_model::catalog::identity::conflict_kind_name;
use pacsvault_model::{
    ids::{ObjectKey, StudyItem, Tenant, Uid},
    wire::{InvalidField, parse_optional_text, parse_text, parse_version, required},
};
use pacsvault_net::budget;
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, RequestError};
use pacsvault_transport::status::{CallError, status_from_error};
use prost::bytes::Bytes;
use tonic::Status;

const CHUNK_BYTES_MAX: usize = 256 << 10;

pub async fn start(
    archive: Archive,
    request: RetrieveRequest,
) -> Result<BoxStream<'static, Result<RetrieveResponse, Status>>, CallError> {
    let tenant: Tenant = parse_text("tenant", &request.tenant)?;
    let study: Uid = parse_text("study", &request.study)?;
    let series = parse_optional_text("series", &request.series)?;
    let (instances, view) = match (
        parse_optional_text("instance", &request.instance)?,
        parse_version(request.version)?,
    ) {
        (Some(instance), version) => {
            let item = StudyItem::Instance {
                series: required("series", series)?,
                instance,
            };
            let key = ObjectKey::in_study(tenant.clone(), study.clone(), item);
            let mut instances = vec![
                archive
                    .lookup_with_freshness(&key, version, Freshness::Linearizable)
                    .await?,
            ];
            let view = listing::apply_view(&archive, &tenant, &study, &mut instances).await?;
            (instances, view)
        }
        (None, Some(_)) => return Err(InvalidField::new("version", "requires an instance").into()),
        (None, None) => {
            let selection = Selection {
                tenant: &tenant,
                study: &study,
                series: series.as_ref(),
            };
            let study = listing::open_study(&archive, selection, Intent::Read).await?;
            (study.instances, study.view)
        }
    };
    if instances.is_empty() {
        let message = "no instances found; they do not exist, or have been rejected";
        return Err(RequestError::new(Class::NotFound, ErrorCode::NotFound, message).into());
    }
    let files = Files {
        instance_count: instances.len() as u64,
        retrieval: Retrieval::new(&archive, instances, Priority::Throughput),
        view,
        current: None,
        chunk: Bytes::new(),
        first_failure: None,
    };
    let account = budget::current_peer();
    let parts = stream::try_unfold(files, move |files| account.clone().scope(files.step()));
    Ok(parts
        .map_ok(|part| RetrieveResponse { part: Some(part) })
        .map_err(|error| status_from_error(&error))
        .boxed())
}

struct Files {
    instance_count: u64,
    retrieval: Retrieval,
    view: OutgoingView,
    current: Option<(InstanceName, FileStream)>,
    /// The bytes of the current file that have been read but not sent.
    chunk: Bytes,
    /// Why the first omitted instance is unreadable. The call ends with this error.
    first_failure: Option<RequestError>,
}

impl Files {
    async fn step(mut self) -> Result<Option<(Part, Self)>, RequestError> {
        loop {
            match self.next_part().await {
                Ok(Some(part)) => return Ok(Some((part, self))),
                Ok(None) => return self.first_failure.map_or(Ok(None), Err),
                Err(error)
                    if error.code.is_unreadable() || error.code == ErrorCode::Unsupported =>
                {
                    self.first_failure.get_or_insert(error);
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn next_part(&mut self) -> Result<Option<Part>, RequestError> {
        while self.chunk.is_empty() {
            let Some((name, mut file)) = self.current.take() else {
                return self.open_next().await;
            };
            let Some(chunk) = file.try_next().await.map_err(to_request_error)? else {
                return Ok(Some(Part::End(name)));
            };
            self.chunk = chunk;
            self.current = Some((name, file));
        }
        Ok(Some(Part::Data(
            self.chunk.split_to(self.chunk.len().min(CHUNK_BYTES_MAX)),
        )))
    }

    async fn open_next(&mut self) -> Result<Option<Part>, RequestError> {
        let Some((version, stored)) = self.retrieval.open_next().await else {
            return Ok(None);
        };
        let key = &version.commit.key;
        let [study, series, instance] = [key.study(), key.series(), key.instance()]
            .map(|uid| uid.map(Uid::to_string).unwrap_or_default());
        let name = InstanceName {
            study,
            series,
            instance,
        };
        self.current = Some((
            name.clone(),
            self.view.apply(stored?).await.map_err(to_request_error)?,
        ));
        Ok(Some(Part::Start(FileStart {
            name: Some(name),
            sop_class: attribute_value(version.attributes(), tags::SOP_CLASS_UID).to_owned(),
            transfer_syntax: attribute_value(version.attributes(), tags::TRANSFER_SYNTAX_UID)
                .to_owned(),
            instance_count: self.instance_count,
            open_conflicts: self
                .view
                .open_conflicts
                .iter()
                .map(|kind| conflict_kind_name(*kind).to_owned())
                .collect(),
        })))
    }
}
