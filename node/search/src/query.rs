//! Searches: keys of a query as SQL.
//!
//! A search goes in two steps. The first finds out which rows come, and reads little more than an index for that; the second reads them.
//! It begins at the words of studies when one is asked for, with the key that finds fewest.
//!
//! **Invariants.** A row is found exactly when [`Wanted::accepts`] what it has, whatever way through the tables is taken. Pages follow
//! each other by what rows are sorted by, so that studies that arrive meanwhile make none appear twice.

use std::time::{Duration, Instant};

use pacsvault_dicom::{
    Level, Vr, keyword,
    matching::{BadKey, Wanted},
    searched, tags,
};
use pacsvault_model::catalog::command::Attribute;
use pacsvault_ports::peer::{Find, FindLevel};
use rusqlite::{
    Connection, Row,
    functions::FunctionFlags,
    params_from_iter,
    types::{Value, ValueRef},
};

use crate::columns::{Column, OF_PATIENT, SERIES, STUDY, WORDS};

/// Longest search: the worst one over a million studies takes a fraction of a second.
const SEARCH_FOR: Duration = Duration::from_secs(20);
/// Steps of SQLite's machine between two looks at the clock: some milliseconds.
const STEPS: i32 = 100_000;
/// Between two parts of a page token.
const NEXT: char = '\0';

