//! The file: SQLite, encrypted by SQLCipher, written by one and read by several.
//!
//! **Invariants.**
//! - What a transaction says of studies is right up to the entry that it names, or a later one. After a crash the file is as some
//!   transaction left it; whatever came after that is read from the catalog again.
//! - A file that does not open with its key, was made by another version or for another replica, or that damage was found in, is made anew:
//!   it holds nothing that the catalog does not know.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        Mutex, MutexGuard, Once, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use pacsvault_dicom::{
    Vr,
    matching::{digits, folded, name_groups},
    searched, tags,
};
use pacsvault_keys::Secret;
use pacsvault_model::ids::{Digest, LogIndex, Tenant, Uid};
use rusqlite::{
    Connection, OpenFlags, OptionalExtension, Transaction, functions::FunctionFlags, params, params_from_iter,
    types::Value,
};

use crate::{
    columns::{INDEXES, SERIES, STUDY, TABLES, WORDS},
    rows::{Attributes, SeriesRow, StudyRow},
};

/// Of tables and of what is written into them; another one is made anew.
const VERSION: u32 = 2;
/// Connections that are kept for further searches, and searches at once.
pub const READERS: usize = 4;
/// Pages that a connection keeps in memory: KiB, as SQLite wants them. With each write it begins anew.
const CACHE: &str = "PRAGMA cache_size = -16384";

/// A study, and the rows that it has now.
pub type Changed = (Tenant, Uid, Vec<StudyRow>);

/// A state of the catalog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mark {
    /// After this entry.
    pub applied: LogIndex,
    /// Its digest, to know it again.
    pub digest: Digest,
}

/// The database of one replica.
pub struct Database {
    path: PathBuf,
    key: String,
    writer: Mutex<Connection>,
    readers: Mutex<Vec<Connection>>,
    /// It has its indexes and words. Before, each study is written once, and nothing is looked up.
    is_whole: AtomicBool,
}

/// How many series of a study are of one kind, joined by `\`.
fn of_series(series: &[SeriesRow], tag: u32) -> String {
    let mut all: Vec<&str> = series.iter().filter_map(|one| one.attributes.get(&tag)).map(String::as_str).collect();
    all.sort_unstable();
    all.dedup();
    all.join("\\")
}

/// A value as its column has it.
fn written(attributes: &Attributes, tag: u32) -> String {
    let value = attributes.get(&tag).map(String::as_str).unwrap_or_default();
    match searched(tag).map(|it| it.vr) {
        Some(Vr::Da | Vr::Tm) => digits(value),
        _ => value.to_owned(),
    }
}

impl Database {
    /// Opens the database in `dir` that has `key`, or makes an empty one. `owner` names the replica that it follows.
    ///
    /// # Errors
    /// None can be made there.
    pub fn open(dir: &Path, key: &Secret, owner: &str) -> rusqlite::Result<Self> {
        let path = dir.join("studies.db");
        let digits: String = key.expose().iter().map(|byte| format!("{byte:02x}")).collect();
        let key = format!("PRAGMA key = \"x'{digits}'\"");
        let owner = format!("{VERSION} {owner}");
        let known = connect(&path, &key, false).and_then(|writer| {
            let made_for: String =
                writer.query_row("SELECT value FROM about WHERE name = 'owner'", [], |row| row.get(0))?;
            Ok((made_for == owner && mark(&writer)?.is_some()).then_some(writer))
        });
        let (writer, whole) = match known {
            Ok(Some(writer)) => (writer, true),
            _ => {
                remove(&path);
                let writer = connect(&path, &key, true)?;
                // Until it is whole, nobody needs it after a crash.
                writer.execute_batch("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")?;
                writer.execute_batch(TABLES)?;
                writer.execute("INSERT INTO about VALUES ('owner', ?1)", [&owner])?;
                (writer, false)
            }
        };
        let (writer, readers) = (Mutex::new(writer), Mutex::default());
        Ok(Self { path, key, writer, readers, is_whole: AtomicBool::new(whole) })
    }

