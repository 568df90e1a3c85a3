//! Translates the matching rules of DICOM to SQL conditions.

use pacsvault_dicom::{
    IndexedAttribute, Vr, date_time::format_date, matching::AttributeMatcher, query::Condition,
};
use rusqlite::types::Value;

use crate::schema::{Column, LIST_TAGS};

/// The maximum number of patterns that are joined with `OR`. SQLite limits the depth of an
/// expression, so a longer list is evaluated by the function `accepted`.
pub const ALTERNATIVES_MAX: usize = 100;

/// A conjunction of SQL conditions, with their parameter values in order.
#[derive(Default)]
pub struct Conditions {
    pub clauses: Vec<String>,
    pub values: Vec<Value>,
    /// The conditions that SQL cannot express. The SQL function `accepted` refers to them by index.
    pub matchers: Vec<Condition>,
}

/// Converts a DICOM wildcard pattern to a GLOB pattern by escaping `[`. The wildcards `*` and `?`
/// have the same meaning in both.
fn to_glob(pattern: &str) -> String {
    pattern.replace('[', "[[]")
}

pub fn has_wildcard(pattern: &str) -> bool {
    pattern.contains(['*', '?'])
}

/// Returns the part of `pattern` before its first wildcard.
pub fn literal_prefix(pattern: &str) -> &str {
    pattern.split(['*', '?']).next().unwrap_or_default()
}

pub fn repeat_joined(text: &str, count: usize, separator: &str) -> String {
    vec![text; count].join(separator)
}

impl Conditions {
    pub fn add(&mut self, condition: impl Into<String>, values: impl IntoIterator<Item = String>) {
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
    pub fn add_compound(&mut self, table: &str, columns: &[Column], condition: &Condition) {
        let argument = |tag: u32| match columns.iter().find(|column| column.tag == tag) {
            Some(column) => format!("{table}.{}", column.name),
            None => "''".to_owned(),
        };
        let arguments: Vec<String> = condition.tags().into_iter().map(argument).collect();
        self.add_matcher(&arguments.join(", "), condition.clone());
    }

    /// Requires `column` to start with a date in the range of `matcher`, if that is a date range.
    pub fn add_date_bounds(&mut self, column: &str, matcher: &AttributeMatcher) {
        if let AttributeMatcher::Dates(dates) = matcher {
            // `~` sorts after every digit, so the upper bound includes the times of the last day.
            let end = format!("{}~", format_date(*dates.end()));
            self.add(format!("{column} >= ?"), [format_date(*dates.start())]);
            self.add(format!("{column} <= ?"), [end]);
        }
    }

    /// Requires one of the values in the list `column` to match one of `patterns`. A wildcard can
    /// match across values, so the caller must check such patterns again.
    pub fn add_list_patterns(&mut self, column: &str, patterns: &[String]) {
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

    /// Requires `column` to start with `prefix`, in a form that an index can serve.
    pub fn add_prefix(&mut self, column: &str, prefix: &str) {
        // U+10FFFF is the largest code point, so this bound sorts after the strings that have
        // the prefix.
        self.add(
            format!("{column} >= ? AND {column} < ?"),
            [prefix.to_owned(), format!("{prefix}\u{10ffff}")],
        );
    }

    /// Requires `column`, which stores `attribute`, to match `matcher`.
    pub fn add_filter(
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

    /// Requires `column` to match one of `patterns`, if there are any.
    pub fn add_patterns(&mut self, column: &str, patterns: &[String]) {
        match patterns {
            [] => {}
            [value] if !has_wildcard(value) => self.add(format!("{column} = ?"), [value.clone()]),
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

    pub fn to_sql(&self) -> String {
        self.clauses.join(" AND ")
    }
}

/// A query key and the column that it filters.
pub struct ColumnFilter {
    pub column: &'static Column,
    pub attribute: &'static IndexedAttribute,
    pub matcher: AttributeMatcher,
}
