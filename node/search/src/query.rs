//! Translates DICOM query keys to SQL and runs the query.
//!
//! A search has two steps. The first selects the matching rows and reads little more than an index.
//! The second reads the attributes of those rows. If the query has keys that the `word` table
//! indexes, the first step normally starts from the most selective of those keys.
//!
//! # Invariants
//!
//! - A row is returned if and only if [`AttributeMatcher::accepts`] is true for its values,
//!   regardless of the query plan.
//! - A page token contains the sort key of the last row, so studies that arrive between pages cause
//!   no duplicates.

use std::time::{Duration, Instant};

use pacsvault_dicom::{
    Level, Vr, keyword, lookup_searchable,
    matching::{AttributeMatcher, InvalidQueryKey},
    tags,
};
use pacsvault_model::catalog::command::Attribute;
use pacsvault_ports::peer::{Find, FindLevel};
use rusqlite::{
    Connection, Row,
    functions::FunctionFlags,
    params_from_iter,
    types::{Value, ValueRef},
};

use crate::schema::{Column, PATIENT_COUNT_TAGS, SERIES_COLUMNS, STUDY_COLUMNS, WORD_TAGS};

/// The time limit of a query. The slowest query over a million studies takes a fraction of a
/// second.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of SQLite virtual machine instructions between two checks of the time limit. They
/// take a few milliseconds.
const STEPS_PER_TIMEOUT_CHECK: i32 = 100_000;
/// Separates the parts of a page token.
const TOKEN_SEPARATOR: char = '\0';

