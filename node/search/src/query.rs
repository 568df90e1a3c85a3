//! Translates DICOM query keys to SQL and runs the query.
//!
//! A search has two steps. The first selects the matching rows and reads little more than an index.
//! The second reads the attributes of those rows. The first step starts from an [`AccessPath`]. In the
//! SQL, `CROSS JOIN` fixes the order of the tables, and a unary `+` prevents the use of an index.
//!
//! # Invariants
//!
//! - A row is returned if and only if [`Condition::accepts`] is true for its values,
//!   regardless of the query plan.
//! - A page token contains the sort key of the last row, so studies that arrive between pages cause
//!   no duplicates.
//! - A page token means the same on every node, because any node can serve the next page.

use std::collections::BTreeSet;

use pacsvault_dicom::{
    Level, keyword,
    matching::{AttributeMatcher, InvalidQueryKey},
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

use crate::{
    access_path::{AccessPath, Index, Selectivity},
    conditions::{ALTERNATIVES_MAX, ColumnFilter, Conditions, has_wildcard, repeat_joined},
    schema::{Column, PATIENT_COUNT_TAGS, SERIES_COLUMNS, STUDY_COLUMNS},
};

/// The expressions that identify a patient. Without a Patient ID, each study has a patient of its own.
const PATIENT_KEY: [&str; 3] = ["s.patient", "s.issuer", "s.patient_tie_breaker"];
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

impl Error {
    pub fn invalid_token() -> Self {
        let message =
            "the page token belongs to a different search; restart the search without a token";
        Self::Rejected(message.to_owned())
    }
}

/// Result rows, each with the page token that continues after it.
pub type RowsWithTokens = Vec<(Vec<Attribute>, Vec<u8>)>;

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
    pub within_series: Option<BTreeSet<(String, String)>>,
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
    selectivity: Selectivity,
}

