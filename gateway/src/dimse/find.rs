//! C-FIND: searches for patients, studies, series and instances (`SPEC: PS3.4 §C.4.1`).

use std::io;
use std::sync::Arc;

use pacsvault_client::Client;
use pacsvault_dicom::{
    Encoding, dataset::DataSet, parser::strict, query::combine_dates_and_times, tags,
};
use pacsvault_dimse::{
    association::{DimseRequest, IncomingDataSet},
    command::status,
};
use pacsvault_model::{config::Peer, study_view::REVIEW_NOTICE};
use pacsvault_net::budget::Exhausted;
use pacsvault_ports::peer::{Class, ErrorCode, Find, FindLevel, RequestError};

use super::{
    identifier::RequestKeys,
    repository_query::{self, InvalidPaging, Paging},
};
use crate::{
    isolation::{STALE_NOTICE, Staleness},
    search::{Search, has_open_conflict},
};

/// The number of rows in one search request to the cluster.
const PAGE_ROWS: usize = 200;
/// The maximum size of an identifier, which is enough for a list of 16,000 UIDs.
const IDENTIFIER_BYTES_MAX: usize = 1 << 20;
/// The maximum number of elements in an identifier. Each is repeated in every response.
const IDENTIFIER_ELEMENTS_MAX: u64 = 1_024;

/// Reads and parses the identifier of a C-FIND, C-MOVE or C-GET request.
///
/// # Errors
///
/// Fails if the identifier is incomplete, malformed or too large, or if memory is exhausted.
pub(super) async fn read_identifier(
    data: IncomingDataSet,
    encoding: Encoding,
) -> Result<DataSet, RequestError> {
    let invalid =
        |reason: String| RequestError::new(Class::Reject, ErrorCode::InvalidArgument, reason);
    let bytes = data.read_to_end(IDENTIFIER_BYTES_MAX).await;
    let bytes = bytes.map_err(|error| match error.downcast::<Exhausted>() {
        Ok(exhausted) => exhausted.into(),
        Err(error) => invalid(error.to_string()),
    })?;
    if strict::measure(&bytes, encoding).element_count > IDENTIFIER_ELEMENTS_MAX {
        return Err(invalid(format!(
            "the Identifier has more than {IDENTIFIER_ELEMENTS_MAX} elements"
        )));
    }
    strict::parse(&bytes, encoding).map_err(|error| invalid(error.to_string()))
}

/// Parses a Query/Retrieve Level.
pub fn parse_level(name: &str) -> Option<FindLevel> {
    match name {
        "PATIENT" => Some(FindLevel::Patient),
        "STUDY" => Some(FindLevel::Study),
        "SERIES" => Some(FindLevel::Series),
        "IMAGE" => Some(FindLevel::Instance),
        _ => None,
    }
}

/// Returns whether the information model of a Query/Retrieve SOP class has `level` (`SPEC: PS3.4
/// §C.6`).
pub(super) fn has_level(sop_class: &str, level: FindLevel) -> bool {
    const STUDY_ROOT: &str = "1.2.840.10008.5.1.4.1.2.2.";
    const PATIENT_STUDY_ONLY: &str = "1.2.840.10008.5.1.4.1.2.3.";
    match level {
        FindLevel::Patient => {
            !sop_class.starts_with(STUDY_ROOT) && sop_class != repository_query::SOP_CLASS
        }
        FindLevel::Study => true,
        FindLevel::Series | FindLevel::Instance => !sop_class.starts_with(PATIENT_STUDY_ONLY),
    }
}

/// Handles the C-FIND requests of one association.
pub(super) struct FindService {
    client: Client,
    peer: Arc<Peer>,
}

impl FindService {
    pub(super) fn new(client: Client, peer: Arc<Peer>) -> Self {
        Self { client, peer }
    }