/// Why nothing was found.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A key that cannot be compared.
    #[error(transparent)]
    Key(#[from] BadKey),
    /// What is asked cannot be answered.
    #[error("{0}")]
    Question(String),
    /// The database failed.
    #[error(transparent)]
    Database(#[from] rusqlite::Error),
}

/// Rows, each with its place among all.
pub type Found = Vec<(Vec<Attribute>, Vec<u8>)>;

/// Conditions that hold together, with their values in order.
#[derive(Default)]
struct Conditions {
    all: Vec<String>,
    values: Vec<Value>,
    /// What only [`Wanted::accepts`] can tell, by number.
    exact: Vec<Wanted>,
}

/// `*` and `?` as they are, and nothing else that GLOB knows.
fn glob(pattern: &str) -> String {
    pattern.replace('[', "[[]")
}

fn has_wildcard(pattern: &str) -> bool {
    pattern.contains(['*', '?'])
}

fn repeated(text: &str, count: usize, between: &str) -> String {
    vec![text; count].join(between)
}

impl Conditions {
    fn add(&mut self, condition: impl Into<String>, values: impl IntoIterator<Item = String>) {
        self.all.push(condition.into());
        self.values.extend(values.into_iter().map(Value::from));
    }

    fn add_exact(&mut self, column: &str, wanted: Wanted) {
        self.all.push(format!("accepted({}, {column})", self.exact.len()));
        self.exact.push(wanted);
    }

    /// `column` is like `pattern`. What all of these begin with is said apart: so an index helps.
    fn add_like(&mut self, column: &str, pattern: &str) {
        let start = pattern.find(['*', '?']).map_or(pattern, |at| &pattern[..at]);
        if !has_wildcard(pattern) {
            self.add(format!("{column} = ?"), [pattern.to_owned()]);
            return;
        }
        if !start.is_empty() {
            // Behind the last character there is, so that everything that begins so comes before.
            self.add(format!("{column} >= ? AND {column} < ?"), [start.to_owned(), format!("{start}\u{10ffff}")]);
        }
        self.add(format!("{column} GLOB ?"), [glob(pattern)]);
    }

    /// `column`, which has this attribute, is what is wanted.
    fn add_wanted(&mut self, column: &str, tag: u32, vr: Vr, wanted: Wanted) {
        match wanted {
            Wanted::Any => {}
            Wanted::Span(from, to) => self.add(format!("{column} <> '' AND {column} BETWEEN ? AND ?"), [from, to]),
            Wanted::Like(patterns) if tag == tags::MODALITIES_IN_STUDY => {
                // Several values in one column; a star may reach over several of them.
                let reaches = patterns.iter().any(|pattern| pattern.contains('*'));
                let any = repeated(&format!("'\\'||{column}||'\\' GLOB ?"), patterns.len(), " OR ");
                self.add(format!("({any})"), patterns.iter().map(|pattern| format!("*\\{}\\*", glob(pattern))));
                if reaches {
                    self.add_exact(column, Wanted::Like(patterns));
                }
            }
            Wanted::Like(patterns) => {
                let column = if vr == Vr::Is { format!("CAST({column} AS TEXT)") } else { column.to_owned() };
                match patterns.as_slice() {
                    [one] => self.add_like(&column, one),
                    many if many.iter().any(|pattern| has_wildcard(pattern)) => {
                        let any = repeated(&format!("{column} GLOB ?"), many.len(), " OR ");
                        self.add(format!("({any})"), many.iter().map(|pattern| glob(pattern)));
                    }
                    many => self.add(format!("{column} IN ({})", repeated("?", many.len(), ", ")), patterns),
                }
            }
            names @ (Wanted::Name(_) | Wanted::Words(_)) => self.add_exact(column, names),
        }
    }

    fn text(&self) -> String {
        self.all.join(" AND ")
    }
}

/// One key of a query.
struct Key {
    column: &'static Column,
    vr: Vr,
    wanted: Wanted,
}

/// What is wanted, by the level that it describes.
pub struct Question {
    of_study: Vec<Key>,
    of_series: Vec<Key>,
    /// SOP Instance UIDs, if such are named.
    pub instances: Vec<String>,
    /// Studies and series to look in, when instances are named and others are sought.
    pub within: Option<Vec<(String, String)>>,
}

impl Question {
    /// Reads the keys of a query.
    ///
    /// # Errors
    /// One of them cannot be compared, or is of no attribute that is kept.
    pub fn read(find: &Find) -> Result<Self, Error> {
        let mut question = Self { of_study: Vec::new(), of_series: Vec::new(), instances: Vec::new(), within: None };
        for Attribute { tag, value } in &find.filters {
            let unknown = || Error::Question(format!("{} is not a searchable attribute", keyword(*tag)));
            let attribute = searched(*tag).ok_or_else(unknown)?;
            let wanted = match attribute.vr {
                Vr::Pn if find.fuzzy => Wanted::words(value),
                _ => Wanted::read(attribute, value)?,
            };
            if wanted == Wanted::Any {
                continue;
            }
            // Classes of a study are those of its series.
            let tag = if *tag == tags::SOP_CLASSES_IN_STUDY { tags::SOP_CLASS_UID } else { *tag };
            let column = |columns: &'static [Column]| columns.iter().find(|column| column.tag == tag);
            if let Some(column) = column(&STUDY) {
                question.of_study.push(Key { column, vr: attribute.vr, wanted });
            } else if let Some(column) = column(&SERIES) {
                question.of_series.push(Key { column, vr: attribute.vr, wanted });
            } else if tag == tags::SOP_INSTANCE_UID && !has_wildcard(value) {
                question.instances = value.split('\\').map(|uid| uid.trim().to_owned()).collect();
            } else if attribute.level != Level::Instance || find.level != FindLevel::Instance {
                let text = format!("{} can be searched only at the instance level", attribute.keyword);
                return Err(Error::Question(text));
            }
        }
        Ok(question)
    }
}

/// A search, ready to be asked.
struct Search {
    from: String,
    conditions: Conditions,
    /// Time of the study, and its id.
    moment: &'static str,
    id: &'static str,
    /// It begins at words: a study may have several that match.
    by_word: bool,
}

/// How few studies a key finds, by its form: exact, by a beginning, by some part; `None` when it has no words.
fn rank(key: &Key) -> Option<usize> {
    WORDS.iter().position(|tag| *tag == key.column.tag)?;
    let of = |pattern: &String| match pattern.find(['*', '?']) {
        None => 0,
        Some(1..) => 1,
        Some(0) => 2,
    };
    match &key.wanted {
        Wanted::Like(patterns) => patterns.iter().map(of).max(),
        Wanted::Name(groups) => groups.iter().filter(|group| !group.is_empty()).map(of).min(),
        Wanted::Words(_) => Some(2),
        Wanted::Any | Wanted::Span(..) => None,
    }
}

/// Conditions on `w`, the words that `key` is about, and whether they say all of it.
fn of_words(find: &Find, key: &Key) -> (Conditions, bool) {
    let mut conditions = Conditions::default();
    let kind = WORDS.iter().position(|tag| *tag == key.column.tag).unwrap_or_default();
    conditions.add(format!("w.tenant = ? AND w.kind = {kind}"), [find.tenant.to_string()]);
    let whole = match &key.wanted {
        Wanted::Name(groups) => {
            let some =
                groups.iter().filter(|group| !group.is_empty()).min_by_key(|group| group.starts_with(['*', '?']));
            some.into_iter().for_each(|group| conditions.add_like("w.word", group));
            groups.len() == 1
        }
        Wanted::Words(words) => {
            words.first().into_iter().for_each(|word| conditions.add_like("w.word", &format!("*{word}*")));
            false
        }
        other => {
            conditions.add_wanted("w.word", key.column.tag, Vr::Lo, other.clone());
            true
        }
    };
    (conditions, whole)
}

impl Search {
    fn new(find: &Find, question: &Question) -> Self {
        let has_date = question.of_study.iter().any(|key| key.column.tag == tags::STUDY_DATE);
        let has_uid = question.of_study.iter().any(|key| key.column.tag == tags::STUDY_INSTANCE_UID);
        let ranked = question.of_study.iter().enumerate().filter_map(|(at, key)| Some((rank(key)?, at)));
        // Days have fewer studies than parts of words.
        let first = ranked.min().filter(|(rank, _)| !(has_uid || has_date && *rank == 2)).map(|(_, at)| at);
        let by_patient = find.level == FindLevel::Patient;
        let by_word = first.is_some() && !by_patient;
        let (moment, id) = if by_word { ("w.moment", "w.study") } else { ("s.moment", "s.id") };
        let mut conditions = Conditions::default();
        let mut needs_study = !by_word || !matches!(find.order, None | Some((tags::STUDY_DATE | tags::STUDY_TIME, _)));
        if !by_word {
            conditions.add("s.tenant = ?", [find.tenant.to_string()]);
        }
        for (at, key) in question.of_study.iter().enumerate() {
            if first == Some(at) {
                let (mut words, whole) = of_words(find, key);
                if by_patient {
                    conditions.all.push(format!("s.id IN (SELECT w.study FROM word w WHERE {})", words.text()));
                } else {
                    conditions.all.append(&mut words.all);
                }
                conditions.values.append(&mut words.values);
                if whole {
                    continue;
                }
            } else if key.column.tag == tags::STUDY_DATE {
                conditions.add_wanted(moment, tags::STUDY_DATE, key.vr, key.wanted.clone());
                continue;
            }
            needs_study = true;
            conditions.add_wanted(&format!("s.{}", key.column.name), key.column.tag, key.vr, key.wanted.clone());
        }
        needs_study |= question.within.is_some();
        let mut from = match (by_word, needs_study) {
            (true, false) => "word w".to_owned(),
            // In this order, whatever SQLite thinks of it.
            (true, true) => "word w CROSS JOIN study s ON s.id = w.study".to_owned(),
            (false, _) => "study s".to_owned(),
        };
        let mut of_series = Conditions { exact: std::mem::take(&mut conditions.exact), ..Conditions::default() };
        for Key { column, vr, wanted } in &question.of_series {
            // The index of dates knows the modalities of a study, and spares the look at most series.
            let is_plain = |value: &String| !value.is_empty() && !has_wildcard(value);
            if !by_word
                && column.tag == tags::MODALITY
                && matches!(wanted, Wanted::Like(all) if all.iter().all(is_plain))
            {
                conditions.add_wanted("s.modalities", tags::MODALITIES_IN_STUDY, *vr, wanted.clone());
            }
            of_series.add_wanted(&format!("r.{}", column.name), column.tag, *vr, wanted.clone());
        }
        if let Some(within) = &question.within {
            let pairs = repeated("(?, ?)", within.len(), ", ");
            let values = within.iter().flat_map(|(study, series)| [study.clone(), series.clone()]);
            of_series.add(format!("(s.uid, r.uid) IN (VALUES {pairs})"), values);
        }
        if matches!(find.level, FindLevel::Series | FindLevel::Instance) {
            from = format!("{from} JOIN series r ON r.study = {id}");
            conditions.all.append(&mut of_series.all);
        } else if !of_series.all.is_empty() {
            let text = of_series.text();
            conditions.all.push(format!("EXISTS (SELECT 1 FROM series r WHERE r.study = {id} AND {text})"));
        }
        conditions.values.append(&mut of_series.values);
        conditions.exact = of_series.exact;
        Self { from, conditions, moment, id, by_word }
    }

    /// What rows are sorted by, the last ones so that no two are equal; and whether the greatest comes first.
    fn order(&self, find: &Find) -> Result<(Vec<String>, bool), Error> {
        let (by, descending) = match find.order {
            _ if find.level == FindLevel::Patient => return Ok((vec!["s.patient".into(), "s.issuer".into()], false)),
            None => (self.moment, true),
            Some((tags::STUDY_DATE | tags::STUDY_TIME, descending)) => (self.moment, descending),
            Some((tags::PATIENT_NAME, descending)) => ("lower(s.name)", descending),
            Some((tags::PATIENT_ID, descending)) => ("s.patient", descending),
            Some((tags::ACCESSION_NUMBER, descending)) => ("s.accession", descending),
            Some((tag, _)) => {
                let text = format!(
                    "cannot sort studies by {}; use StudyDate, PatientName, PatientID or AccessionNumber",
                    keyword(tag)
                );
                return Err(Error::Question(text));
            }
        };
        let mut order = vec![by.to_owned(), self.id.to_owned()];
        if matches!(find.level, FindLevel::Series | FindLevel::Instance) {
            // Studies come in either order, series always by number.
            order.extend([if descending { "-r.place" } else { "r.place" }, "r.uid"].map(str::to_owned));
        }
        Ok((order, descending))
    }
}

/// Lets the connection know what only [`Wanted::accepts`] can tell, and ends searches that take too long.
fn prepare(connection: &mut Connection, exact: Vec<Wanted>) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC;
    connection.create_scalar_function("accepted", 2, flags, move |call| {
        let which = usize::try_from(call.get::<i64>(0)?).unwrap_or(usize::MAX);
        let value = call.get_raw(1).as_str().unwrap_or_default();
        Ok(exact.get(which).is_some_and(|wanted| wanted.accepts(value)))
    })?;
    let end = Instant::now() + SEARCH_FOR;
    connection.progress_handler(STEPS, Some(move || Instant::now() > end))
}

