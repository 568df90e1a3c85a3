//! Translates DICOM query keys to SQL and runs the query.
//!
//! A search has two steps. The first selects the matching rows and reads little more than an index.
//! The second reads the attributes of those rows. If the query has keys that the `word` table
//! indexes, the first step normally starts from the most selective of those keys.
//!
//! # Invariants
//!
//! - A row is returned if and only if [`Condition::accepts`] is true for its values,
//!   regardless of the query plan.
//! - A page token contains the sort key of the last row, so studies that arrive between pages cause
//!   no duplicates.
//! - A page token means the same on every node, because any node can serve the next page.

use std::time::{Duration, Instant};

use pacsvault_dicom::{
    IndexedAttribute, Level, Vr,
    date_time::format_date,
    keyword,
    matching::{AttributeMatcher, InvalidQueryKey, name_pattern_variants},
    query::{Condition, parse_conditions},
    tags,
};
use pacsvault_model::{catalog::command::Attribute, ids::Uid};
use pacsvault_ports::peer::{Find, FindLevel};
use rusqlite::{
    Connection, Row,
    functions::FunctionFlags,
    params_from_iter,
    types::{Value, ValueRef},
};

use crate::schema::{
    Column, LIST_TAGS, PATIENT_COUNT_TAGS, SERIES_COLUMNS, STUDY_COLUMNS, WORD_TAGS,
};

/// The time limit of a query. The slowest query over a million studies takes a fraction of a
/// second.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of SQLite virtual machine instructions between two checks of the time limit. They
/// take a few milliseconds.
const STEPS_PER_TIMEOUT_CHECK: i32 = 100_000;
/// The maximum number of patterns that are joined with `OR`. SQLite limits the depth of an
/// expression, so a longer list is evaluated by the function `accepted`.
const ALTERNATIVES_MAX: usize = 100;
/// The expressions that identify a patient. Without a Patient ID, each study has a patient of its own.
const PATIENT_KEY: [&str; 3] = ["s.patient", "s.issuer", "(s.patient = '') * s.tie_breaker"];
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
    /// The conditions that SQL cannot express. The SQL function `accepted` refers to them by index.
    matchers: Vec<Condition>,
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

    /// Requires `condition` to accept `columns`, a comma-separated list in the order of
    /// [`Condition::tags`].
    fn add_matcher(&mut self, columns: &str, condition: Condition) {
        self.clauses
            .push(format!("accepted({}, {columns})", self.matchers.len()));
        self.matchers.push(condition);
    }

    /// Requires a row of `table` to satisfy a condition on several of its `columns`.
    fn add_compound(&mut self, table: &str, columns: &[Column], condition: &Condition) {
        let argument = |tag: u32| match columns.iter().find(|column| column.tag == tag) {
            Some(column) => format!("{table}.{}", column.name),
            None => "''".to_owned(),
        };
        let arguments: Vec<String> = condition.tags().into_iter().map(argument).collect();
        self.add_matcher(&arguments.join(", "), condition.clone());
    }

    /// Requires `column` to start with a date in the range of `matcher`, if that is a date range.
    fn add_date_bounds(&mut self, column: &str, matcher: &AttributeMatcher) {
        if let AttributeMatcher::Dates(dates) = matcher {
            // `~` sorts after every digit, so the upper bound includes the times of the last day.
            let end = format!("{}~", format_date(*dates.end()));
            self.add(
                format!("{column} BETWEEN ? AND ?"),
                [format_date(*dates.start()), end],
            );
        }
    }

    /// Requires one of the values in the list `column` to match one of `patterns`. A wildcard can
    /// match across values, so the caller must check such patterns again.
    fn add_list_patterns(&mut self, column: &str, patterns: &[String]) {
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

    /// Requires `column`, which stores `attribute`, to match `matcher`.
    fn add_filter(
        &mut self,
        column: &str,
        attribute: &'static IndexedAttribute,
        matcher: AttributeMatcher,
    ) {
        let column = &match attribute.vr {
            Vr::Is => format!("CAST({column} AS TEXT)"),
            _ => column.to_owned(),
        };
        self.add_date_bounds(column, &matcher);
        if let AttributeMatcher::Patterns(patterns) = &matcher {
            let is_list = LIST_TAGS.contains(&attribute.tag);
            let has_wildcards = patterns.iter().any(|pattern| has_wildcard(pattern));
            let is_short = patterns.len() <= ALTERNATIVES_MAX;
            if is_list && is_short {
                self.add_list_patterns(column, patterns);
                if !has_wildcards {
                    return;
                }
            } else if !is_list && (is_short || !has_wildcards) {
                self.add_patterns(column, patterns);
                return;
            }
        }
        self.add_matcher(column, Condition::Attribute(attribute, matcher));
    }

    /// Requires `column` to match one of `patterns`.
    fn add_patterns(&mut self, column: &str, patterns: &[String]) {
        match patterns {
            [pattern] => self.add_pattern(column, pattern),
            _ if patterns.iter().any(|pattern| has_wildcard(pattern)) => {
                let alternatives =
                    repeat_joined(&format!("{column} GLOB ?"), patterns.len(), " OR ");
                self.add(
                    format!("({alternatives})"),
                    patterns.iter().map(|pattern| to_glob(pattern)),
                );
            }
            _ => self.add(
                format!("{column} IN ({})", repeat_joined("?", patterns.len(), ", ")),
                patterns.iter().cloned(),
            ),
        }
    }

    fn to_sql(&self) -> String {
        self.clauses.join(" AND ")
    }
}

