//! C-FIND: searches for patients, studies, series and instances (`SPEC: PS3.4 §C.4.1`).

use std::io;

use pacsvault_client::Client;
use pacsvault_dicom::{
    Encoding, Level,
    charset::encode,
    dataset::{DataSet, Value},
    lookup_searchable,
    parser::strict,
    tags,
};
use pacsvault_gateway_net::budget::Exhausted;
use pacsvault_model::{catalog::command::Attribute, ids::Tenant};
use pacsvault_ports::peer::{Class, ErrorCode, FindLevel, RequestError};

use super::{
    association::{DimseRequest, IncomingDataSet},
    command::status,
};
use crate::{
    gateway::{attribute_value, search_request},
    listing,
};

/// Attributes of an identifier that are not matching keys.
const NON_KEY_TAGS: [u32; 4] = [
    tags::QUERY_RETRIEVE_LEVEL,
    tags::SPECIFIC_CHARACTER_SET,
    tags::RETRIEVE_AE_TITLE,
    tags::INSTANCE_AVAILABILITY,
];
const UTF_8: &str = "ISO_IR 192";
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

/// Returns the matching keys of `identifier` that the cluster supports, and whether an unsupported
/// key with a value was ignored.
pub fn matching_keys(identifier: &DataSet, level: FindLevel) -> (Vec<Attribute>, bool) {
    let charset = identifier.charset();
    let mut keys = Vec::new();
    let mut has_ignored_keys = false;
    for element in &identifier.elements {
        let Value::Bytes(bytes) = &element.value else {
            continue;
        };
        if tags::is_group_length(element.tag) {
            continue;
        }
        let is_person_name = &element.vr == b"PN";
        let value = charset
            .decode(bytes, is_person_name)
            .0
            .trim_matches([' ', '\0'])
            .to_owned();
        if value.is_empty() || NON_KEY_TAGS.contains(&element.tag) {
            continue;
        }
        // Instance attributes, except for the SOP Instance UID, can be matched only at the instance
        // level.
        let key = lookup_searchable(element.tag).filter(|key| {
            key.level != Level::Instance
                || level == FindLevel::Instance
                || key.keyword == "SOPInstanceUID"
        });
        match key {
            Some(key) => keys.push(Attribute {
                tag: key.tag,
                value,
            }),
            None => has_ignored_keys = true,
        }
    }
    (keys, has_ignored_keys)
}

/// Handles the C-FIND requests of one association.
pub(super) struct FindService {
    client: Client,
    tenant: Tenant,
}

impl FindService {
    pub(super) fn new(client: Client, tenant: Tenant) -> Self {
        Self { client, tenant }
    }

    /// Handles a C-FIND request, with one pending response for each match.
    pub(super) async fn handle(&self, mut request: DimseRequest) -> io::Result<()> {
        let encoding = request.context()?.encoding();
        let identifier = match request.data.take() {
            Some(data) => read_identifier(data, encoding).await,
            None => Ok(DataSet::default()),
        };
        let identifier = match identifier {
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
        let Some(level) = parse_level(&identifier.ascii(tags::QUERY_RETRIEVE_LEVEL)) else {
            let response = request
                .command
                .response(status::DATA_SET_MISMATCH)
                .with_comment("Query/Retrieve Level must be PATIENT, STUDY, SERIES or IMAGE");
            return request.respond(&response).await;
        };
        let (filters, has_ignored_keys) = matching_keys(&identifier, level);
        let pending_status = if has_ignored_keys {
            status::PENDING_WARNING
        } else {
            status::PENDING
        };
        let mut search = search_request(&self.tenant, level, filters, PAGE_ROWS);
        loop {
            let (page, _memory) = match listing::search(&self.client, search.clone()).await {
                Ok(page) => page,
                Err(error) => {
                    tracing::warn!(peer = request.association.peer_ae_title, error = %error, "C-FIND failed");
                    return request
                        .respond(
                            &request
                                .command
                                .response(error_status(&error))
                                .with_error(&error),
                        )
                        .await;
                }
            };
            for row in &page.rows {
                if request.is_cancelled() {
                    return request
                        .respond(&request.command.response(status::CANCELLED))
                        .await;
                }
                let response_identifier =
                    self.response_identifier(&identifier, row, &request.association.local_ae_title);
                request
                    .respond_with_data(
                        &request.command.response(pending_status),
                        &response_identifier,
                    )
                    .await?;
            }
            search.page_token = page.next_page_token;
            if search.page_token.is_empty() {
                return request
                    .respond(&request.command.response(status::SUCCESS))
                    .await;
            }
        }
    }

    /// Builds the identifier of a pending response, which contains every requested attribute and
    /// the Retrieve AE Title.
    fn response_identifier(
        &self,
        identifier: &DataSet,
        row: &[Attribute],
        local_ae_title: &str,
    ) -> DataSet {
        let request_charset = identifier.ascii(tags::SPECIFIC_CHARACTER_SET);
        let mut texts = row
            .iter()
            .filter(|attribute| identifier.get(attribute.tag).is_some())
            .map(|attribute| &attribute.value);
        // Declare a character set only if a value is not ASCII. Prefer the character set of the
        // request, and use UTF-8 if that cannot encode every value.
        let charset = if texts.clone().all(|text| text.is_ascii()) {
            ""
        } else if texts.all(|text| encode(&request_charset, text).is_some()) {
            &request_charset
        } else {
            UTF_8
        };
        let mut response = DataSet::default();
        if identifier.get(tags::RETRIEVE_AE_TITLE).is_none() {
            response.push_text(tags::RETRIEVE_AE_TITLE, local_ae_title, "");
        }
        if !charset.is_empty() {
            response.push_text(tags::SPECIFIC_CHARACTER_SET, charset, "");
        }
        let is_returned = |tag| tag != tags::SPECIFIC_CHARACTER_SET && !tags::is_group_length(tag);
        for element in identifier
            .elements
            .iter()
            .filter(|element| is_returned(element.tag))
        {
            let text = match element.tag {
                tags::QUERY_RETRIEVE_LEVEL => identifier.ascii(tags::QUERY_RETRIEVE_LEVEL),
                tags::RETRIEVE_AE_TITLE => local_ae_title.to_owned(),
                tags::INSTANCE_AVAILABILITY => "ONLINE".to_owned(),
                // US is the only binary VR among the indexed attributes. All other values are text.
                tag if &tags::vr_of(tag) == b"US" => {
                    match attribute_value(row, tag).parse() {
                        Ok(number) => response.push_u16(tag, number),
                        Err(_) => response.push_text(tag, "", ""),
                    }
                    continue;
                }
                tag => attribute_value(row, tag).to_owned(),
            };
            if matches!(element.value, Value::Items(_)) {
                response.push_items(element.tag, Vec::new());
            } else {
                response.push_text(element.tag, &text, charset);
            }
        }
        response
    }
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
