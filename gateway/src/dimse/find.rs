//! C-FIND: which patients, studies, series and images there are (`SPEC: PS3.4 §C.4.1`).

use std::io;

use pacsvault_client::Client;
use pacsvault_dicom::{
    Level,
    charset::encode,
    dataset::{DataSet, Value},
    parser::strict,
    searched, tags,
};
use pacsvault_model::{catalog::command::Attribute, ids::Tenant};
use pacsvault_ports::peer::{Class, FindLevel, RequestError};

use super::{association::Request, command::status};
use crate::gateway::{question, value};

/// Attributes of an identifier that are not matching keys.
const NOT_MATCHED: [u32; 4] =
    [tags::QUERY_RETRIEVE_LEVEL, tags::SPECIFIC_CHARACTER_SET, tags::RETRIEVE_AE_TITLE, tags::INSTANCE_AVAILABILITY];
const UTF_8: &str = "ISO_IR 192";
/// Rows asked for at once.
const PAGE_ROWS: usize = 200;

/// What a row is, by its name in a query.
pub fn level_of(name: &str) -> Option<FindLevel> {
    match name {
        "PATIENT" => Some(FindLevel::Patient),
        "STUDY" => Some(FindLevel::Study),
        "SERIES" => Some(FindLevel::Series),
        "IMAGE" => Some(FindLevel::Instance),
        _ => None,
    }
}

/// Keys of a query that the vault can compare, and whether there were others with a value.
pub fn keys(identifier: &DataSet, level: FindLevel) -> (Vec<Attribute>, bool) {
    let charset = identifier.charset();
    let (mut keys, mut passed_over) = (Vec::new(), false);
    for element in &identifier.elements {
        let Value::Bytes(bytes) = &element.value else { continue };
        if tags::is_group_length(element.tag) {
            continue;
        }
        let is_name = &element.vr == b"PN";
        let value = charset.decode(bytes, is_name).0.trim_matches([' ', '\0']).to_owned();
        if value.is_empty() || NOT_MATCHED.contains(&element.tag) {
            continue;
        }
        // What describes single images says nothing of studies.
        let known = searched(element.tag).filter(|known| {
            known.level != Level::Instance || level == FindLevel::Instance || known.keyword == "SOPInstanceUID"
        });
        match known {
            Some(known) => keys.push(Attribute { tag: known.tag, value }),
            None => passed_over = true,
        }
    }
    (keys, passed_over)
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

    /// Answers a query.
    pub(super) async fn find(&self, mut request: Request) -> io::Result<()> {
        let form = request.context()?.form();
        let bytes = match request.data.take() {
            Some(data) => data.whole().await?,
            None => bytes::Bytes::new(),
        };
        let identifier = match strict::parse(&bytes, form) {
            Ok(identifier) => identifier,
            Err(error) => {
                let answer = request.command.answer(status::NOT_UNDERSTOOD).comment(&error.to_string());
                return request.answer(&answer).await;
            }
        };
        let Some(level) = level_of(&identifier.ascii(tags::QUERY_RETRIEVE_LEVEL)) else {
            let answer = request
                .command
                .answer(status::MISMATCH)
                .comment("Query/Retrieve Level must be PATIENT, STUDY, SERIES or IMAGE");
            return request.answer(&answer).await;
        };
        let (wanted, passed_over) = keys(&identifier, level);
        let pending = if passed_over { status::PENDING_WARNING } else { status::PENDING };
        let mut find = question(&self.tenant, level, wanted, PAGE_ROWS);
        loop {
            let page = match self.client.search(find.clone()).await {
                Ok(page) => page,
                Err(fault) => {
                    tracing::warn!(peer = request.association.peer, error = %fault, "C-FIND failed");
                    return request.answer(&request.command.answer(status_of(&fault)).error_comment(&fault)).await;
                }
            };
            for row in &page.rows {
                if request.is_cancelled() {
                    return request.answer(&request.command.answer(status::CANCELLED)).await;
                }
                let answer = self.row(&identifier, row, &request.association.own);
                request.answer_with(&request.command.answer(pending), &answer).await?;
            }
            find.page_token = page.next_page_token;
            if find.page_token.is_empty() {
                return request.answer(&request.command.answer(status::SUCCESS)).await;
            }
        }
    }

    /// One answer: everything that was asked for, and where it can be had.
    fn row(&self, identifier: &DataSet, row: &[Attribute], own_title: &str) -> DataSet {
        let declared = identifier.ascii(tags::SPECIFIC_CHARACTER_SET);
        let mut texts = row.iter().filter(|attribute| identifier.get(attribute.tag).is_some()).map(|it| &it.value);
        // Named only where it matters. In the sets of who asks, if they have all characters; else in the one that has every character.
        let charset = if texts.clone().all(|text| text.is_ascii()) {
            ""
        } else if texts.all(|text| encode(&declared, text).is_some()) {
            &declared
        } else {
            UTF_8
        };
        let mut answer = DataSet::default();
        if identifier.get(tags::RETRIEVE_AE_TITLE).is_none() {
            answer.push_text(tags::RETRIEVE_AE_TITLE, own_title, "");
        }
        if !charset.is_empty() {
            answer.push_text(tags::SPECIFIC_CHARACTER_SET, charset, "");
        }
        let is_returned = |tag| tag != tags::SPECIFIC_CHARACTER_SET && !tags::is_group_length(tag);
        for element in identifier.elements.iter().filter(|element| is_returned(element.tag)) {
            let text = match element.tag {
                tags::QUERY_RETRIEVE_LEVEL => identifier.ascii(tags::QUERY_RETRIEVE_LEVEL),
                tags::RETRIEVE_AE_TITLE => own_title.to_owned(),
                tags::INSTANCE_AVAILABILITY => "ONLINE".to_owned(),
                // Two bytes each; all others are text.
                tag if &tags::vr_of(tag) == b"US" => {
                    match value(row, tag).parse() {
                        Ok(number) => answer.push_u16(tag, number),
                        Err(_) => answer.push_text(tag, "", ""),
                    }
                    continue;
                }
                tag => value(row, tag).to_owned(),
            };
            if matches!(element.value, Value::Items(_)) {
                answer.push_items(element.tag, Vec::new());
            } else {
                answer.push_text(element.tag, &text, charset);
            }
        }
        answer
    }
}

/// What who asked is told.
pub fn status_of(fault: &RequestError) -> u16 {
    match fault.class {
        Class::Reject if fault.is_denial() => status::NOT_ALLOWED,
        Class::Reject => status::MISMATCH,
        Class::Retry | Class::Unknown | Class::Exhausted => status::NO_RESOURCES,
        Class::NotFound | Class::Corrupt | Class::Bug => status::NOT_UNDERSTOOD,
    }
}