/// The reason why a search failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The value of a query key is malformed.
    #[error(transparent)]
    InvalidKey(#[from] InvalidQueryKey),
    /// The request is unsupported, or this node cannot serve it. The message gives the reason.
    #[error("{0}")]
    Rejected(String),
    /// The database failed.
    #[error(transparent)]
    Database(#[from] rusqlite::Error),
}

/// Result rows, each with the page token that continues after it.
pub type RowsWithTokens = Vec<(Vec<Attribute>, Vec<u8>)>;

/// A conjunction of SQL conditions, with their parameter values in order.
#[derive(Default)]
struct Conditions {
    clauses: Vec<String>,
    values: Vec<Value>,
    /// The matchers that SQL cannot express. The SQL function `accepted` refers to them by index.
    matchers: Vec<AttributeMatcher>,
}

/// Converts a DICOM wildcard pattern to a GLOB pattern by escaping `[`. The wildcards `*` and `?`
/// have the same meaning in both.
fn to_glob(pattern: &str) -> String {
    pattern.replace('[', "[[]")
}

fn has_wildcard(pattern: &str) -> bool {
    pattern.contains(['*', '?'])
}

fn repeat_joined(text: &str, count: usize, separator: &str) -> String {
    vec![text; count].join(separator)
}

impl Conditions {
    fn add(&mut self, condition: impl Into<String>, values: impl IntoIterator<Item = String>) {
        self.clauses.push(condition.into());
        self.values.extend(values.into_iter().map(Value::from));
    }

    fn add_matcher(&mut self, column: &str, matcher: AttributeMatcher) {
        self.clauses
            .push(format!("accepted({}, {column})", self.matchers.len()));
        self.matchers.push(matcher);
    }

    /// Requires `column` to match `pattern`. A literal prefix is also added as a range condition,
    /// so that SQLite can use an index.
    fn add_pattern(&mut self, column: &str, pattern: &str) {
        let prefix = pattern
            .find(['*', '?'])
            .map_or(pattern, |position| &pattern[..position]);
        if !has_wildcard(pattern) {
            self.add(format!("{column} = ?"), [pattern.to_owned()]);
            return;
        }
        if !prefix.is_empty() {
            // U+10FFFF is the largest code point, so this bound sorts after the strings that have
            // the prefix.
            self.add(
                format!("{column} >= ? AND {column} < ?"),
                [prefix.to_owned(), format!("{prefix}\u{10ffff}")],
            );
        }
        self.add(format!("{column} GLOB ?"), [to_glob(pattern)]);
    }

    /// Requires `column`, which stores the attribute `tag`, to match `matcher`.
    fn add_filter(&mut self, column: &str, tag: u32, vr: Vr, matcher: AttributeMatcher) {
        match matcher {
            AttributeMatcher::Any => {}
            AttributeMatcher::Range(from, to) => self.add(
                format!("{column} <> '' AND {column} BETWEEN ? AND ?"),
                [from, to],
            ),
            AttributeMatcher::Patterns(patterns) if tag == tags::MODALITIES_IN_STUDY => {
                // The column contains several values. A `*` in the GLOB could match across them, so
                // such patterns are checked again with the exact matcher.
                let has_star = patterns.iter().any(|pattern| pattern.contains('*'));
                let alternatives = repeat_joined(
                    &format!("'\\'||{column}||'\\' GLOB ?"),
                    patterns.len(),
                    " OR ",
                );
                self.add(
                    format!("({alternatives})"),
                    patterns
                        .iter()
                        .map(|pattern| format!("*\\{}\\*", to_glob(pattern))),
                );
                if has_star {
                    self.add_matcher(column, AttributeMatcher::Patterns(patterns));
                }
            }
            AttributeMatcher::Patterns(patterns) => {
                let column = if vr == Vr::Is {
                    format!("CAST({column} AS TEXT)")
                } else {
                    column.to_owned()
                };
                match patterns.as_slice() {
                    [pattern] => self.add_pattern(&column, pattern),
                    pattern_list if pattern_list.iter().any(|pattern| has_wildcard(pattern)) => {
                        let alternatives =
                            repeat_joined(&format!("{column} GLOB ?"), pattern_list.len(), " OR ");
                        self.add(
                            format!("({alternatives})"),
                            pattern_list.iter().map(|pattern| to_glob(pattern)),
                        );
                    }
                    pattern_list => self.add(
                        format!(
                            "{column} IN ({})",
                            repeat_joined("?", pattern_list.len(), ", ")
                        ),
                        patterns,
                    ),
                }
            }
            names @ (AttributeMatcher::PersonName(_) | AttributeMatcher::WordPrefixes(_)) => {
                self.add_matcher(column, names)
            }
        }
    }

    fn to_sql(&self) -> String {
        self.clauses.join(" AND ")
    }
}

/// A query key and the column that it filters.
struct ColumnFilter {
    column: &'static Column,
    vr: Vr,
    matcher: AttributeMatcher,
}

/// The keys of a request, grouped by the level that they filter.
pub struct ParsedQuery {
    study_filters: Vec<ColumnFilter>,
    series_filters: Vec<ColumnFilter>,
    /// The SOP Instance UIDs that the request lists, if any.
    pub instance_uids: Vec<String>,
    /// Restricts the search to these (study UID, series UID) pairs. It is set when a search above
    /// the instance level filters by SOP Instance UID.
    pub within_series: Option<Vec<(String, String)>>,
}

impl ParsedQuery {
    /// Parses the keys of `request`.
    ///
    /// # Errors
    ///
    /// Fails if a value is malformed, or if an attribute is not searchable at the requested level.
    pub fn parse(request: &Find) -> Result<Self, Error> {
        let mut parsed = Self {
            study_filters: Vec::new(),
            series_filters: Vec::new(),
            instance_uids: Vec::new(),
            within_series: None,
        };
        for Attribute { tag, value } in &request.filters {
            let unknown =
                || Error::Rejected(format!("{} is not a searchable attribute", keyword(*tag)));
            let attribute = lookup_searchable(*tag).ok_or_else(unknown)?;
            let matcher = match attribute.vr {
                Vr::Pn if request.fuzzy => AttributeMatcher::word_prefixes(value),
                _ => AttributeMatcher::parse(attribute, value)?,
            };
            if matcher == AttributeMatcher::Any {
                continue;
            }
            // The SOP classes of a study are those of its series.
            let tag = if *tag == tags::SOP_CLASSES_IN_STUDY {
                tags::SOP_CLASS_UID
            } else {
                *tag
            };
            let column =
                |columns: &'static [Column]| columns.iter().find(|column| column.tag == tag);
            if let Some(column) = column(&STUDY_COLUMNS) {
                parsed.study_filters.push(ColumnFilter {
                    column,
                    vr: attribute.vr,
                    matcher,
                });
            } else if let Some(column) = column(&SERIES_COLUMNS) {
                parsed.series_filters.push(ColumnFilter {
                    column,
                    vr: attribute.vr,
                    matcher,
                });
            } else if tag == tags::SOP_INSTANCE_UID && !has_wildcard(value) {
                parsed.instance_uids = value.split('\\').map(|uid| uid.trim().to_owned()).collect();
            } else if attribute.level != Level::Instance || request.level != FindLevel::Instance {
                let message = format!(
                    "{} can be searched only at the instance level",
                    attribute.keyword
                );
                return Err(Error::Rejected(message));
            }
        }
        Ok(parsed)
    }
}

/// The tables and conditions of an SQL query.
struct QueryPlan {
    from: String,
    conditions: Conditions,
    /// The column that contains the study's date and time.
    date_time_column: &'static str,
    /// The column that contains the study's row ID.
    id_column: &'static str,
    /// Whether the query starts from the `word` table, in which several rows of one study may
    /// match.
    uses_word_index: bool,
}

/// Estimates the selectivity of a filter: 0 for an exact match, 1 for a prefix and 2 for a
/// substring. Returns `None` if the `word` table cannot serve the filter.
fn selectivity_rank(filter: &ColumnFilter) -> Option<usize> {
    WORD_TAGS.iter().position(|tag| *tag == filter.column.tag)?;
    let pattern_rank = |pattern: &String| match pattern.find(['*', '?']) {
        None => 0,
        Some(1..) => 1,
        Some(0) => 2,
    };
    match &filter.matcher {
        AttributeMatcher::Patterns(patterns) => patterns.iter().map(pattern_rank).max(),
        AttributeMatcher::PersonName(groups) => groups
            .iter()
            .filter(|group| !group.is_empty())
            .map(pattern_rank)
            .min(),
        AttributeMatcher::WordPrefixes(_) => Some(2),
        AttributeMatcher::Any | AttributeMatcher::Range(..) => None,
    }
}

/// Returns the conditions on the `word` table (alias `w`) for `filter`, and whether they express
/// the filter completely.
fn word_conditions(request: &Find, filter: &ColumnFilter) -> (Conditions, bool) {
    let mut conditions = Conditions::default();
    let kind = WORD_TAGS
        .iter()
        .position(|tag| *tag == filter.column.tag)
        .unwrap_or_default();
    conditions.add(
        format!("w.tenant = ? AND w.kind = {kind}"),
        [request.tenant.to_string()],
    );
    let is_complete = match &filter.matcher {
        AttributeMatcher::PersonName(groups) => {
            let best_group = groups
                .iter()
                .filter(|group| !group.is_empty())
                .min_by_key(|group| group.starts_with(['*', '?']));
            best_group
                .into_iter()
                .for_each(|group| conditions.add_pattern("w.word", group));
            groups.len() == 1
        }
        AttributeMatcher::WordPrefixes(words) => {
            words
                .first()
                .into_iter()
                .for_each(|word| conditions.add_pattern("w.word", &format!("*{word}*")));
            false
        }
        other => {
            conditions.add_filter("w.word", filter.column.tag, Vr::Lo, other.clone());
            true
        }
    };
    (conditions, is_complete)
}

impl QueryPlan {
    fn new(request: &Find, parsed: &ParsedQuery) -> Self {
        let has_date = parsed
            .study_filters
            .iter()
            .any(|filter| filter.column.tag == tags::STUDY_DATE);
        let has_uid = parsed
            .study_filters
            .iter()
            .any(|filter| filter.column.tag == tags::STUDY_INSTANCE_UID);
        let ranked = parsed
            .study_filters
            .iter()
            .enumerate()
            .filter_map(|(position, filter)| Some((selectivity_rank(filter)?, position)));
        // A study UID is more selective than any word, and a date is more selective than a
        // substring.
        let driving_filter = ranked
            .min()
            .filter(|(rank, _)| !(has_uid || has_date && *rank == 2))
            .map(|(_, position)| position);
        let by_patient = request.level == FindLevel::Patient;
        let uses_word_index = driving_filter.is_some() && !by_patient;
        let (date_time_column, id_column) = if uses_word_index {
            ("w.moment", "w.study")
        } else {
            ("s.moment", "s.id")
        };
        let mut conditions = Conditions::default();
        let mut needs_study = !uses_word_index
            || !matches!(
                request.order,
                None | Some((tags::STUDY_DATE | tags::STUDY_TIME, _))
            );
        if !uses_word_index {
            conditions.add("s.tenant = ?", [request.tenant.to_string()]);
        }
        for (position, filter) in parsed.study_filters.iter().enumerate() {
            if driving_filter == Some(position) {
                let (mut words, is_complete) = word_conditions(request, filter);
                if by_patient {
                    conditions.clauses.push(format!(
                        "s.id IN (SELECT w.study FROM word w WHERE {})",
                        words.to_sql()
                    ));
                } else {
                    conditions.clauses.append(&mut words.clauses);
                }
                conditions.values.append(&mut words.values);
                if is_complete {
                    continue;
                }
            } else if filter.column.tag == tags::STUDY_DATE {
                conditions.add_filter(
                    date_time_column,
                    tags::STUDY_DATE,
                    filter.vr,
                    filter.matcher.clone(),
                );
                continue;
            }
            needs_study = true;
            conditions.add_filter(
                &format!("s.{}", filter.column.name),
                filter.column.tag,
                filter.vr,
                filter.matcher.clone(),
            );
        }
        needs_study |= parsed.within_series.is_some();
        let mut from = match (uses_word_index, needs_study) {
            (true, false) => "word w".to_owned(),
            // `CROSS JOIN` prevents SQLite from reordering the tables.
            (true, true) => "word w CROSS JOIN study s ON s.id = w.study".to_owned(),
            (false, _) => "study s".to_owned(),
        };
        let mut series_conditions = Conditions {
            matchers: std::mem::take(&mut conditions.matchers),
            ..Conditions::default()
        };
        for ColumnFilter {
            column,
            vr,
            matcher,
        } in &parsed.series_filters
        {
            // The `study_moment` index includes the modalities of each study. Filtering on them
            // first avoids reading most series rows.
            let is_plain = |value: &String| !value.is_empty() && !has_wildcard(value);
            if !uses_word_index
                && column.tag == tags::MODALITY
                && matches!(matcher, AttributeMatcher::Patterns(patterns) if patterns.iter().all(is_plain))
            {
                conditions.add_filter(
                    "s.modalities",
                    tags::MODALITIES_IN_STUDY,
                    *vr,
                    matcher.clone(),
                );
            }
            series_conditions.add_filter(
                &format!("r.{}", column.name),
                column.tag,
                *vr,
                matcher.clone(),
            );
        }
        if let Some(within) = &parsed.within_series {
            let pairs = repeat_joined("(?, ?)", within.len(), ", ");
            let values = within
                .iter()
                .flat_map(|(study, series)| [study.clone(), series.clone()]);
            series_conditions.add(format!("(s.uid, r.uid) IN (VALUES {pairs})"), values);
        }
        if matches!(request.level, FindLevel::Series | FindLevel::Instance) {
            from = format!("{from} JOIN series r ON r.study = {id_column}");
            conditions.clauses.append(&mut series_conditions.clauses);
        } else if !series_conditions.clauses.is_empty() {
            let text = series_conditions.to_sql();
            conditions.clauses.push(format!(
                "EXISTS (SELECT 1 FROM series r WHERE r.study = {id_column} AND {text})"
            ));
        }
        conditions.values.append(&mut series_conditions.values);
        conditions.matchers = series_conditions.matchers;
        Self {
            from,
            conditions,
            date_time_column,
            id_column,
            uses_word_index,
        }
    }

    /// Returns the sort expressions and whether the order is descending. The last expressions break
    /// ties, so the order is total.
    fn sort_order(&self, request: &Find) -> Result<(Vec<String>, bool), Error> {
        let (expression, descending) = match request.order {
            _ if request.level == FindLevel::Patient => {
                return Ok((vec!["s.patient".into(), "s.issuer".into()], false));
            }
            None => (self.date_time_column, true),
            Some((tags::STUDY_DATE | tags::STUDY_TIME, descending)) => {
                (self.date_time_column, descending)
            }
            Some((tags::PATIENT_NAME, descending)) => ("lower(s.name)", descending),
            Some((tags::PATIENT_ID, descending)) => ("s.patient", descending),
            Some((tags::ACCESSION_NUMBER, descending)) => ("s.accession", descending),
            Some((tag, _)) => {
                let message = format!(
                    "cannot sort studies by {}; use StudyDate, PatientName, PatientID or \
                     AccessionNumber",
                    keyword(tag)
                );
                return Err(Error::Rejected(message));
            }
        };
        let mut order = vec![expression.to_owned(), self.id_column.to_owned()];
        if matches!(request.level, FindLevel::Series | FindLevel::Instance) {
            // Studies are sorted in either direction, but their series are always in ascending
            // order of series number.
            order.extend(
                [if descending { "-r.place" } else { "r.place" }, "r.uid"].map(str::to_owned),
            );
        }
        Ok((order, descending))
    }
}

/// Registers the SQL function `accepted`, which evaluates `matchers`, and sets the time limit of
/// the query.
fn prepare_connection(
    connection: &mut Connection,
    matchers: Vec<AttributeMatcher>,
) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC;
    connection.create_scalar_function("accepted", 2, flags, move |call| {
        let index = usize::try_from(call.get::<i64>(0)?).unwrap_or(usize::MAX);
        let value = call.get_raw(1).as_str().unwrap_or_default();
        Ok(matchers
            .get(index)
            .is_some_and(|matcher| matcher.accepts(value)))
    })?;
    let deadline = Instant::now() + QUERY_TIMEOUT;
    connection.progress_handler(
        STEPS_PER_TIMEOUT_CHECK,
        Some(move || Instant::now() > deadline),
    )
}

