//! The SQLite database in the state directory, which has one row for each study.
//!
//! # Invariants
//!
//! - One process at a time changes the database, and only for the migration that created it.
//! - A study is pending until its outcome is saved. A power failure can undo the last transactions,
//!   which only causes their work to be repeated.

use std::{
    fmt,
    fs::{DirBuilder, File, OpenOptions, TryLockError},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::Path,
};

use pacsvault_dicom::date_time::{format_date, parse_date};
use pacsvault_runtime::{files::FileLock, wall_now};
use rusqlite::{Connection, OpenFlags, OptionalExtension, params};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    archives::Study,
    error::Error,
    outcome::{SearchGap, Status, StudyCounts, StudyOutcome},
    progress::{Phase, Progress},
    reconcile::{History, Reconciled},
};

const DATABASE_FILE: &str = "migration.db";
const FORMAT_VERSION: u32 = 1;

/// The triggers maintain `totals`, so that showing the progress does not scan the studies.
const SCHEMA: &str = "
    CREATE TABLE records (name TEXT PRIMARY KEY, json TEXT NOT NULL);
    CREATE TABLE studies (
        uid TEXT PRIMARY KEY,
        date TEXT NOT NULL,
        time_s INTEGER NOT NULL,
        status TEXT NOT NULL DEFAULT 'pending',
        confirmed_count INTEGER,
        outcome TEXT,
        history TEXT
    );
    CREATE INDEX studies_by_status ON studies (status, date, time_s, uid);
    CREATE TABLE totals (status TEXT PRIMARY KEY, count INTEGER NOT NULL DEFAULT 0);
    INSERT INTO totals (status) VALUES ('pending'), ('complete'), ('incomplete'), ('different');
    CREATE TRIGGER study_added AFTER INSERT ON studies BEGIN
        UPDATE totals SET count = count + 1 WHERE status = new.status;
    END;
    CREATE TRIGGER status_changed AFTER UPDATE OF status ON studies BEGIN
        UPDATE totals SET count = count - 1 WHERE status = old.status;
        UPDATE totals SET count = count + 1 WHERE status = new.status;
    END;
";

/// Identifies a migration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    /// `in` or `out`.
    pub direction: String,
    /// The address of the other archive.
    pub archive: String,
    pub cluster: String,
    pub tenant: String,
    pub scope: String,
    /// The Issuer of Patient ID that an inbound migration assigns to instances without one.
    pub issuer: Option<String>,
}

impl Description {
    pub(crate) fn source_and_destination(&self) -> [String; 2] {
        let tenant = format!("tenant {} of cluster {}", self.tenant, self.cluster);
        if self.direction == "in" {
            [self.archive.clone(), tenant]
        } else {
            [tenant, self.archive.clone()]
        }
    }
}

impl fmt::Display for Description {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [source, destination] = self.source_and_destination();
        write!(f, "{} from {source} to {destination}", self.scope)?;
        match &self.issuer {
            Some(issuer) => write!(f, " with the issuer {issuer:?}"),
            None => Ok(()),
        }
    }
}

/// The position of the current run.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Run {
    pub started_millis: u64,
    /// The number of the current pass, or 0 before the first run.
    pub pass: u32,
    pub phase: Phase,
    /// The number of known studies at the start of the pass.
    pub initial_studies: u64,
    /// The value of [`State::copied_instances`] at the start of the pass.
    pub initial_copied: u64,
}

pub struct State {
    connection: Connection,
    _lock: Option<FileLock>,
}

impl State {
    /// Opens and locks the state in `dir`, and creates it if necessary.
    pub fn open(dir: &Path, description: &Description) -> Result<Self, Error> {
        let unusable = |reason: String| Error::StateDir {
            path: dir.to_owned(),
            reason,
        };
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .map_err(Error::file("create", dir))?;
        let handle = File::open(dir).map_err(Error::file("open", dir))?;
        let lock = FileLock::try_acquire(handle).map_err(|error| match error {
            TryLockError::WouldBlock => unusable("another process is using it".to_owned()),
            TryLockError::Error(error) => Error::file("lock", dir)(error),
        })?;
        // SQLite would make the file readable by all users.
        let path = dir.join(DATABASE_FILE);
        OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(&path)
            .map_err(Error::file("create", &path))?;
        let connection = Connection::open(&path)?;
        connection.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;")?;
        let state = Self {
            connection,
            _lock: Some(lock),
        };
        match state
            .connection
            .query_row("PRAGMA user_version", [], |row| row.get(0))?
        {
            0 => state.initialize(description)?,
            FORMAT_VERSION => {}
            version => {
                return Err(unusable(format!(
                    "it has format {version}; use the release that created it"
                )));
            }
        }
        let existing = state.description()?;
        if existing != *description {
            return Err(unusable(format!(
                "it belongs to the migration of {existing}; repeat the options of that migration, \
                 or use a new directory"
            )));
        }
        Ok(state)
    }

