//! Chooses the index from which a search starts.
//!
//! SQLite has no statistics about this database. It would prefer an index that avoids sorting, even
//! if it then reads every study to find one UID. The choice is therefore made here, and the SQL
//! leaves SQLite no alternative. The choice affects only the cost of a search, not its results or
//! its page tokens.

use pacsvault_dicom::{
    date_time::format_date,
    matching::{AttributeMatcher, name_pattern_variants},
    tags,
};
use pacsvault_ports::peer::{Find, FindLevel};
use rusqlite::{Connection, params_from_iter};

use crate::{
    conditions::{ALTERNATIVES_MAX, ColumnFilter, Conditions, has_wildcard, literal_prefix},
    schema::{NAME_WORD_KIND, WORD_TAGS},
};

/// Paths are compared by counting their entries up to each of these limits in turn, so that the cost
/// of the comparison depends on the best path.
const COUNT_LIMITS: [u32; 5] = [64, 256, 1_024, 4_096, 16_384];
/// The maximum number of paths that are compared.
const CANDIDATES_MAX: usize = 8;
/// A longer range of birth dates matches so many studies that a scan fills a page sooner.
const BIRTH_RANGE_DAYS_MAX: i64 = 366;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Index {
    /// The index of the `study` table that has this name.
    Study(&'static str),
    SeriesUid,
    /// The `word` table, in which several rows of one study may match.
    Word,
}

impl Index {
    /// Returns the term of a `FROM` clause that reads the index.
    pub fn to_sql(self) -> String {
        match self {
            Self::Study(name) => format!("study s INDEXED BY {name}"),
            Self::SeriesUid => "series INDEXED BY series_uid".to_owned(),
            Self::Word => "word w".to_owned(),
        }
    }
}

/// The kinds of paths, in order of preference.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Selectivity {
    Uid,
    Value,
    /// A range whose entries are in the order of the study date.
    OrderedRange,
    Range,
    Scan,
}

/// A part of an index that contains every match of a search.
pub struct AccessPath {
    pub index: Index,
    pub selectivity: Selectivity,
    /// The conditions that delimit the entries to read.
    pub range: Conditions,
    /// The patterns of which an entry of the `word` table must also match one.
    pub word_patterns: Vec<String>,
    /// The position of the study filter that the path expresses completely.
    pub satisfied_filter: Option<usize>,
}

impl AccessPath {
    /// Returns the path with the fewest entries.
    pub fn choose(
        connection: &Connection,
        request: &Find,
        study_filters: &[ColumnFilter],
        series_filters: &[ColumnFilter],
    ) -> rusqlite::Result<Self> {
        let mut paths = Vec::new();
        for (position, filter) in study_filters.iter().enumerate() {
            paths.extend(Self::for_study_filter(request, filter, position));
        }
        for filter in series_filters {
            if let Some(uids) = exact_values(filter, tags::SERIES_INSTANCE_UID) {
                paths.push(Self::for_uids(request, Index::SeriesUid, uids));
            }
        }
        let order_index = match (request.level, request.order) {
            (FindLevel::Patient, _) | (_, Some((tags::PATIENT_ID, _))) => Some("study_patient"),
            (_, Some((tags::STUDY_INSTANCE_UID, _))) => Some("study_uid"),
            (_, Some((tags::ARRIVAL, _))) => Some("study_arrival"),
            _ => None,
        };
        let scan = Self::new(request, Index::Study(order_index.unwrap_or("study_moment")));
        paths.sort_by_key(|path| path.selectivity);
        let Some(preferred) = paths.first() else {
            return Ok(scan);
        };
        let range_count = paths.partition_point(|path| path.selectivity < Selectivity::Scan);
        let has_choice = range_count + usize::from(order_index.is_some()) > 1;
        if preferred.selectivity == Selectivity::Uid || !has_choice {
            return Ok(paths.swap_remove(0));
        }
        paths.truncate(range_count.min(CANDIDATES_MAX));
        for limit in COUNT_LIMITS {
            for (position, path) in paths.iter().enumerate() {
                if path.count_entries(connection, limit)? < limit {
                    return Ok(paths.swap_remove(position));
                }
            }
        }
        // Every key matches many studies, which would have to be sorted again for each page.
        Ok(if order_index.is_some() {
            scan
        } else {
            paths.swap_remove(0)
        })
    }

    /// Returns the path that looks up `uids` in `index`.
    pub fn for_uids(request: &Find, index: Index, uids: &[String]) -> Self {
        let mut path = Self::new(request, index);
        let column = if index == Index::SeriesUid {
            "uid"
        } else {
            "s.uid"
        };
        path.range.add_patterns(column, uids);
        path.selectivity = Selectivity::Uid;
        path
    }

    /// Returns the path that scans `index`.
    fn new(request: &Find, index: Index) -> Self {
        let mut range = Conditions::default();
        match index {
            Index::Study(_) => range.add("s.tenant = ?", [request.tenant.to_string()]),
            Index::Word => range.add("w.tenant = ?", [request.tenant.to_string()]),
            Index::SeriesUid => {}
        }
        Self {
            index,
            selectivity: Selectivity::Scan,
            range,
            word_patterns: Vec::new(),
            satisfied_filter: None,
        }
    }