fn value_to_string(value: ValueRef<'_>) -> String {
    match value {
        ValueRef::Integer(number) => number.to_string(),
        other => other.as_str().map(str::to_owned).unwrap_or_default(),
    }
}

/// Converts the leading columns of `row` to attributes with these tags, omitting empty values.
fn row_attributes(
    row: &Row<'_>,
    tags: impl Iterator<Item = u32>,
) -> rusqlite::Result<Vec<Attribute>> {
    let mut attributes = Vec::new();
    for (position, tag) in tags.enumerate() {
        let value = value_to_string(row.get_ref(position)?);
        if !value.is_empty() {
            attributes.push(Attribute { tag, value });
        }
    }
    attributes.sort_by_key(|attribute| attribute.tag);
    Ok(attributes)
}

/// Returns up to `limit` matching rows that follow `token`, after skipping `skip` rows. Fewer rows
/// are returned only at the end of the results.
///
/// # Errors
///
/// Fails if the token belongs to another search, the sort order is unsupported, the query exceeds
/// its time limit, or the database fails.
pub fn fetch_rows(
    connection: &mut Connection,
    request: &Find,
    parsed: &ParsedQuery,
    token: &[u8],
    skip: u64,
    limit: usize,
) -> Result<RowsWithTokens, Error> {
    let mut found = RowsWithTokens::new();
    let mut token = token.to_vec();
    loop {
        let rows_needed = limit - found.len();
        let skip = if found.is_empty() { skip } else { 0 };
        let (scanned, batch) = fetch_batch(connection, request, parsed, &token, skip, rows_needed)?;
        found.extend(batch);
        // Several words of one study may match. The duplicates are dropped, so a full batch can
        // leave the page short.
        if scanned < rows_needed || found.len() == limit {
            return Ok(found);
        }
        token = found
            .last()
            .map(|(_, row_token)| row_token.clone())
            .unwrap_or_default();
    }
}