    #[cfg(test)]
    pub fn in_memory() -> Result<Self, Error> {
        let state = Self {
            connection: Connection::open_in_memory()?,
            _lock: None,
        };
        state.initialize(&Description::default())?;
        Ok(state)
    }

    fn initialize(&self, description: &Description) -> Result<(), Error> {
        let transaction = self.connection.unchecked_transaction()?;
        transaction.execute_batch(SCHEMA)?;
        transaction.pragma_update(None, "user_version", FORMAT_VERSION)?;
        self.write("description", description)?;
        Ok(transaction.commit()?)
    }

    pub fn description(&self) -> Result<Description, Error> {
        read(&self.connection, "description")
    }

    pub fn run(&self) -> Result<Run, Error> {
        read(&self.connection, "run")
    }

    /// Returns the gaps of the last search.
    pub fn gaps(&self) -> Result<Vec<SearchGap>, Error> {
        read(&self.connection, "gaps")
    }

    /// Returns the number of instances that the current run has added to the destination.
    pub fn copied_instances(&self) -> Result<u64, Error> {
        read(&self.connection, "copied")
    }

    /// Returns whether the current pass has found a new study or copied an instance.
    pub fn has_pass_changed_anything(&self) -> Result<bool, Error> {
        let run = self.run()?;
        Ok(self.counts()?.total > run.initial_studies
            || self.copied_instances()? > run.initial_copied)
    }

    /// Starts a run, which reconciles every known study again.
    pub fn begin_run(&self) -> Result<(), Error> {
        let transaction = self.connection.unchecked_transaction()?;
        transaction.execute("UPDATE studies SET status = 'pending'", [])?;
        let run = Run {
            started_millis: wall_now().0,
            pass: 1,
            phase: Phase::Searching,
            initial_studies: self.counts()?.total,
            initial_copied: 0,
        };
        self.write("run", &run)?;
        self.write("copied", &0)?;
        Ok(transaction.commit()?)
    }

    /// Starts another pass. It skips a complete study if a change would be visible in its count.
    pub fn begin_next_pass(&self) -> Result<(), Error> {
        let transaction = self.connection.unchecked_transaction()?;
        transaction.execute(
            "UPDATE studies SET status = 'pending'
             WHERE status != 'complete' OR confirmed_count IS NULL",
            [],
        )?;
        let mut run = self.run()?;
        run.pass += 1;
        run.phase = Phase::Searching;
        run.initial_studies = self.counts()?.total;
        run.initial_copied = self.copied_instances()?;
        self.write("run", &run)?;
        Ok(transaction.commit()?)
    }

    pub fn finish_search(&self, gaps: &[SearchGap]) -> Result<(), Error> {
        self.write("gaps", &gaps)?;
        self.set_phase(Phase::Copying)
    }

    pub fn set_phase(&self, phase: Phase) -> Result<(), Error> {
        self.write(
            "run",
            &Run {
                phase,
                ..self.run()?
            },
        )
    }

    pub fn save_progress(&self, progress: &Progress) -> Result<(), Error> {
        self.write("progress", progress)
    }

    /// Adds new studies. A known study becomes pending again if its count has changed.
    pub fn add_studies(&self, studies: &[Study]) -> Result<(), Error> {
        let transaction = self.connection.unchecked_transaction()?;
        let mut statement = self.connection.prepare_cached(
            "INSERT INTO studies (uid, date, time_s) VALUES (?1, ?2, ?3)
             ON CONFLICT (uid) DO UPDATE SET status = 'pending' WHERE confirmed_count != ?4",
        )?;
        for study in studies {
            let date = study.date.map(format_date).unwrap_or_default();
            statement.execute(params![
                study.uid,
                date,
                study.time_s.unwrap_or(0),
                study.instance_count
            ])?;
        }
        Ok(transaction.commit()?)
    }

    /// Returns the newest pending study that is older than `previous`. Undated studies come last.
    pub fn next_pending(
        &self,
        previous: Option<&Study>,
    ) -> Result<Option<(Study, History)>, Error> {
        let mut statement = self.connection.prepare_cached(
            "SELECT uid, date, time_s, history FROM studies
             WHERE status = 'pending' AND (date, time_s, uid) < (?1, ?2, ?3)
             ORDER BY date DESC, time_s DESC, uid DESC LIMIT 1",
        )?;
        let mut rows = match previous {
            Some(study) => {
                let date = study.date.map(format_date).unwrap_or_default();
                statement.query(params![date, study.time_s, study.uid])?
            }
            None => statement.query(params!["99999999", 0, ""])?,
        };
        let Some(row) = rows.next()? else {
            return Ok(None);
        };
        let study = Study {
            uid: row.get(0)?,
            date: parse_date(&row.get::<_, String>(1)?),
            time_s: row.get(2)?,
            instance_count: None,
        };
        Ok(Some((study, decode_or_default(row.get(3)?)?)))
    }

