//! The `find` command, which searches for patients, studies, series and instances by their
//! attributes.

use std::collections::BTreeMap;

use pacsvault_cli_args::{self as args, ResultLevel};
use pacsvault_client::Client;
use pacsvault_dicom::{Vr, keyword, lookup_searchable, lookup_searchable_by_name, tags};
use pacsvault_model::{catalog::command::Attribute, limits::LIST_ROWS_MAX};
use pacsvault_ports::peer::{Find, FindLevel};
use serde_json::{Map, Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Listing, Report, Row, count_text, eprint_line},
};
use pacsvault_client::curation::patient::format_value;

/// Returns the header and the DICOM tag of each table column for the given query level.
fn columns(level: ResultLevel) -> &'static [(&'static str, u32)] {
    match level {
        ResultLevel::Patients => &[
            ("PATIENT", tags::PATIENT_NAME),
            ("PATIENT ID", tags::PATIENT_ID),
            ("BIRTH DATE", tags::PATIENT_BIRTH_DATE),
            ("STUDIES", tags::NUMBER_OF_PATIENT_RELATED_STUDIES),
            ("INSTANCES", tags::NUMBER_OF_PATIENT_RELATED_INSTANCES),
        ],
        ResultLevel::Studies => &[
            ("DATE", tags::STUDY_DATE),
            ("PATIENT", tags::PATIENT_NAME),
            ("PATIENT ID", tags::PATIENT_ID),
            ("MODALITY", tags::MODALITIES_IN_STUDY),
            ("DESCRIPTION", tags::STUDY_DESCRIPTION),
            ("INSTANCES", tags::NUMBER_OF_STUDY_RELATED_INSTANCES),
            ("STUDY UID", tags::STUDY_INSTANCE_UID),
        ],
        ResultLevel::Series => &[
            ("DATE", tags::STUDY_DATE),
            ("PATIENT", tags::PATIENT_NAME),
            ("MODALITY", tags::MODALITY),
            ("NUMBER", tags::SERIES_NUMBER),
            ("DESCRIPTION", tags::SERIES_DESCRIPTION),
            ("INSTANCES", tags::NUMBER_OF_SERIES_RELATED_INSTANCES),
            ("STUDY UID", tags::STUDY_INSTANCE_UID),
            ("SERIES UID", tags::SERIES_INSTANCE_UID),
        ],
        ResultLevel::Instances => &[
            ("DATE", tags::STUDY_DATE),
            ("PATIENT", tags::PATIENT_NAME),
            ("MODALITY", tags::MODALITY),
            ("NUMBER", tags::INSTANCE_NUMBER),
            ("STUDY UID", tags::STUDY_INSTANCE_UID),
            ("SERIES UID", tags::SERIES_INSTANCE_UID),
            ("SOP INSTANCE UID", tags::SOP_INSTANCE_UID),
        ],
    }
}

/// Parses search terms, each of which is either `Keyword=value` or a word of the patient's name.
///
/// Returns the filters, and whether the patient's name is to be matched as free text.
pub(super) fn parse_terms(terms: &[String]) -> Result<(Vec<Attribute>, bool), Failure> {
    let mut filters = Vec::new();
    let mut words = Vec::new();
    for term in terms {
        let Some((name, value)) = term.split_once('=') else {
            words.push(term.as_str());
            continue;
        };
        let indexed = lookup_searchable_by_name(name).ok_or_else(|| {
            Failure::usage(format!(
                "cannot search by {name}: the attribute is not indexed"
            ))
            .with_hint(
                "use a DICOM keyword such as PatientID, StudyDate or Modality; `pacsvault find \
                 --help` lists the indexed attributes",
            )
        })?;
        filters.push(Attribute {
            tag: indexed.tag,
            value: value.to_owned(),
        });
    }
    let has_free_text = !words.is_empty();
    if has_free_text {
        if filters.iter().any(|filter| {
            lookup_searchable(filter.tag).is_some_and(|attribute| attribute.vr == Vr::Pn)
        }) {
            return Err(Failure::usage(
                "cannot combine free-text name search with a name attribute such as \
                 PatientName=VALUE; use one or the other",
            ));
        }
        filters.push(Attribute {
            tag: tags::PATIENT_NAME,
            value: words.join(" "),
        });
    }
    Ok((filters, has_free_text))
}

/// Parses a sort key such as `-StudyDate`. Returns the tag, and whether the order is descending.
fn parse_sort_key(text: &str) -> Result<(u32, bool), Failure> {
    let (name, descending) = text
        .strip_prefix('-')
        .map_or((text, false), |name| (name, true));
    let indexed = lookup_searchable_by_name(name).ok_or_else(|| {
        Failure::usage(format!(
            "cannot sort by {name}: the attribute is not indexed"
        ))
    })?;
    Ok((indexed.tag, descending))
}