    /// Returns the paths that can serve `filter`, which is the study filter at `position`.
    fn for_study_filter(request: &Find, filter: &ColumnFilter, position: usize) -> Vec<Self> {
        let exact_labels = exact_values(filter, tags::STUDY_LABELS).unwrap_or_default();
        let partial_index = |name| {
            let mut path = Self::new(request, Index::Study(name));
            // SQLite can use a partial index only if the query repeats its condition.
            path.range
                .add(format!("s.{} <> ''", filter.column.name), []);
            path.selectivity = Selectivity::OrderedRange;
            (vec![path], false)
        };
        let (mut paths, is_complete) = match filter.column.tag {
            tags::STUDY_INSTANCE_UID => {
                let uids = exact_values(filter, tags::STUDY_INSTANCE_UID);
                let path =
                    uids.map(|uids| Self::for_uids(request, Index::Study("study_uid"), uids));
                (Vec::from_iter(path), true)
            }
            tags::STUDY_DATE => {
                let mut path = Self::new(request, Index::Study("study_moment"));
                path.range.add_date_bounds("s.moment", &filter.matcher);
                path.selectivity = Selectivity::OrderedRange;
                (vec![path], true)
            }
            tags::OPEN_CONFLICTS => partial_index("study_conflicts"),
            tags::STUDY_LABELS if exact_labels.len() != 1 => partial_index("study_labels"),
            _ => Self::for_word_filter(request, filter).unwrap_or_default(),
        };
        for path in &mut paths {
            path.satisfied_filter = is_complete.then_some(position);
        }
        paths
    }

    /// Returns the paths in the `word` table that can serve `filter`, and whether they express it
    /// completely.
    fn for_word_filter(request: &Find, filter: &ColumnFilter) -> Option<(Vec<Self>, bool)> {
        let kind = WORD_TAGS.iter().position(|tag| *tag == filter.column.tag)?;
        match &filter.matcher {
            AttributeMatcher::Patterns(patterns) => {
                let path = Self::for_words(request, kind, patterns.clone());
                (path.word_patterns.len() <= ALTERNATIVES_MAX).then(|| (vec![path], true))
            }
            AttributeMatcher::PersonName(groups) => {
                let paths = groups
                    .iter()
                    .filter(|group| !group.is_empty())
                    .map(|group| {
                        let variants = name_pattern_variants(group).map(str::to_owned);
                        Self::for_words(request, kind, variants.collect())
                    });
                Some((paths.collect(), groups.len() == 1))
            }
            // Only names are stored in their normalized form.
            AttributeMatcher::FuzzyName { .. } if filter.column.tag == tags::STUDY_DESCRIPTION => {
                None
            }
            AttributeMatcher::FuzzyName { words, .. } => {
                let is_indexed = filter.column.tag == tags::PATIENT_NAME;
                let paths =
                    words
                        .iter()
                        .take(CANDIDATES_MAX)
                        .map(|word| match literal_prefix(word) {
                            // A wildcard can match across words, so only the prefix is certain.
                            prefix if is_indexed && !prefix.is_empty() => {
                                Self::for_words(request, NAME_WORD_KIND, vec![format!("{prefix}*")])
                            }
                            _ => Self::for_words(request, kind, vec![format!("*{word}")]),
                        });
                let is_one_prefix =
                    matches!(&words[..], [word] if !has_wildcard(word.trim_end_matches('*')));
                Some((paths.collect(), is_indexed && is_one_prefix))
            }
            AttributeMatcher::Dates(dates) => {
                let day_count = (*dates.end() - *dates.start()).num_days();
                let days = dates
                    .start()
                    .iter_days()
                    .take_while(|day| dates.contains(day));
                (day_count <= BIRTH_RANGE_DAYS_MAX).then(|| {
                    let path = Self::for_words(request, kind, days.map(format_date).collect());
                    (vec![path], true)
                })
            }
            AttributeMatcher::Any | AttributeMatcher::Numbers(_) | AttributeMatcher::Times(_) => {
                None
            }
        }
    }

    /// Returns the path to the words of `kind` that match one of `patterns`.
    fn for_words(request: &Find, kind: usize, patterns: Vec<String>) -> Self {
        let mut path = Self::new(request, Index::Word);
        path.range.add(format!("w.kind = {kind}"), []);
        if !patterns.iter().any(|pattern| has_wildcard(pattern)) {
            path.range.add_patterns("w.word", &patterns);
            path.selectivity = Selectivity::Value;
            return path;
        }
        let prefixes = patterns.iter().map(|pattern| literal_prefix(pattern));
        let prefix = prefixes.min().unwrap_or_default();
        if !prefix.is_empty() && patterns.iter().all(|pattern| pattern.starts_with(prefix)) {
            path.range.add_prefix("w.word", prefix);
            path.selectivity = Selectivity::Range;
        }
        path.word_patterns = patterns;
        path
    }

    fn count_entries(&self, connection: &Connection, limit: u32) -> rusqlite::Result<u32> {
        let sql = format!(
            "SELECT count(*) FROM (SELECT 1 FROM {} WHERE {} LIMIT {limit})",
            self.index.to_sql(),
            self.range.to_sql()
        );
        connection
            .prepare_cached(&sql)?
            .query_row(params_from_iter(&self.range.values), |row| row.get(0))
    }
}

/// Returns the values of `filter` if it is a key for `tag` without wildcards.
fn exact_values(filter: &ColumnFilter, tag: u32) -> Option<&[String]> {
    let AttributeMatcher::Patterns(patterns) = &filter.matcher else {
        return None;
    };
    let is_exact = !patterns.iter().any(|pattern| has_wildcard(pattern));
    (filter.column.tag == tag && is_exact).then_some(patterns)
}