/// A query key and the column that it filters.
struct ColumnFilter {
    column: &'static Column,
    attribute: &'static IndexedAttribute,
    matcher: AttributeMatcher,
}

/// The keys of a request, grouped by the level that they filter.
pub struct ParsedQuery {
    study_filters: Vec<ColumnFilter>,
    series_filters: Vec<ColumnFilter>,
    /// All conditions of the request, including those that the filters above express.
    pub conditions: Vec<Condition>,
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
            conditions: parse_conditions(&request.filters, request.fuzzy)?,
            instance_uids: Vec::new(),
            within_series: None,
        };
        for condition in &parsed.conditions {
            let Condition::Attribute(attribute, matcher) = condition else {
                continue;
            };
            let filter = |columns: &'static [Column]| {
                Some(ColumnFilter {
                    column: columns.iter().find(|column| column.tag == attribute.tag)?,
                    attribute,
                    matcher: matcher.clone(),
                })
            };
            if let Some(filter) = filter(&STUDY_COLUMNS) {
                parsed.study_filters.push(filter);
            } else if let Some(filter) = filter(&SERIES_COLUMNS) {
                parsed.series_filters.push(filter);
            } else if let AttributeMatcher::Patterns(uids) = matcher
                && attribute.tag == tags::SOP_INSTANCE_UID
                && parsed.instance_uids.is_empty()
                && !uids.iter().any(|uid| has_wildcard(uid))
            {
                parsed.instance_uids.clone_from(uids);
            } else if request.level != FindLevel::Instance {
                let message = format!(
                    "{} can be searched only at the instance level",
                    attribute.keyword
                );
                return Err(Error::Rejected(message));
            }
        }
        Ok(parsed)
    }

    /// Returns the conditions that examine several attributes of `level`.
    fn compound_conditions(&self, level: Level) -> impl Iterator<Item = &Condition> {
        self.conditions.iter().filter(move |condition| {
            condition.level() == level && !matches!(condition, Condition::Attribute(..))
        })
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
        AttributeMatcher::Patterns(patterns) => {
            let rank = patterns.iter().map(pattern_rank).max();
            rank.filter(|rank| *rank == 0 || patterns.len() <= ALTERNATIVES_MAX)
        }
        AttributeMatcher::PersonName(groups) => groups
            .iter()
            .filter(|group| !group.is_empty())
            .map(pattern_rank)
            .min(),
        AttributeMatcher::FuzzyName { .. } => Some(2),
        AttributeMatcher::Any
        | AttributeMatcher::Numbers(_)
        | AttributeMatcher::Dates(_)
        | AttributeMatcher::Times(_) => None,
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
            let pattern = best_group.map_or("", String::as_str);
            let shortest = name_pattern_variants(pattern).last().unwrap_or(pattern);
            if shortest == pattern {
                conditions.add_pattern("w.word", pattern);
            } else {
                conditions.add_pattern("w.word", &format!("{shortest}*"));
            }
            groups.len() == 1 && shortest == pattern
        }
        AttributeMatcher::FuzzyName { words, .. } => {
            if let Some(word) = words.first() {
                conditions.add_pattern("w.word", &format!("*{word}"));
            }
            false
        }
        AttributeMatcher::Patterns(patterns) => {
            conditions.add_patterns("w.word", patterns);
            true
        }
        AttributeMatcher::Any
        | AttributeMatcher::Numbers(_)
        | AttributeMatcher::Dates(_)
        | AttributeMatcher::Times(_) => false,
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
                conditions.add_date_bounds(date_time_column, &filter.matcher);
                continue;
            } else if filter.column.tag == tags::STUDY_LABELS && !has_uid {
                // SQLite uses the partial index `study_labels` only if a query repeats its condition.
                conditions.add("s.labels <> ''", []);
            }
            needs_study = true;
            conditions.add_filter(
                &format!("s.{}", filter.column.name),
                filter.attribute,
                filter.matcher.clone(),
            );
        }
        for condition in parsed.compound_conditions(Level::Study) {
            needs_study = true;
            conditions.add_compound("s", &STUDY_COLUMNS, condition);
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
            attribute,
            matcher,
        } in &parsed.series_filters
        {
            // The `study_moment` index includes the modalities of each study. Filtering on them
            // first avoids reading most series rows.
            if !uses_word_index
                && column.tag == tags::MODALITY
                && let AttributeMatcher::Patterns(patterns) = matcher
                && patterns.len() <= ALTERNATIVES_MAX
                && !patterns.iter().any(|pattern| has_wildcard(pattern))
            {
                conditions.add_list_patterns("s.modalities", patterns);
            }
            series_conditions.add_filter(&format!("r.{}", column.name), attribute, matcher.clone());
        }
        for condition in parsed.compound_conditions(Level::Series) {
            series_conditions.add_compound("r", &SERIES_COLUMNS, condition);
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
                return Ok((PATIENT_KEY.map(str::to_owned).to_vec(), false));
            }
            None => (self.date_time_column, true),
            Some((tags::STUDY_DATE | tags::STUDY_TIME, descending)) => {
                (self.date_time_column, descending)
            }
            Some((tags::PATIENT_NAME, descending)) => ("lower(s.name)", descending),
            Some((tags::PATIENT_ID, descending)) => ("s.patient", descending),
            Some((tags::ACCESSION_NUMBER, descending)) => ("s.accession", descending),
            Some((tags::STUDY_INSTANCE_UID, descending)) => ("s.uid", descending),
            Some((tag, _)) => {
                let message = format!(
                    "cannot sort studies by {}; use StudyDate, PatientName, PatientID, \
                     AccessionNumber or StudyInstanceUID",
                    keyword(tag)
                );
                return Err(Error::Rejected(message));
            }
        };
        let tie_breaker = if self.uses_word_index {
            "w.tie_breaker"
        } else {
            "s.tie_breaker"
        };
        let mut order = vec![expression.to_owned(), tie_breaker.to_owned()];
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