pub async fn run(context: &Context, args: args::Find) -> Result<(), Failure> {
    let (filters, fuzzy) = parse_terms(&args.conditions)?;
    let client = context.connect()?;
    let level = match args.level {
        ResultLevel::Patients => FindLevel::Patient,
        ResultLevel::Studies => FindLevel::Study,
        ResultLevel::Series => FindLevel::Series,
        ResultLevel::Instances => FindLevel::Instance,
    };
    let find = Find {
        fuzzy,
        order: args.sort.as_deref().map(parse_sort_key).transpose()?,
        count: args.count,
        ..Find::new(&client.config().tenant, level, filters, LIST_ROWS_MAX)
    };
    if args.count {
        let total = client
            .search(Find {
                page_size: 1,
                ..find
            })
            .await?
            .total;
        let total = total.ok_or_else(|| {
            Failure::usage(
                "cannot count instances across multiple series; restrict the query to one series",
            )
        })?;
        context.out.print(&MatchCount { total });
        return Ok(());
    }
    let is_truncated = print_matches(context, &client, find, &args).await?;
    if is_truncated {
        eprint_line(format!(
            "note: output is limited to {}; use --limit 0 to show all results",
            count_text(args.limit, "row")
        ));
    }
    Ok(())
}

/// The number of search results.
struct MatchCount {
    total: u64,
}

impl Report for MatchCount {
    fn json(&self) -> Value {
        json!({ "count": self.total })
    }

    fn text(&self) -> String {
        self.total.to_string()
    }
}

/// A search result, and the attributes that the table shows.
struct MatchRow<'a> {
    attributes: &'a [Attribute],
    columns: &'a [(&'a str, u32)],
}

impl Row for MatchRow<'_> {
    fn json(&self) -> Value {
        attributes_json(self.attributes)
    }

    fn cells(&self) -> Vec<String> {
        let by_tag: BTreeMap<u32, &str> = self
            .attributes
            .iter()
            .map(|attribute| (attribute.tag, attribute.value.as_str()))
            .collect();
        self.columns
            .iter()
            .map(|(_, tag)| format_value(*tag, by_tag.get(tag).copied().unwrap_or_default()))
            .collect()
    }
}

/// Prints search results up to `--limit`. Returns whether more results exist.
async fn print_matches(
    context: &Context,
    client: &Client,
    mut find: Find,
    args: &args::Find,
) -> Result<bool, Failure> {
    let limit = usize::try_from(args.limit)
        .ok()
        .filter(|limit| *limit > 0)
        .unwrap_or(usize::MAX);
    let columns = columns(args.level);
    let mut listing = Listing::new(context.out);
    let mut row_count = 0;
    loop {
        find.page_size = (limit - row_count).min(LIST_ROWS_MAX);
        let page = client.search(find.clone()).await?;
        for row in &page.rows {
            row_count += 1;
            listing.push(&MatchRow {
                attributes: row,
                columns,
            });
        }
        let is_last_page = page.next_page_token.is_empty();
        find.page_token = page.next_page_token;
        if is_last_page || row_count >= limit {
            if row_count == 0 {
                let hint = if find.fuzzy {
                    "; free text matches only patient names, so use PatientID=VALUE to search by ID"
                } else {
                    ""
                };
                eprint_line(format!("note: no matches found{hint}"));
            } else {
                let headers: Vec<&str> = columns.iter().map(|(header, _)| *header).collect();
                listing.finish(&headers);
            }
            return Ok(!is_last_page);
        }
    }
}

/// Returns a JSON object that maps each attribute's DICOM keyword to its value.
fn attributes_json(row: &[Attribute]) -> Value {
    Value::Object(
        row.iter()
            .map(|attribute| (keyword(attribute.tag), attribute.value.clone().into()))
            .collect::<Map<_, _>>(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_are_parsed_as_filters_or_free_text() {
        let parse = |arguments: &[&str]| {
            parse_terms(
                &arguments
                    .iter()
                    .map(|&term| term.to_owned())
                    .collect::<Vec<_>>(),
            )
        };
        let (filters, has_free_text) =
            parse(&["joh", "PatientID=a=b", "smi", "0008,0060=CT"]).expect("valid terms");
        let filters: Vec<(u32, &str)> = filters
            .iter()
            .map(|filter| (filter.tag, filter.value.as_str()))
            .collect();
        assert_eq!(
            (filters, has_free_text),
            (
                vec![
                    (tags::PATIENT_ID, "a=b"),
                    (tags::MODALITY, "CT"),
                    (tags::PATIENT_NAME, "joh smi")
                ],
                true
            )
        );
    }

    #[test]
    fn unknown_attribute_is_rejected() {
        assert!(parse_terms(&["Colour=red".to_owned()]).is_err());
    }

    #[test]
    fn free_text_cannot_be_combined_with_a_name_filter() {
        assert!(parse_terms(&["smith".to_owned(), "PatientName=Smith".to_owned()]).is_err());
    }

    #[test]
    fn names_and_dates_are_formatted_for_display() {
        assert_eq!(
            format_value(tags::PATIENT_NAME, "Yamada^Tarou^^=山田^太郎"),
            "Yamada, Tarou = 山田, 太郎"
        );
        assert_eq!(format_value(tags::STUDY_DATE, "20240301"), "2024-03-01");
    }
}