/// Runs one SQL query. Returns the number of rows that it produced, including duplicates, and the
/// distinct rows.
fn fetch_batch(
    connection: &mut Connection,
    request: &Find,
    parsed: &ParsedQuery,
    token: &[u8],
    skip: u64,
    limit: usize,
) -> Result<(usize, RowsWithTokens), Error> {
    let mut plan = QueryPlan::new(request, parsed);
    let (order, descending) = plan.sort_order(request)?;
    let (comparison, direction) = if descending {
        ("<", "DESC")
    } else {
        (">", "ASC")
    };
    let conditions = &mut plan.conditions;
    if !token.is_empty() {
        let parts: Vec<&str> = std::str::from_utf8(token)
            .map(|token_text| token_text.split(TOKEN_SEPARATOR).collect())
            .unwrap_or_default();
        if parts.len() != order.len() {
            return Err(Error::Rejected(
                "the page token belongs to a different search; restart the search without a token"
                    .to_owned(),
            ));
        }
        let is_number =
            |expression: &String| expression.ends_with("place") || *expression == plan.id_column;
        let placeholders: Vec<&str> = order
            .iter()
            .map(|expression| {
                if is_number(expression) {
                    "CAST(? AS INTEGER)"
                } else {
                    "?"
                }
            })
            .collect();
        let condition = format!(
            "({}) {comparison} ({})",
            order.join(", "),
            placeholders.join(", ")
        );
        conditions.add(condition, parts.into_iter().map(str::to_owned));
    }
    prepare_connection(connection, std::mem::take(&mut conditions.matchers))?;
    let is_patient = request.level == FindLevel::Patient;
    // With `max()`, SQLite takes the patient's name, birth date and sex from the most recent study.
    let (select_prefix, group_by) = if is_patient {
        let patient_columns = "s.patient, s.issuer, s.name, s.birth, s.sex, count(*), \
                               sum(s.series), sum(s.instances), max(s.moment), ";
        (patient_columns, "GROUP BY s.patient, s.issuer")
    } else if plan.uses_word_index && skip > 0 {
        ("DISTINCT ", "")
    } else {
        ("", "")
    };
    let sql = format!(
        "SELECT {select_prefix}{} FROM {} WHERE {} {group_by} ORDER BY {} LIMIT {limit} OFFSET {}",
        order.join(", "),
        plan.from,
        conditions.to_sql(),
        order
            .iter()
            .map(|expression| format!("{expression} {direction}"))
            .collect::<Vec<_>>()
            .join(", "),
        // SQLite's offset is a signed 64-bit integer.
        i64::try_from(skip).unwrap_or(i64::MAX)
    );
    let mut statement = connection.prepare_cached(&sql)?;
    let column_count = statement.column_count();
    let mut rows = statement.query(params_from_iter(&conditions.values))?;
    let mut scanned = 0;
    let mut found = RowsWithTokens::new();
    while let Some(row) = rows.next()? {
        scanned += 1;
        let sort_key: rusqlite::Result<Vec<String>> = (column_count - order.len()..column_count)
            .map(|position| row.get_ref(position).map(value_to_string))
            .collect();
        let sort_key = sort_key?;
        let row_token = sort_key.join(&TOKEN_SEPARATOR.to_string()).into_bytes();
        if found.last().is_some_and(|(_, last)| *last == row_token) {
            continue;
        }
        let row = if is_patient {
            let tags = [
                tags::PATIENT_ID,
                tags::ISSUER_OF_PATIENT_ID,
                tags::PATIENT_NAME,
                tags::PATIENT_BIRTH_DATE,
                tags::PATIENT_SEX,
            ]
            .into_iter()
            .chain(PATIENT_COUNT_TAGS);
            row_attributes(row, tags)?
        } else {
            read_full_row(connection, &sort_key[1], sort_key.get(3))?
        };
        found.push((row, row_token));
    }
    Ok((scanned, found))
}