    /// Handles a C-FIND request, with one pending response for each match.
    pub(super) async fn handle(&self, mut request: DimseRequest) -> io::Result<()> {
        let encoding = request.context()?.encoding();
        let identifier = match request.data.take() {
            Some(data) => read_identifier(data, encoding).await,
            None => Ok(DataSet::default()),
        };
        let mut identifier = match identifier {
            Ok(identifier) => identifier,
            Err(error) => {
                let status = match error.class {
                    Class::Exhausted => status::OUT_OF_RESOURCES,
                    _ => status::CANNOT_UNDERSTAND,
                };
                let response = request
                    .command
                    .response(status)
                    .with_comment(&error.message);
                return request.respond(&response).await;
            }
        };
        let context = request.context()?;
        let options = context.find_options;
        let level = parse_level(&identifier.ascii(tags::QUERY_RETRIEVE_LEVEL))
            .filter(|level| has_level(&context.sop_class, *level));
        let Some(level) = level else {
            let response = request
                .command
                .response(status::DATA_SET_MISMATCH)
                .with_comment("the information model does not have this Query/Retrieve Level");
            return request.respond(&response).await;
        };
        let paging = (context.sop_class == repository_query::SOP_CLASS)
            .then(|| Paging::extract(&mut identifier, level));
        let mut keys = RequestKeys::parse(&identifier, level);
        let filters = std::mem::take(&mut keys.filters);
        let mut query = Find::new(&self.peer.tenant, level, filters, PAGE_ROWS);
        query.fuzzy = options.has_fuzzy_names;
        if options.combines_date_and_time {
            combine_dates_and_times(&mut query.filters);
        }
        match paging {
            None => self.send_matches(&request, &keys, query).await,
            Some(Ok(paging)) => self.send_records(&request, &keys, query, &paging).await,
            Some(Err(error)) => {
                let response = request.command.response(match error {
                    InvalidPaging::PriorKey => status::INVALID_PRIOR_RECORD_KEY,
                    InvalidPaging::Maximum => status::DATA_SET_MISMATCH,
                });
                request
                    .respond(&response.with_comment(&error.to_string()))
                    .await
            }
        }
    }

    /// Sends all matches, followed by the final response.
    async fn send_matches(
        &self,
        request: &DimseRequest,
        keys: &RequestKeys,
        query: Find,
    ) -> io::Result<()> {
        let staleness = Staleness::begin(&self.client);
        let mut search = Search::new(&self.client, query);
        let pending = request.command.response(pending_status(keys));
        let mut has_conflict = false;
        while search.has_more() {
            let (rows, _memory) = match search.next_page().await {
                Ok(page) => page,
                Err(error) => return respond_with_error(request, &error).await,
            };
            has_conflict |= has_open_conflict(&rows);
            for row in &rows {
                if request.is_cancelled() {
                    return finish(request, status::CANCELLED, staleness.is_stale()).await;
                }
                let identifier = keys.response(row, &request.association.local_ae_title);
                request.respond_with_data(&pending, &identifier).await?;
            }
        }
        if has_conflict && !staleness.is_stale() {
            return request
                .respond(
                    &request
                        .command
                        .response(status::SUCCESS)
                        .with_comment(REVIEW_NOTICE),
                )
                .await;
        }
        finish(request, status::SUCCESS, staleness.is_stale()).await
    }

    /// Sends the next records of a Repository Query, followed by the final response.
    async fn send_records(
        &self,
        request: &DimseRequest,
        keys: &RequestKeys,
        query: Find,
        paging: &Paging,
    ) -> io::Result<()> {
        let staleness = Staleness::begin(&self.client);
        let (records, _memory) = match paging.fetch(&self.client, query).await {
            Ok(records) => records,
            Err(error) => return respond_with_error(request, &error).await,
        };
        // The inventory of an isolated site could be incomplete.
        if staleness.is_stale() {
            return finish(request, status::OUT_OF_RESOURCES, true).await;
        }
        let pending = request.command.response(pending_status(keys));
        for (key, row) in &records.rows {
            if request.is_cancelled() {
                return finish(request, status::CANCELLED, staleness.is_stale()).await;
            }
            let mut identifier = keys.response(row, &request.association.local_ae_title);
            if paging.returns_keys {
                identifier.push_bytes(tags::RECORD_KEY, key.to_string());
            }
            request.respond_with_data(&pending, &identifier).await?;
        }
        let status = if records.has_more {
            status::RESPONSE_LIMIT_REACHED
        } else {
            status::SUCCESS
        };
        finish(request, status, staleness.is_stale()).await
    }
}

fn pending_status(keys: &RequestKeys) -> u16 {
    if keys.has_unsupported_keys {
        status::PENDING_WARNING
    } else {
        status::PENDING
    }
}

async fn finish(request: &DimseRequest, status: u16, is_stale: bool) -> io::Result<()> {
    let mut response = request.command.response(status);
    if is_stale {
        response = response.with_comment(STALE_NOTICE);
    }
    request.respond(&response).await
}

async fn respond_with_error(request: &DimseRequest, error: &RequestError) -> io::Result<()> {
    request.explain_failure(error);
    let response = request.command.response(error_status(error));
    request.respond(&response.with_error(error)).await
}

/// Maps an error to the status of a C-FIND, C-MOVE or C-GET response.
pub fn error_status(error: &RequestError) -> u16 {
    match error.class {
        Class::Reject if error.is_denial() => status::NOT_AUTHORIZED,
        Class::Reject => status::DATA_SET_MISMATCH,
        Class::Retry | Class::Unknown | Class::Exhausted => status::OUT_OF_RESOURCES,
        Class::NotFound | Class::Corrupt | Class::Bug => status::CANNOT_UNDERSTAND,
    }
}