fn text_of(value: ValueRef<'_>) -> String {
    match value {
        ValueRef::Integer(number) => number.to_string(),
        other => other.as_str().map(str::to_owned).unwrap_or_default(),
    }
}

/// The first columns of a row as attributes with these tags.
fn attributes(row: &Row<'_>, tags: impl Iterator<Item = u32>) -> rusqlite::Result<Vec<Attribute>> {
    let mut attributes = Vec::new();
    for (at, tag) in tags.enumerate() {
        let value = text_of(row.get_ref(at)?);
        if !value.is_empty() {
            attributes.push(Attribute { tag, value });
        }
    }
    attributes.sort_by_key(|attribute| attribute.tag);
    Ok(attributes)
}

/// Rows of the question behind `token`, at most `limit` of them, after `skip` others. Fewer only at the end.
///
/// # Errors
/// The token is of another search, or the database failed.
pub fn rows(
    connection: &mut Connection,
    find: &Find,
    question: &Question,
    token: &[u8],
    (skip, limit): (u64, usize),
) -> Result<Found, Error> {
    let mut found = Found::new();
    let mut token = token.to_vec();
    loop {
        let wanted = limit - found.len();
        let skip = if found.is_empty() { skip } else { 0 };
        let (seen, some) = some_rows(connection, find, question, &token, (skip, wanted))?;
        found.extend(some);
        // Two words of one study may match: it was seen twice then, and counts once.
        if seen < wanted || found.len() == limit {
            return Ok(found);
        }
        token = found.last().map(|(_, place)| place.clone()).unwrap_or_default();
    }
}