/// Reads all attributes of the study row whose ID is `study`, and of one of its series if
/// `series_uid` is given.
fn read_full_row(
    connection: &Connection,
    study: &str,
    series_uid: Option<&String>,
) -> Result<Vec<Attribute>, Error> {
    let column_list = |table: &str, columns: &[Column]| {
        columns
            .iter()
            .map(|column| format!("{table}.{}", column.name))
            .collect::<Vec<_>>()
            .join(", ")
    };
    let tags = STUDY_COLUMNS.iter().map(|column| column.tag);
    let row = if let Some(series_uid) = series_uid {
        let sql = format!(
            "SELECT {}, {} FROM study s JOIN series r ON r.study = s.id WHERE s.id = ? AND r.uid \
             = ?",
            column_list("s", &STUDY_COLUMNS),
            column_list("r", &SERIES_COLUMNS)
        );
        let tags = tags.chain(SERIES_COLUMNS.iter().map(|column| column.tag));
        connection
            .prepare_cached(&sql)?
            .query_row([study, series_uid], |row| row_attributes(row, tags))
    } else {
        let sql = format!(
            "SELECT {} FROM study s WHERE id = ?",
            column_list("s", &STUDY_COLUMNS)
        );
        connection
            .prepare_cached(&sql)?
            .query_row([study], |row| row_attributes(row, tags))
    };
    Ok(row?)
}