    /// A copy in `dir`, which is made, with the same key.
    pub(crate) fn copy(&self, dir: &Path) -> Result<Self, String> {
        let path = dir.join("studies.db");
        let files = || {
            // Only the writer changes the file and its journal.
            let _writer = self.writer();
            fs::create_dir_all(dir)?;
            fs::copy(&self.path, &path)?;
            let [from, to] = [&self.path, &path].map(|path| path.with_extension("db-wal"));
            if from.exists() { fs::copy(from, to).map(drop) } else { Ok(()) }
        };
        files().map_err(|error| format!("cannot copy the search database to {}: {error}", dir.display()))?;
        let writer = Mutex::new(connect(&path, &self.key, false).map_err(|error| error.to_string())?);
        Ok(Self { path, key: self.key.clone(), writer, readers: Mutex::default(), is_whole: AtomicBool::new(true) })
    }

    fn writer(&self) -> MutexGuard<'_, Connection> {
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What it is right up to; `None` before it is whole.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn mark(&self) -> rusqlite::Result<Option<Mark>> {
        mark(&self.writer())
    }

    /// Makes sure that it is made anew when it is opened next.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn forget(&self) -> rusqlite::Result<()> {
        self.writer().execute("DELETE FROM about", []).map(drop)
    }

    /// Puts the rows of studies in place of those that they had; `mark` says what it is right up to then.
    ///
    /// # Errors
    /// It is as it was.
    pub fn write(&self, studies: &[Changed], mark: Option<&Mark>) -> rusqlite::Result<()> {
        let mut writer = self.writer();
        let changes = writer.transaction()?;
        for (tenant, uid, rows) in studies {
            write_study(&changes, (tenant.as_str(), uid.as_str()), rows, self.is_whole.load(Ordering::Relaxed))?;
        }
        if let Some(Mark { applied, digest }) = mark {
            let applied = i64::try_from(applied.0).unwrap_or(i64::MAX);
            changes
                .prepare_cached("INSERT OR REPLACE INTO about VALUES ('applied', ?1), ('digest', ?2)")?
                .execute(params![applied, digest.0])?;
        }
        changes.commit()
    }

    /// Ends the filling of a new database: makes indexes and words, all at once. Until then no study may be written twice.
    ///
    /// # Errors
    /// The disk is full, or the file is damaged.
    pub fn complete(&self) -> rusqlite::Result<()> {
        let mut writer = self.writer();
        writer.create_scalar_function("name_group", 2, FunctionFlags::SQLITE_UTF8, |call| {
            let mut groups = call.get_raw(0).as_str().unwrap_or_default().split('=');
            Ok(groups.nth(call.get::<u8>(1)?.into()).map(folded).filter(|word| !word.is_empty()))
        })?;
        let changes = writer.transaction()?;
        let column = |tag: u32| STUDY.iter().find(|column| column.tag == tag).map_or("", |column| column.name);
        for (tag, kind) in WORDS.into_iter().zip(0..) {
            let (word, groups) = match column(tag) {
                name if is_name(tag) => (format!("name_group({name}, g.column1)"), "(0), (1), (2)"),
                text => (format!("nullif({text}, '')"), "(0)"),
            };
            // Sorted, each lands behind the last one. One kind at a time, for the sorting is done in memory.
            let text = format!(
                "INSERT OR IGNORE INTO word SELECT tenant, {kind}, {word} AS word, moment, id FROM study CROSS JOIN \
                 (VALUES {groups}) g WHERE word IS NOT NULL ORDER BY word, moment, id"
            );
            changes.execute(&text, [])?;
        }
        changes.execute_batch(INDEXES)?;
        changes.commit()?;
        // In this mode an older state is whole after a power loss, and nobody waits for the disk.
        writer.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL")?;
        self.is_whole.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Reads with a connection of its own.
    ///
    /// # Errors
    /// Those of `read`, and of opening the file.
    pub fn read<T, E: From<rusqlite::Error>>(
        &self,
        read: impl FnOnce(&mut Connection) -> Result<T, E>,
    ) -> Result<T, E> {
        let kept = self.readers.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let mut reader = match kept {
            Some(reader) => reader,
            None => connect(&self.path, &self.key, false)?,
        };
        let read = read(&mut reader);
        let mut readers = self.readers.lock().unwrap_or_else(PoisonError::into_inner);
        if read.is_ok() && readers.len() < READERS {
            readers.push(reader);
        }
        read
    }
}