/// The same with the number of rows seen, of which some may have been equal.
fn some_rows(
    connection: &mut Connection,
    find: &Find,
    question: &Question,
    token: &[u8],
    (skip, limit): (u64, usize),
) -> Result<(usize, Found), Error> {
    let mut search = Search::new(find, question);
    let (order, descending) = search.order(find)?;
    let (compare, direction) = if descending { ("<", "DESC") } else { (">", "ASC") };
    let conditions = &mut search.conditions;
    if !token.is_empty() {
        let parts: Vec<&str> = std::str::from_utf8(token).map(|text| text.split(NEXT).collect()).unwrap_or_default();
        if parts.len() != order.len() {
            return Err(Error::Question(
                "the page token belongs to a different search; restart the search without a token".to_owned(),
            ));
        }
        let is_number = |by: &String| by.ends_with("place") || *by == search.id;
        let places: Vec<&str> = order.iter().map(|by| if is_number(by) { "CAST(? AS INTEGER)" } else { "?" }).collect();
        let condition = format!("({}) {compare} ({})", order.join(", "), places.join(", "));
        conditions.add(condition, parts.into_iter().map(str::to_owned));
    }
    prepare(connection, std::mem::take(&mut conditions.exact))?;
    let is_patient = find.level == FindLevel::Patient;
    // Name, date of birth and sex of a patient are those of the newest study.
    let (select, group) = if is_patient {
        let of_patient =
            "s.patient, s.issuer, s.name, s.birth, s.sex, count(*), sum(s.series), sum(s.instances), max(s.moment), ";
        (of_patient, "GROUP BY s.patient, s.issuer")
    } else if search.by_word && skip > 0 {
        ("DISTINCT ", "")
    } else {
        ("", "")
    };
    let text = format!(
        "SELECT {select}{} FROM {} WHERE {} {group} ORDER BY {} LIMIT {limit} OFFSET {}",
        order.join(", "),
        search.from,
        conditions.text(),
        order.iter().map(|by| format!("{by} {direction}")).collect::<Vec<_>>().join(", "),
        // SQLite counts no further.
        i64::try_from(skip).unwrap_or(i64::MAX)
    );
    let mut statement = connection.prepare_cached(&text)?;
    let columns = statement.column_count();
    let mut rows = statement.query(params_from_iter(&conditions.values))?;
    let (mut seen, mut found) = (0, Found::new());
    while let Some(row) = rows.next()? {
        seen += 1;
        let place: rusqlite::Result<Vec<String>> =
            (columns - order.len()..columns).map(|at| row.get_ref(at).map(text_of)).collect();
        let place = place?;
        let name = place.join(&NEXT.to_string()).into_bytes();
        if found.last().is_some_and(|(_, last)| *last == name) {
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
            .chain(OF_PATIENT);
            attributes(row, tags)?
        } else {
            whole(connection, &place[1], place.get(3))?
        };
        found.push((row, name));
    }
    Ok((seen, found))
}