    pub fn save_study(&self, reconciled: &Reconciled) -> Result<(), Error> {
        let outcome = &reconciled.outcome;
        let confirmed_count = u32::try_from(outcome.source_instances)
            .ok()
            .filter(|_| outcome.is_count_confirmed);
        let transaction = self.connection.unchecked_transaction()?;
        transaction.execute(
            "UPDATE studies SET status = ?2, confirmed_count = ?3, outcome = ?4, history = ?5
             WHERE uid = ?1",
            params![
                outcome.study_uid,
                outcome.status.name(),
                confirmed_count,
                serde_json::to_string(outcome)?,
                serde_json::to_string(&reconciled.history)?,
            ],
        )?;
        self.write(
            "copied",
            &(self.copied_instances()? + reconciled.copied_count),
        )?;
        Ok(transaction.commit()?)
    }

    pub fn counts(&self) -> Result<StudyCounts, Error> {
        let count = |pattern: &str| {
            let query = "SELECT sum(count) FROM totals WHERE status LIKE ?1";
            let count = self
                .connection
                .query_row(query, [pattern], |row| row.get(0));
            count.map(i64::unsigned_abs)
        };
        Ok(StudyCounts {
            total: count("%")?,
            pending: count("pending")?,
            complete: count(Status::Complete.name())?,
            incomplete: count(Status::Incomplete.name())?,
            different: count(Status::Different.name())?,
        })
    }

    /// Visits the incomplete, the different and then the complete studies, each newest first.
    pub fn for_each_outcome(
        &self,
        mut visit: impl FnMut(StudyOutcome) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut statement = self.connection.prepare(
            "SELECT outcome FROM studies WHERE status = ?1
             ORDER BY date DESC, time_s DESC, uid DESC",
        )?;
        for status in [Status::Incomplete, Status::Different, Status::Complete] {
            let mut rows = statement.query([status.name()])?;
            while let Some(row) = rows.next()? {
                visit(serde_json::from_str(&row.get::<_, String>(0)?)?)?;
            }
        }
        Ok(())
    }

    fn write(&self, name: &str, value: &impl Serialize) -> Result<(), Error> {
        let json = serde_json::to_string(value)?;
        self.connection
            .execute("REPLACE INTO records VALUES (?1, ?2)", params![name, json])?;
        Ok(())
    }
}

/// Returns the progress that a migration has last saved in `dir`. It does not disturb a run.
///
/// # Errors
/// Fails if the directory is unreadable or no migration has started in it.
pub fn read_progress(dir: &Path) -> Result<(Description, Progress), Error> {
    let not_started = || Error::StateDir {
        path: dir.to_owned(),
        reason: "no migration has started in it".to_owned(),
    };
    let path = dir.join(DATABASE_FILE);
    if !path.try_exists().map_err(Error::file("read", &path))? {
        return Err(not_started());
    }
    let connection = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
    let progress: Option<Progress> = read(&connection, "progress")?;
    Ok((
        read(&connection, "description")?,
        progress.ok_or_else(not_started)?,
    ))
}

fn read<T: DeserializeOwned + Default>(connection: &Connection, name: &str) -> Result<T, Error> {
    let query = "SELECT json FROM records WHERE name = ?1";
    decode_or_default(
        connection
            .query_row(query, [name], |row| row.get(0))
            .optional()?,
    )
}

fn decode_or_default<T: DeserializeOwned + Default>(json: Option<String>) -> Result<T, Error> {
    match json {
        Some(json) => Ok(serde_json::from_str(&json)?),
        None => Ok(T::default()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_serves_one_process() {
        let dir = tempfile::tempdir().expect("create a directory");
        let open = || State::open(dir.path(), &Description::default());
        let first = open().expect("create the state");
        assert!(matches!(open(), Err(Error::StateDir { .. })));
        drop(first);
        assert!(open().is_ok());
    }

    #[test]
    fn directory_serves_one_migration() {
        let dir = tempfile::tempdir().expect("create a directory");
        let mut description = Description::default();
        State::open(dir.path(), &description).expect("create the state");
        description.tenant = "other".to_owned();
        assert!(matches!(
            State::open(dir.path(), &description),
            Err(Error::StateDir { .. })
        ));
    }
}