fn mark(connection: &Connection) -> rusqlite::Result<Option<Mark>> {
    let text = "SELECT a.value, d.value FROM about a, about d WHERE a.name = 'applied' AND d.name = 'digest'";
    let read = |row: &rusqlite::Row<'_>| {
        let (applied, digest): (i64, [u8; 32]) = (row.get(0)?, row.get(1)?);
        Ok(Mark { applied: LogIndex(applied.unsigned_abs()), digest: Digest(digest) })
    };
    connection.query_row(text, [], read).optional()
}

fn connect(path: &Path, key: &str, create: bool) -> rusqlite::Result<Connection> {
    // SQLite lets a second thread go on while the first one still starts SQLCipher, and that one's key is then refused.
    static STARTED: Once = Once::new();
    STARTED.call_once(|| drop(Connection::open_in_memory()));
    let mut flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    flags.set(OpenFlags::SQLITE_OPEN_CREATE, create);
    let connection = Connection::open_with_flags(path, flags)?;
    connection.execute_batch(key)?;
    // What fails is told by its error, once. A long search checks tens of megabytes: processors of today have instructions for SHA-256, and
    // none for SHA-512, the default.
    connection.execute_batch("PRAGMA cipher_log_level = NONE; PRAGMA cipher_hmac_algorithm = HMAC_SHA256")?;
    connection.execute_batch(
        "PRAGMA synchronous = NORMAL; PRAGMA temp_store = MEMORY; PRAGMA journal_size_limit = 67108864",
    )?;
    connection.execute_batch(CACHE)?;
    connection.set_prepared_statement_cache_capacity(64);
    Ok(connection)
}

fn remove(path: &Path) {
    for end in ["", "-wal", "-shm"] {
        let mut name = path.as_os_str().to_owned();
        name.push(end);
        // What is in the way shows when the new one is made.
        let _ = fs::remove_file(name);
    }
}

/// Whether texts of this kind are names.
fn is_name(tag: u32) -> bool {
    searched(tag).is_some_and(|attribute| attribute.vr == Vr::Pn)
}

/// Calls `each` with the kind and text of every word of a study.
fn words(
    text: impl Fn(u32) -> String,
    mut each: impl FnMut(i64, &str) -> rusqlite::Result<usize>,
) -> rusqlite::Result<()> {
    for (tag, kind) in WORDS.into_iter().zip(0..) {
        let text = text(tag);
        let groups = if is_name(tag) { name_groups(&text).into() } else { vec![text] };
        for word in groups.iter().filter(|word| !word.is_empty()) {
            each(kind, word)?;
        }
    }
    Ok(())
}

/// Forgets all rows of a study; answers their ids, which its new rows take: so pages that were begun go on.
fn forget_study(changes: &Transaction<'_>, tenant: &str, uid: &str) -> rusqlite::Result<Vec<i64>> {
    let columns = WORDS.map(|tag| STUDY.iter().find(|column| column.tag == tag).map_or("''", |column| column.name));
    let text =
        format!("SELECT id, moment, {} FROM study WHERE tenant = ?1 AND uid = ?2 ORDER BY id", columns.join(", "));
    let mut known = changes.prepare_cached(&text)?;
    let mut rows = known.query([tenant, uid])?;
    let mut ids = Vec::new();
    while let Some(row) = rows.next()? {
        let (id, moment): (i64, String) = (row.get(0)?, row.get(1)?);
        ids.push(id);
        let mut forget = changes.prepare_cached(
            "DELETE FROM word WHERE tenant = ?1 AND kind = ?2 AND word = ?3 AND moment = ?4 AND study = ?5",
        )?;
        let text = |tag| {
            let at = WORDS.iter().position(|word| *word == tag).map_or(0, |at| at + 2);
            row.get(at).unwrap_or_default()
        };
        words(text, |kind, word| forget.execute(params![tenant, kind, word, moment, id]))?;
    }
    for id in &ids {
        changes.prepare_cached("DELETE FROM series WHERE study = ?1")?.execute([id])?;
        changes.prepare_cached("DELETE FROM study WHERE id = ?1")?.execute([id])?;
    }
    Ok(ids)
}