/// Returns the total number of matching rows.
///
/// # Errors
///
/// Fails if the database fails or the query exceeds its time limit.
pub fn count_rows(
    connection: &mut Connection,
    request: &Find,
    parsed: &ParsedQuery,
) -> Result<u64, Error> {
    let QueryPlan {
        from,
        mut conditions,
        id_column,
        uses_word_index,
        ..
    } = QueryPlan::new(request, parsed);
    prepare_connection(connection, std::mem::take(&mut conditions.matchers))?;
    let row = match request.level {
        FindLevel::Patient => "DISTINCT s.patient, s.issuer".to_owned(),
        FindLevel::Study if uses_word_index => format!("DISTINCT {id_column}"),
        FindLevel::Study => "1".to_owned(),
        FindLevel::Series | FindLevel::Instance => format!("DISTINCT {id_column}, r.uid"),
    };
    let sql = format!(
        "SELECT count(*) FROM (SELECT {row} FROM {from} WHERE {})",
        conditions.to_sql()
    );
    let count: i64 = connection
        .prepare_cached(&sql)?
        .query_row(params_from_iter(&conditions.values), |row| row.get(0))?;
    Ok(count.unsigned_abs())
}

/// Returns the study UID and the series UID of a row.
pub fn study_and_series_uids(row: &[Attribute]) -> Option<(&str, &str)> {
    let value = |tag: u32| {
        row.iter()
            .find(|attribute| attribute.tag == tag)
            .map(|attribute| attribute.value.as_str())
    };
    Some((
        value(tags::STUDY_INSTANCE_UID)?,
        value(tags::SERIES_INSTANCE_UID)?,
    ))
}
