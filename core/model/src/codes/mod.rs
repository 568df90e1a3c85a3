//! Codes of errors and warnings: what each means, and what to do about it.
//!
//! **Invariants.** A code is described here and nowhere else. `cargo xtask fix` writes `docs/errors/` from this table,
//! `pacsvault explain` prints it, and `cargo xtask check` fails when it does not fit the code that tells the codes.
//!
//! **To add a code**, add a [`Code`] to the file where its neighbours are, and run `cargo xtask fix`. Texts may run over
//! several lines, which are wrapped anew; an empty line begins a paragraph. Other codes are named without backticks:
//! pages link them.

mod backup;
mod commands;
mod consensus;
mod content;
mod governance;
mod media;
mod members;
mod requests;
mod volumes;

/// What a failed call means to its sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// Nothing was done; trying elsewhere or later may help.
    Retry,
    /// It may have been done. Repeat with the same ids.
    Unknown,
    /// Refused for good: the request, the caller or the state is wrong.
    Reject,
    /// Sought and not found.
    NotFound,
    /// The bytes are damaged; use another copy and report.
    Corrupt,
    /// A limit was met; back off.
    Exhausted,
    /// A broken invariant on the other side.
    Bug,
}

impl Class {
    /// All of them.
    pub const ALL: [Self; 7] =
        [Self::Retry, Self::Unknown, Self::Reject, Self::NotFound, Self::Corrupt, Self::Exhausted, Self::Bug];

    /// What a caller should know, in one line.
    pub fn meaning(self) -> &'static str {
        match self {
            Self::Retry => "nothing was done; it may work elsewhere or later",
            Self::Unknown => "it may have been done; repeat the same request, which is safe",
            Self::Reject => "refused for good, because the request, the caller or the state is wrong",
            Self::NotFound => "what was asked for is not there",
            Self::Corrupt => "damaged bytes, found before they were given out",
            Self::Exhausted => "a limit was met; wait before you try again",
            Self::Bug => "a defect of pacsvault; please report it",
        }
    }

    /// The gRPC status that carries it, unless the code has a finer one.
    pub fn grpc_status(self) -> &'static str {
        match self {
            Self::Retry => "UNAVAILABLE",
            Self::Unknown => "UNKNOWN",
            Self::Reject => "FAILED_PRECONDITION",
            Self::NotFound => "NOT_FOUND",
            Self::Corrupt => "DATA_LOSS",
            Self::Exhausted => "RESOURCE_EXHAUSTED",
            Self::Bug => "INTERNAL",
        }
    }
}

/// As what a code reaches people and programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Told {
    /// The error of a request: over gRPC, from the client library, on the command line.
    Fault(Class),
    /// A warning in `pacsvault status`, in logs and metrics.
    Warning,
    /// An error of a command, which then ends with this exit code.
    Exit(u8),
}

impl Told {
    /// In a word or two.
    pub fn name(self) -> String {
        match self {
            Self::Fault(class) => format!("{class:?}"),
            Self::Warning => "warning".to_owned(),
            Self::Exit(code) => format!("exit code {code}"),
        }
    }

    fn meaning(self) -> &'static str {
        match self {
            Self::Fault(class) => class.meaning(),
            Self::Warning => "somebody has to act",
            Self::Exit(2) => "the command was asked wrongly",
            Self::Exit(_) => "the command has not done all that it was asked",
        }
    }
}

/// Everything that is known of one code.
#[derive(Debug)]
pub struct Code {
    /// Stable, such as `PV-TOO-WEAK`.
    pub name: &'static str,
    /// What it means, in a few words.
    pub title: &'static str,
    /// As what it is told. A class that the source code tells it with must be among them.
    pub told: &'static [Told],
    /// Who says it.
    pub said_by: &'static str,
    /// What has happened.
    pub meaning: &'static str,
    /// What that means for stored studies, and for one that is being stored.
    pub effect: &'static str,
    /// What to do.
    pub to_do: &'static [&'static str],
    /// What not to do, however near it lies.
    pub not_to_do: &'static [&'static str],
}

