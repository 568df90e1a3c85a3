//! The `find` command, which searches for patients, studies, series and instances by their attributes.

use std::collections::BTreeMap;

use pacsvault_cli_args::{self as args, Rows};
use pacsvault_client::Client;
use pacsvault_dicom::{Vr, keyword, searched, searched_by_name, tags};
use pacsvault_model::{catalog::command::Attribute, limits::LIST_ROWS_MAX};
use pacsvault_ports::peer::{Find, FindLevel, Freshness};
use serde_json::{Map, Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Listing, Report, Row, counted, remark},
};

/// Columns of a table, by what a row is.
fn columns(rows: Rows) -> &'static [(&'static str, u32)] {
    match rows {
        Rows::Patients => &[
            ("PATIENT", tags::PATIENT_NAME),
            ("PATIENT ID", tags::PATIENT_ID),
            ("BIRTH DATE", tags::PATIENT_BIRTH_DATE),
            ("STUDIES", tags::NUMBER_OF_PATIENT_RELATED_STUDIES),
            ("INSTANCES", tags::NUMBER_OF_PATIENT_RELATED_INSTANCES),
        ],
        Rows::Studies => &[
            ("DATE", tags::STUDY_DATE),
            ("PATIENT", tags::PATIENT_NAME),
            ("PATIENT ID", tags::PATIENT_ID),
            ("MODALITY", tags::MODALITIES_IN_STUDY),
            ("DESCRIPTION", tags::STUDY_DESCRIPTION),
            ("INSTANCES", tags::NUMBER_OF_STUDY_RELATED_INSTANCES),
            ("STUDY UID", tags::STUDY_INSTANCE_UID),
        ],
        Rows::Series => &[
            ("DATE", tags::STUDY_DATE),
            ("PATIENT", tags::PATIENT_NAME),
            ("MODALITY", tags::MODALITY),
            ("NUMBER", tags::SERIES_NUMBER),
            ("DESCRIPTION", tags::SERIES_DESCRIPTION),
            ("INSTANCES", tags::NUMBER_OF_SERIES_RELATED_INSTANCES),
            ("STUDY UID", tags::STUDY_INSTANCE_UID),
            ("SERIES UID", tags::SERIES_INSTANCE_UID),
        ],
        Rows::Images => &[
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

/// Keys of a query: `Keyword=value`, or words of a name.
fn wanted(terms: &[String]) -> Result<(Vec<Attribute>, bool), Failure> {
    let (mut wanted, mut words) = (Vec::new(), Vec::new());
    for term in terms {
        let Some((name, value)) = term.split_once('=') else {
            words.push(term.as_str());
            continue;
        };
        let known = searched_by_name(name).ok_or_else(|| {
            Failure::usage(format!("cannot search by {name}: the attribute is not indexed")).hint(
                "use a DICOM keyword such as PatientID, StudyDate or Modality; `pacsvault find --help` lists the \
                 indexed attributes",
            )
        })?;
        wanted.push(Attribute { tag: known.tag, value: value.to_owned() });
    }
    let by_words = !words.is_empty();
    if by_words {
        if wanted.iter().any(|key| searched(key.tag).is_some_and(|attribute| attribute.vr == Vr::Pn)) {
            return Err(Failure::usage(
                "cannot combine free-text name search with a name attribute such as PatientName=VALUE; use one or the \
                 other",
            ));
        }
        wanted.push(Attribute { tag: tags::PATIENT_NAME, value: words.join(" ") });
    }
    Ok((wanted, by_words))
}

fn order(text: &str) -> Result<(u32, bool), Failure> {
    let (name, descending) = text.strip_prefix('-').map_or((text, false), |name| (name, true));
    let known = searched_by_name(name)
        .ok_or_else(|| Failure::usage(format!("cannot sort by {name}: the attribute is not indexed")))?;
    Ok((known.tag, descending))
}

/// Finds and prints.
pub async fn run(context: &Context, args: args::Find) -> Result<(), Failure> {
    let (wanted, fuzzy) = wanted(&args.terms)?;
    let client = context.connect_as_of(args.when).await?;
    let level = match args.rows {
        Rows::Patients => FindLevel::Patient,
        Rows::Studies => FindLevel::Study,
        Rows::Series => FindLevel::Series,
        Rows::Images => FindLevel::Instance,
    };
    let find = Find {
        tenant: client.config().tenant.clone(),
        level,
        filters: wanted,
        fuzzy,
        order: args.sort.as_deref().map(order).transpose()?,
        skip_rows: 0,
        page_token: Vec::new(),
        page_size: LIST_ROWS_MAX,
        count: args.count,
        freshness: Freshness::Linearizable,
    };
    if args.count {
        let total = client.search(Find { page_size: 1, ..find }).await?.total;
        let total = total.ok_or_else(|| {
            Failure::usage("cannot count instances across multiple series; restrict the query to one series")
        })?;
        context.out.print(&MatchCount { total });
        return Ok(());
    }
    let more = print(context, &client, find, &args).await?;
    if more {
        remark(format!("note: output is limited to {}; use --limit 0 to show all results", counted(args.limit, "row")));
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
struct Match<'a> {
    attributes: &'a [Attribute],
    columns: &'a [(&'a str, u32)],
}

impl Row for Match<'_> {
    fn json(&self) -> Value {
        value(self.attributes)
    }

    fn cells(&self) -> Vec<String> {
        let by_tag: BTreeMap<u32, &str> = self.attributes.iter().map(|one| (one.tag, one.value.as_str())).collect();
        self.columns.iter().map(|(_, tag)| shown(*tag, by_tag.get(tag).copied().unwrap_or_default())).collect()
    }
}

/// Prints rows up to the limit; true when there are more.
async fn print(context: &Context, client: &Client, mut find: Find, args: &args::Find) -> Result<bool, Failure> {
    let limit = usize::try_from(args.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    let columns = columns(args.rows);
    let mut listing = Listing::new(context.out);
    let mut found = 0;
    loop {
        find.page_size = (limit - found).min(LIST_ROWS_MAX);
        let page = client.search(find.clone()).await?;
        for row in &page.rows {
            found += 1;
            listing.push(&Match { attributes: row, columns });
        }
        let is_end = page.next_page_token.is_empty();
        find.page_token = page.next_page_token;
        if is_end || found >= limit {
            if found == 0 {
                let hint = if find.fuzzy {
                    "; free text matches only patient names, so use PatientID=VALUE to search by ID"
                } else {
                    ""
                };
                remark(format!("note: no matches found{hint}"));
            } else {
                let headers: Vec<&str> = columns.iter().map(|(header, _)| *header).collect();
                listing.finish(&headers);
            }
            return Ok(!is_end);
        }
    }
}

/// A row by the keywords of its attributes.
fn value(row: &[Attribute]) -> Value {
    Value::Object(row.iter().map(|one| (keyword(one.tag), one.value.clone().into())).collect::<Map<_, _>>())
}

/// A value for people: `2024-03-01`, `CT+SR`, `Smith, John`.
fn shown(tag: u32, value: &str) -> String {
    match searched(tag).map(|attribute| attribute.vr) {
        Some(Vr::Da) if value.len() == 8 && value.is_ascii() => {
            format!("{}-{}-{}", &value[..4], &value[4..6], &value[6..])
        }
        Some(Vr::Pn) => {
            let mut parts = value.split('=').next().unwrap_or_default().split('^').filter(|part| !part.is_empty());
            let family = parts.next().unwrap_or_default();
            let rest: Vec<&str> = parts.collect();
            if rest.is_empty() { family.to_owned() } else { format!("{family}, {}", rest.join(" ")) }
        }
        _ => value.replace('\\', "+"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_are_keys_or_words_of_a_name() {
        let terms = |all: &[&str]| wanted(&all.iter().map(|&term| term.to_owned()).collect::<Vec<_>>());
        let (keys, by_words) = terms(&["joh", "PatientID=a=b", "smi", "0008,0060=CT"]).expect("sound");
        let keys: Vec<(u32, &str)> = keys.iter().map(|key| (key.tag, key.value.as_str())).collect();
        assert_eq!(
            (keys, by_words),
            (vec![(tags::PATIENT_ID, "a=b"), (tags::MODALITY, "CT"), (tags::PATIENT_NAME, "joh smi")], true)
        );
        assert!(terms(&["Colour=red"]).is_err() && terms(&["smith", "PatientName=Smith"]).is_err());
        assert_eq!(shown(tags::PATIENT_NAME, "Yamada^Tarou^^=山田^太郎"), "Yamada, Tarou");
        assert_eq!(shown(tags::STUDY_DATE, "20240301"), "2024-03-01");
    }
}