fn write_study(
    changes: &Transaction<'_>,
    (tenant, uid): (&str, &str),
    rows: &[StudyRow],
    is_whole: bool,
) -> rusqlite::Result<()> {
    let ids = if is_whole { forget_study(changes, tenant, uid)? } else { Vec::new() };
    let mut ids = ids.into_iter();
    for row in rows {
        let mut values: Vec<Value> = Vec::with_capacity(STUDY.len() + 3);
        for column in &STUDY {
            values.push(match column.tag {
                tags::STUDY_INSTANCE_UID => uid.to_owned().into(),
                tags::MODALITIES_IN_STUDY => of_series(&row.series, tags::MODALITY).into(),
                tags::SOP_CLASSES_IN_STUDY => of_series(&row.series, tags::SOP_CLASS_UID).into(),
                tags::NUMBER_OF_STUDY_RELATED_SERIES => count(row.series.len() as u64),
                tags::NUMBER_OF_STUDY_RELATED_INSTANCES => {
                    count(row.series.iter().map(|series| series.instances).sum())
                }
                tag => written(&row.attributes, tag).into(),
            });
        }
        let date = written(&row.attributes, tags::STUDY_DATE);
        let moment = if date.is_empty() { date } else { date + &written(&row.attributes, tags::STUDY_TIME) };
        values.extend([ids.next().map_or(Value::Null, Value::from), tenant.to_owned().into(), moment.clone().into()]);
        let id = insert(changes, "study", &STUDY.map(|column| column.name), "id, tenant, moment", values)?;
        if is_whole {
            let mut add = changes.prepare_cached("INSERT OR IGNORE INTO word VALUES (?1, ?2, ?3, ?4, ?5)")?;
            let text = |tag| written(&row.attributes, tag);
            words(text, |kind, word| add.execute(params![tenant, kind, word, moment, id]))?;
        }
        for series in &row.series {
            write_series(changes, id, series)?;
        }
    }
    Ok(())
}

fn write_series(changes: &Transaction<'_>, study: i64, row: &SeriesRow) -> rusqlite::Result<()> {
    let mut values: Vec<Value> = Vec::with_capacity(SERIES.len() + 2);
    for column in &SERIES {
        values.push(match column.tag {
            tags::SERIES_INSTANCE_UID => row.uid.clone().into(),
            tags::NUMBER_OF_SERIES_RELATED_INSTANCES => count(row.instances),
            tag => written(&row.attributes, tag).into(),
        });
    }
    let number = row.attributes.get(&tags::SERIES_NUMBER).and_then(|number| number.trim().parse::<i32>().ok());
    values.extend([Value::from(study), Value::from(i64::from(number.unwrap_or(i32::MAX)))]);
    insert(changes, "series", &SERIES.map(|column| column.name), "study, place", values)?;
    Ok(())
}

fn insert(
    changes: &Transaction<'_>,
    table: &str,
    columns: &[&str],
    further: &str,
    values: Vec<Value>,
) -> rusqlite::Result<i64> {
    let places = vec!["?"; values.len()].join(", ");
    let text = format!("INSERT INTO {table} ({}, {further}) VALUES ({places})", columns.join(", "));
    changes.prepare_cached(&text)?.execute(params_from_iter(values))?;
    Ok(changes.last_insert_rowid())
}

fn count(count: u64) -> Value {
    Value::from(i64::try_from(count).unwrap_or(i64::MAX))
}