/// Returns the study to start with, if `token` is a UID instead of the position of a row.
pub(crate) fn first_study(request: &Find, token: &[u8]) -> Option<Uid> {
    let uid = std::str::from_utf8(token).ok()?.parse().ok()?;
    let is_sorted_by_uid = request.level != FindLevel::Patient
        && matches!(request.order, Some((tags::STUDY_INSTANCE_UID, _)));
    is_sorted_by_uid.then_some(uid)
}

/// Registers the SQL function `accepted`, which evaluates `matchers`, and sets the time limit of
/// the query.
fn prepare_connection(
    connection: &mut Connection,
    matchers: Vec<Condition>,
) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC;
    let matchers: Vec<(Vec<u32>, Condition)> = matchers
        .into_iter()
        .map(|condition| (condition.tags(), condition))
        .collect();
    connection.create_scalar_function("accepted", -1, flags, move |call| {
        let index = usize::try_from(call.get::<i64>(0)?).unwrap_or(usize::MAX);
        Ok(matchers.get(index).is_some_and(|(tags, condition)| {
            condition.accepts(|tag| {
                let position = tags.iter().position(|argument| *argument == tag);
                let value = position.and_then(|position| call.get_raw(position + 1).as_str().ok());
                value.unwrap_or_default()
            })
        }))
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
        let mut value = value_to_string(row.get_ref(position)?);
        match tag {
            // The column lists all classes of the series, starting with the most frequent one.
            tags::SOP_CLASS_UID => value.truncate(value.find('\\').unwrap_or(value.len())),
            // The offset of a series replaces that of its study.
            tags::TIMEZONE_OFFSET_FROM_UTC => {
                attributes.retain(|attribute: &Attribute| attribute.tag != tag);
            }
            _ => {}
        }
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
    if let Some(study) = first_study(request, token) {
        conditions.add(format!("s.uid {comparison}= ?"), [study.to_string()]);
    } else if !token.is_empty() {
        let parts: Vec<&str> = std::str::from_utf8(token)
            .map(|token_text| token_text.split(TOKEN_SEPARATOR).collect())
            .unwrap_or_default();
        if parts.len() != order.len() {
            return Err(Error::Rejected(
                "the page token belongs to a different search; restart the search without a token"
                    .to_owned(),
            ));
        }
        let is_number = |expression: &String| {
            expression.ends_with("place") || expression.ends_with("tie_breaker")
        };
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
        (
            patient_columns,
            format!("GROUP BY {}", PATIENT_KEY.join(", ")),
        )
    } else if plan.uses_word_index && skip > 0 {
        ("DISTINCT ", String::new())
    } else {
        ("", String::new())
    };
    let sql = format!(
        "SELECT {select_prefix}{}, {} FROM {} WHERE {} {group_by} ORDER BY {} LIMIT {limit} \
         OFFSET {}",
        plan.id_column,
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
            let study_id = value_to_string(row.get_ref(0)?);
            read_full_row(connection, &study_id, sort_key.get(3))?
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

/// Returns the rows of one series: one row for each patient whose instances it contains.
///
/// # Errors
///
/// Fails if the database fails.
pub fn series_rows(
    connection: &Connection,
    tenant: &str,
    study_uid: &str,
    series_uid: &str,
) -> Result<Vec<Vec<Attribute>>, Error> {
    let sql = "SELECT s.id FROM study s CROSS JOIN series r ON r.study = s.id WHERE s.tenant = ? \
               AND s.uid = ? AND r.uid = ?";
    let mut statement = connection.prepare_cached(sql)?;
    let ids = statement.query_map([tenant, study_uid, series_uid], |row| row.get::<_, i64>(0))?;
    let series_uid = series_uid.to_owned();
    ids.map(|id| read_full_row(connection, &id?.to_string(), Some(&series_uid)))
        .collect()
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
        FindLevel::Patient => format!("DISTINCT {}", PATIENT_KEY.join(", ")),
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