/// Effects that many codes share.
const UNTOUCHED: &str = "None: stored studies are untouched.";
const REFUSED: &str = "None. The refused request has stored nothing and changed nothing.";
const NOT_STORED: &str = "Nothing was stored by this attempt.";

/// Columns of a page.
const COLUMNS: usize = 100;

/// All codes, by name.
pub fn all() -> Vec<&'static Code> {
    let files = [
        backup::CODES,
        commands::CODES,
        consensus::CODES,
        content::CODES,
        governance::CODES,
        media::CODES,
        members::CODES,
        requests::CODES,
        volumes::CODES,
    ];
    let mut all: Vec<&Code> = files.into_iter().flatten().collect();
    all.sort_by_key(|code| code.name);
    all
}

/// The code of this name.
pub fn find(name: &str) -> Option<&'static Code> {
    all().into_iter().find(|code| code.name == name)
}

impl Code {
    /// The page of this code, in Markdown.
    pub fn page(&self) -> String {
        let mut page = format!("# {}: {}\n\n", self.name, self.title);
        for told in self.told {
            wrap(&mut page, "- ", &format!("Told as {}: {}.", told.name(), told.meaning()));
        }
        wrap(&mut page, "- ", &format!("Said by: {}.", self.said_by));
        for (heading, text) in [("Meaning", self.meaning), ("Effect on studies", self.effect)] {
            page.push_str(&format!("\n## {heading}\n"));
            for paragraph in text.split("\n\n") {
                page.push('\n');
                wrap(&mut page, "", paragraph);
            }
        }
        for (heading, items) in [("What to do", self.to_do), ("What not to do", self.not_to_do)] {
            if !items.is_empty() {
                page.push_str(&format!("\n## {heading}\n\n"));
            }
            for item in items {
                wrap(&mut page, "- ", item);
            }
        }
        page
    }
}

/// Appends `text` in lines of at most [`COLUMNS`], the first behind `bullet` and the others below it.
fn wrap(page: &mut String, bullet: &str, text: &str) {
    page.push_str(bullet);
    let mut column = bullet.len();
    for (index, word) in words(text).iter().enumerate() {
        let width = word.chars().count();
        if index > 0 && column + 1 + width > COLUMNS {
            page.push('\n');
            page.push_str(&" ".repeat(bullet.len()));
            column = bullet.len();
        } else if index > 0 {
            page.push(' ');
            column += 1;
        }
        page.push_str(word);
        column += width;
    }
    page.push('\n');
}

/// Words, where what stands in backticks is one: a command is copied from one line.
fn words(text: &str) -> Vec<String> {
    let mut words: Vec<String> = Vec::new();
    let mut is_open = false;
    for word in text.split_whitespace() {
        match words.last_mut().filter(|_| is_open) {
            Some(last) => last.extend([" ", word]),
            None => words.push(word.to_owned()),
        }
        is_open ^= word.matches('`').count() % 2 == 1;
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_is_described_once_and_names_only_codes_that_exist() {
        let all = all();
        assert!(all.is_sorted_by(|one, next| one.name < next.name), "a code is described twice");
        for code in &all {
            assert!(!code.told.is_empty() && !code.to_do.is_empty(), "{}", code.name);
            let page = code.page();
            for name in page.split(|c: char| !c.is_ascii_uppercase() && c != '-').filter(|it| it.starts_with("PV-")) {
                assert!(find(name).is_some(), "{} speaks of {name}", code.name);
            }
        }
    }

    #[test]
    fn a_page_is_wrapped_but_no_command_is_broken() {
        let mut page = String::new();
        let before = "word ".repeat(18);
        wrap(&mut page, "- ", &format!("{before}\n    `pacsvault status`, then wait."));
        assert_eq!(page, format!("- {}\n  `pacsvault status`, then wait.\n", before.trim_end()));
    }
}