impl QueryPlan {
    fn new(connection: &Connection, request: &Find, parsed: &ParsedQuery) -> Result<Self, Error> {
        let path = match &parsed.within_series {
            Some(within) => {
                let mut studies = Vec::from_iter(within.iter().map(|(study, _)| study.clone()));
                studies.dedup();
                AccessPath::for_uids(request, Index::Study("study_uid"), &studies)
            }
            None => AccessPath::choose(
                connection,
                request,
                &parsed.study_filters,
                &parsed.series_filters,
            )?,
        };
        let uses_word_index = path.index == Index::Word && request.level != FindLevel::Patient;
        let (date_time_column, id_column) = if uses_word_index {
            ("w.moment", "w.study")
        } else {
            ("s.moment", "s.id")
        };
        let mut from = path.index.to_sql();
        let mut conditions = path.range;
        conditions.add_patterns("+w.word", &path.word_patterns);
        if !uses_word_index && !matches!(path.index, Index::Study(_)) {
            // The subquery yields each study once, however many of its entries match.
            let range = conditions.to_sql();
            conditions.clauses = vec![format!("s.id IN (SELECT study FROM {from} WHERE {range})")];
            conditions.add("s.tenant = ?", [request.tenant.to_string()]);
            from = "study s NOT INDEXED".to_owned();
        }
        let mut needs_study = !matches!(
            request.order,
            None | Some((tags::STUDY_DATE | tags::STUDY_TIME, _))
        );
        for (position, filter) in parsed.study_filters.iter().enumerate() {
            if path.satisfied_filter == Some(position) {
                continue;
            }
            if filter.column.tag == tags::STUDY_DATE {
                conditions.add_date_bounds(date_time_column, &filter.matcher);
                continue;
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
        if uses_word_index && needs_study {
            from += " CROSS JOIN study s NOT INDEXED ON s.id = w.study";
        }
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
            series_conditions.add_filter(
                &format!("+r.{}", column.name),
                attribute,
                matcher.clone(),
            );
        }
        for condition in parsed.compound_conditions(Level::Series) {
            series_conditions.add_compound("r", &SERIES_COLUMNS, condition);
        }
        if let Some(within) = &parsed.within_series {
            let pairs = repeat_joined("(?, ?)", within.len(), ", ");
            let values = within
                .iter()
                .flat_map(|(study, series)| [study.clone(), series.clone()]);
            series_conditions.add(format!("(+s.uid, +r.uid) IN (VALUES {pairs})"), values);
        }
        if matches!(request.level, FindLevel::Series | FindLevel::Instance) {
            from = format!("{from} CROSS JOIN series r ON r.study = {id_column}");
            conditions.clauses.append(&mut series_conditions.clauses);
        } else if !series_conditions.clauses.is_empty() {
            let text = series_conditions.to_sql();
            conditions.clauses.push(format!(
                "EXISTS (SELECT 1 FROM series r WHERE r.study = {id_column} AND {text})"
            ));
        }
        conditions.values.append(&mut series_conditions.values);
        conditions.matchers = series_conditions.matchers;
        Ok(Self {
            from,
            conditions,
            date_time_column,
            id_column,
            uses_word_index,
            selectivity: path.selectivity,
        })
    }

    /// Restricts the query to the rows that follow `token` in `order`.
    fn continue_after(
        &mut self,
        request: &Find,
        token: &[u8],
        order: &[String],
        descending: bool,
    ) -> Result<(), Error> {
        let comparison = if descending { "<" } else { ">" };
        let compare = |expressions: &[String], or_equal: &str| {
            let placeholders = repeat_joined("?", expressions.len(), ", ");
            format!(
                "({}) {comparison}{or_equal} ({placeholders})",
                expressions.join(", ")
            )
        };
        let mut position;
        if let Some(study) = first_study(request, token) {
            position = vec![Value::from(study.to_string())];
        } else {
            position = parse_token(token, order).ok_or_else(Error::invalid_token)?;
            self.conditions
                .add(format!("+({})", compare(order, "")), []);
            self.conditions.values.extend(position.clone());
            // An index can seek only to the part of the position that identifies the study.
            if request.level != FindLevel::Patient {
                position.truncate(2);
            }
        }
        // SQLite must seek to the position, and not to the start of a date range.
        let range_start = format!("{} {comparison}= ?", order[0]);
        for clause in &mut self.conditions.clauses {
            if *clause == range_start {
                clause.insert(0, '+');
            }
        }
        let mut start = compare(&order[..position.len()], "=");
        if self.selectivity == Selectivity::Uid {
            start = format!("+({start})");
        }
        self.conditions.add(start, []);
        self.conditions.values.extend(position);
        Ok(())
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
            Some((tags::ARRIVAL, descending)) => ("s.arrival", descending),
            Some((tags::PATIENT_ID, descending)) => ("s.patient", descending),
            Some((tags::ACCESSION_NUMBER, descending)) => ("s.accession", descending),
            Some((tags::STUDY_INSTANCE_UID, descending)) => ("s.uid", descending),
            Some((tag, _)) => {
                let message = format!(
                    "cannot sort studies by {}; use StudyDate, Arrival, PatientName, \
                     PatientID, AccessionNumber or StudyInstanceUID",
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

/// Returns the values that `token` contains for the sort expressions `order`.
fn parse_token(token: &[u8], order: &[String]) -> Option<Vec<Value>> {
    let parts = std::str::from_utf8(token).ok()?.split(TOKEN_SEPARATOR);
    if parts.clone().count() != order.len() {
        return None;
    }
    let parse = |(part, expression): (&str, &String)| {
        if expression.ends_with("place") || expression.ends_with("tie_breaker") {
            part.parse().ok().map(Value::Integer)
        } else {
            Some(part.to_owned().into())
        }
    };
    parts.zip(order).map(parse).collect()
}

/// Returns the study to start with, if `token` is a UID instead of the position of a row.
pub(crate) fn first_study(request: &Find, token: &[u8]) -> Option<Uid> {
    let uid = std::str::from_utf8(token).ok()?.parse().ok()?;
    let is_sorted_by_uid = request.level != FindLevel::Patient
        && matches!(request.order, Some((tags::STUDY_INSTANCE_UID, _)));
    is_sorted_by_uid.then_some(uid)
}

/// Registers the SQL function `accepted`, which evaluates `matchers`.
fn register_matchers(connection: &Connection, matchers: Vec<Condition>) -> rusqlite::Result<()> {
    // Replacing a function invalidates all prepared statements.
    if matchers.is_empty() {
        return Ok(());
    }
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
    })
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
    connection: &Connection,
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
        let query = page_query(connection, request, parsed, &token, skip, rows_needed)?;
        let (scanned, batch) = fetch_batch(connection, request, &query)?;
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

/// The SQL statement that selects a page.
pub struct PageQuery {
    pub sql: String,
    pub values: Vec<Value>,
    /// The number of trailing columns that contain the sort key.
    sort_column_count: usize,
}

/// Plans the query for one page, and prepares `connection` to run it.
pub fn page_query(
    connection: &Connection,
    request: &Find,
    parsed: &ParsedQuery,
    token: &[u8],
    skip: u64,
    limit: usize,
) -> Result<PageQuery, Error> {
    let mut plan = QueryPlan::new(connection, request, parsed)?;
    let (order, descending) = plan.sort_order(request)?;
    let direction = if descending { "DESC" } else { "ASC" };
    if !token.is_empty() {
        plan.continue_after(request, token, &order, descending)?;
    }
    let mut conditions = plan.conditions;
    register_matchers(connection, std::mem::take(&mut conditions.matchers))?;
    // With `max()`, SQLite takes the patient's name, birth date and sex from the most recent study.
    let (select_prefix, group_by) = if request.level == FindLevel::Patient {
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
    Ok(PageQuery {
        sql,
        values: conditions.values,
        sort_column_count: order.len(),
    })
}

/// Runs `query`. Returns the number of rows that it produced, including duplicates, and the distinct
/// rows.
fn fetch_batch(
    connection: &Connection,
    request: &Find,
    query: &PageQuery,
) -> Result<(usize, RowsWithTokens), Error> {
    let mut statement = connection.prepare_cached(&query.sql)?;
    let column_count = statement.column_count();
    let sort_key_start = column_count - query.sort_column_count;
    let mut rows = statement.query(params_from_iter(&query.values))?;
    let mut scanned = 0;
    let mut found = RowsWithTokens::new();
    while let Some(row) = rows.next()? {
        scanned += 1;
        let sort_key: rusqlite::Result<Vec<String>> = (sort_key_start..column_count)
            .map(|position| row.get_ref(position).map(value_to_string))
            .collect();
        let sort_key = sort_key?;
        let row_token = sort_key.join(&TOKEN_SEPARATOR.to_string()).into_bytes();
        if found.last().is_some_and(|(_, last)| *last == row_token) {
            continue;
        }
        let row = if request.level == FindLevel::Patient {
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
    let sql = "SELECT s.id FROM study s INDEXED BY study_uid CROSS JOIN series r \
               ON r.study = s.id WHERE s.tenant = ? AND s.uid = ? AND r.uid = ?";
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
    connection: &Connection,
    request: &Find,
    parsed: &ParsedQuery,
) -> Result<u64, Error> {
    if request.level == FindLevel::Study
        && request.filters.is_empty()
        && parsed.within_series.is_none()
    {
        let sql = "SELECT coalesce(sum(studies), 0) FROM total WHERE tenant = ?";
        let count: i64 = connection.query_row(sql, [request.tenant.as_str()], |row| row.get(0))?;
        return Ok(count.unsigned_abs());
    }
    let QueryPlan {
        from,
        mut conditions,
        id_column,
        uses_word_index,
        ..
    } = QueryPlan::new(connection, request, parsed)?;
    register_matchers(connection, std::mem::take(&mut conditions.matchers))?;
    let row = match request.level {
        FindLevel::Patient => format!("DISTINCT {}", PATIENT_KEY.join(", ")),
        _ if !uses_word_index => "1".to_owned(),
        FindLevel::Study => format!("DISTINCT {id_column}"),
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