/// All that is known of a study, and of a series of it.
fn whole(connection: &Connection, study: &str, series: Option<&String>) -> Result<Vec<Attribute>, Error> {
    let names = |table: &str, columns: &[Column]| {
        columns.iter().map(|column| format!("{table}.{}", column.name)).collect::<Vec<_>>().join(", ")
    };
    let tags = STUDY.iter().map(|column| column.tag);
    let row = if let Some(series) = series {
        let text = format!(
            "SELECT {}, {} FROM study s JOIN series r ON r.study = s.id WHERE s.id = ? AND r.uid = ?",
            names("s", &STUDY),
            names("r", &SERIES)
        );
        let tags = tags.chain(SERIES.iter().map(|column| column.tag));
        connection.prepare_cached(&text)?.query_row([study, series], |row| attributes(row, tags))
    } else {
        let text = format!("SELECT {} FROM study s WHERE id = ?", names("s", &STUDY));
        connection.prepare_cached(&text)?.query_row([study], |row| attributes(row, tags))
    };
    Ok(row?)
}

/// How many rows there are in all.
///
/// # Errors
/// The database failed.
pub fn count(connection: &mut Connection, find: &Find, question: &Question) -> Result<u64, Error> {
    let Search { from, mut conditions, id, by_word, .. } = Search::new(find, question);
    prepare(connection, std::mem::take(&mut conditions.exact))?;
    let row = match find.level {
        FindLevel::Patient => "DISTINCT s.patient, s.issuer".to_owned(),
        FindLevel::Study if by_word => format!("DISTINCT {id}"),
        FindLevel::Study => "1".to_owned(),
        FindLevel::Series | FindLevel::Instance => format!("DISTINCT {id}, r.uid"),
    };
    let text = format!("SELECT count(*) FROM (SELECT {row} FROM {from} WHERE {})", conditions.text());
    let count: i64 =
        connection.prepare_cached(&text)?.query_row(params_from_iter(&conditions.values), |row| row.get(0))?;
    Ok(count.unsigned_abs())
}

/// Study of a row, and its series.
pub fn series_of(row: &[Attribute]) -> Option<(&str, &str)> {
    let value = |tag: u32| row.iter().find(|attribute| attribute.tag == tag).map(|attribute| attribute.value.as_str());
    Some((value(tags::STUDY_INSTANCE_UID)?, value(tags::SERIES_INSTANCE_UID)?))
}
