//! The search database file: SQLite, encrypted with SQLCipher, with one writer and several readers.
//!
//! # Invariants
//!
//! - Every study in the file is at least as recent as the log entry in the stored
//!   [`CatalogCheckpoint`]. A crash rolls the file back to an earlier transaction, and later
//!   changes are read from the catalog again.
//! - The file contains only data derived from the catalog. It is therefore deleted and rebuilt if
//!   it cannot be opened with its key, has another schema version, belongs to another replica or
//!   has no checkpoint.
//! - The initial load needs a fixed amount of memory. It never sorts a whole table, because SQLite
//!   would do that either in memory or in unencrypted temporary files.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::{
        Once,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use pacsvault_dicom::{
    Vr,
    date_time::{normalize_date_time, parse_date},
    lookup_searchable,
    matching::{name_groups, split_words},
    tags,
};
use pacsvault_keys::Secret;
use pacsvault_model::ids::{Digest, LogIndex, Tenant, Uid};
use pacsvault_ports::worker::pause_after;
use parking_lot::{Mutex, MutexGuard};
use rusqlite::{Connection, OpenFlags, OptionalExtension, params, params_from_iter, types::Value};

use crate::{
    rows::{Attributes, SeriesRow, StudyRow},
    schema::{CREATE_TABLES, NAME_WORD_KIND, SERIES_COLUMNS, STUDY_COLUMNS, WORD_TABLE, WORD_TAGS},
};

/// The version of the schema and of the stored values. A file with another version is rebuilt.
const SCHEMA_VERSION: u32 = 9;
/// The maximum number of concurrent searches, and of idle read connections.
pub const READERS_MAX: usize = 4;
/// Limits the page cache of a connection to 16 MiB. SQLite interprets a negative value as KiB. Each
/// write invalidates the caches of the readers.
const CACHE_SIZE_PRAGMA: &str = "PRAGMA cache_size = -16384";
/// The initial load is one transaction with a cache of 96 MiB. It updates the indexes in random
/// order, so each commit would write many of their pages again.
const BEGIN_LOAD: &str = "PRAGMA cache_size = -98304; BEGIN";
/// The time limit of the queries for one page.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of SQLite virtual machine instructions between two checks of the time limit. They
/// take a few milliseconds.
const STEPS_PER_TIMEOUT_CHECK: i32 = 100_000;
/// The initial load buffers words in this many pages of memory (16 MiB) and inserts them in order.
/// Inserting each word directly would decrypt and encrypt a page of the file for it.
const WORD_BUFFER_PAGES_MAX: u32 = 4_096;
const FLUSH_WORDS: &str = "INSERT INTO word SELECT * FROM word_buffer; DELETE FROM word_buffer";
/// A throttled load works for this long at a time.
const WORK_INTERVAL: Duration = Duration::from_millis(10);
const STEPS_PER_THROTTLE_CHECK: i32 = 1_000;

/// The tenant and UID of a study, and the rows that replace its current rows.
pub type StudyUpdate = (Tenant, Uid, Vec<StudyRow>);

/// The state of the catalog that the database reflects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogCheckpoint {
    /// The last log entry that the database includes.
    pub applied: LogIndex,
    /// The catalog's digest at that entry, which detects a database that was built from a different
    /// catalog.
    pub digest: Digest,
}

/// The search database of one replica.
pub struct Database {
    path: PathBuf,
    /// The `PRAGMA key` statement, which contains the encryption key.
    key_pragma: String,
    writer: Mutex<Connection>,
    readers: Mutex<Vec<Connection>>,
    /// Whether the initial load is complete. Until then, writes buffer their words and do not look
    /// for existing rows.
    is_loaded: AtomicBool,
}

/// Returns the distinct values of `tag` in `series`, sorted and joined with the DICOM value
/// separator `\`.
fn distinct_series_values(series: &[SeriesRow], tag: u32) -> String {
    let mut values: Vec<&str> = series
        .iter()
        .filter_map(|row| row.attributes.get(&tag))
        .flat_map(|list| list.split('\\'))
        .collect();
    values.sort_unstable();
    values.dedup();
    values.join("\\")
}

/// Returns the value of `tag` in the form in which it is stored.
fn column_value(attributes: &Attributes, tag: u32) -> String {
    let value = attributes.get(&tag).map(String::as_str).unwrap_or_default();
    match lookup_searchable(tag).map(|attribute| attribute.vr) {
        Some(Vr::Da | Vr::Tm) => normalize_date_time(value),
        _ => value.to_owned(),
    }
}

impl Database {
    /// Opens the database in `dir` with `key`, or replaces it with an empty one if it is unusable.
    /// `owner` identifies the replica from which the database is built.
    ///
    /// # Errors
    ///
    /// Fails if a new database cannot be created in `dir`.
    pub fn open(dir: &Path, key: &Secret, owner: &str) -> rusqlite::Result<Self> {
        let path = dir.join("studies.db");
        let hex_key: String = key
            .expose()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        let key_pragma = format!("PRAGMA key = \"x'{hex_key}'\"");
        let owner = format!("{SCHEMA_VERSION} {owner}");
        let existing = connect(&path, &key_pragma, false).and_then(|writer| {
            let stored_owner: String =
                writer.query_row("SELECT value FROM about WHERE name = 'owner'", [], |row| {
                    row.get(0)
                })?;
            Ok((stored_owner == owner && read_checkpoint(&writer)?.is_some()).then_some(writer))
        });
        let (writer, is_loaded) = match existing {
            Ok(Some(writer)) => (writer, true),
            _ => {
                remove_files(&path);
                let writer = connect(&path, &key_pragma, true)?;
                // A crash during the initial load leaves no checkpoint, so the file will be
                // discarded and needs no journal.
                writer.execute_batch("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")?;
                writer.execute_batch(CREATE_TABLES)?;
                writer.execute_batch(&format!(
                    "CREATE TABLE word {WORD_TABLE}; CREATE TEMP TABLE word_buffer {WORD_TABLE}"
                ))?;
                writer.execute("INSERT INTO about VALUES ('owner', ?1)", [&owner])?;
                writer.execute_batch(BEGIN_LOAD)?;
                (writer, false)
            }
        };
        let writer = Mutex::new(writer);
        let readers = Mutex::default();
        Ok(Self {
            path,
            key_pragma,
            writer,
            readers,
            is_loaded: AtomicBool::new(is_loaded),
        })
    }

    pub fn writer(&self) -> MutexGuard<'_, Connection> {
        self.writer.lock()
    }

    /// Returns the state of the catalog that the database reflects, or `None` before the first
    /// checkpoint is written.
    ///
    /// # Errors
    ///
    /// Fails if the file is corrupt.
    pub fn checkpoint(&self) -> rusqlite::Result<Option<CatalogCheckpoint>> {
        read_checkpoint(&self.writer())
    }

    /// Marks the database as invalid, so that the next [`Database::open`] discards it.
    ///
    /// # Errors
    ///
    /// Fails if the file is corrupt or cannot be written.
    pub fn invalidate(&self) -> rusqlite::Result<()> {
        self.writer().execute("DELETE FROM about", []).map(drop)
    }

    /// Replaces the rows of `studies` and stores `checkpoint`, if given, in one transaction.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written. After the initial load, a failed write leaves the
    /// database unchanged.
    pub fn write(
        &self,
        studies: &[StudyUpdate],
        checkpoint: Option<&CatalogCheckpoint>,
    ) -> rusqlite::Result<()> {
        let mut writer = self.writer();
        let is_loaded = self.is_loaded.load(Ordering::Relaxed);
        let transaction = writer.savepoint()?;
        for (tenant, uid, rows) in studies {
            write_study(&transaction, tenant.as_str(), uid.as_str(), rows, is_loaded)?;
        }
        if !is_loaded {
            let pages = |name| {
                transaction.pragma_query_value(Some("temp"), name, |row| row.get::<_, u32>(0))
            };
            if pages("page_count")? - pages("freelist_count")? >= WORD_BUFFER_PAGES_MAX {
                transaction.execute_batch(FLUSH_WORDS)?;
            }
        }
        if let Some(CatalogCheckpoint { applied, digest }) = checkpoint {
            let applied = i64::try_from(applied.0).unwrap_or(i64::MAX);
            transaction
                .prepare_cached(
                    "INSERT OR REPLACE INTO about VALUES ('applied', ?1), ('digest', ?2)",
                )?
                .execute(params![applied, digest.0])?;
        }
        transaction.commit()
    }

    /// Makes the thread that performs the initial load rest for most of the time. The time between
    /// its writes also counts as work.
    pub fn throttle_load(&self) -> io::Result<()> {
        let file = File::open(&self.path)?;
        let mut resumed_at = Instant::now();
        let rest = move || {
            if resumed_at.elapsed() >= WORK_INTERVAL {
                // One large sync at the end would delay the Raft log, which usually shares the disk.
                if let Err(error) = file.sync_data() {
                    tracing::warn!(%error, "cannot sync the new search database");
                    return true;
                }
                thread::sleep(pause_after(resumed_at.elapsed()));
                resumed_at = Instant::now();
            }
            false
        };
        self.writer()
            .progress_handler(STEPS_PER_THROTTLE_CHECK, Some(rest))
            .map_err(io::Error::other)
    }

    /// Finishes the initial load. Before this call, each study must be written at most once.
    ///
    /// # Errors
    ///
    /// Fails if the disk is full or the file is corrupt.
    pub fn finish_load(&self) -> rusqlite::Result<()> {
        let mut writer = self.writer();
        writer.execute_batch(&format!("{FLUSH_WORDS}; COMMIT; {CACHE_SIZE_PRAGMA}"))?;
        writer.progress_handler(0, None::<fn() -> bool>)?;
        // Changing this setting drops the buffer and frees its memory.
        writer.execute_batch("PRAGMA temp_store = DEFAULT; PRAGMA temp_store = MEMORY")?;
        // In WAL mode with `synchronous = NORMAL`, commits do not wait for the disk, and a power
        // loss rolls the file back to an earlier consistent state. The change of mode syncs the load.
        writer.execute_batch("PRAGMA synchronous = NORMAL; PRAGMA journal_mode = WAL")?;
        self.is_loaded.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Runs `read` with exclusive use of a pooled read connection, whose queries fail after
    /// `QUERY_TIMEOUT`.
    ///
    /// # Errors
    ///
    /// Returns the error from `read`, or from opening a new connection.
    pub fn read<T, E: From<rusqlite::Error>>(
        &self,
        read: impl FnOnce(&mut Connection) -> Result<T, E>,
    ) -> Result<T, E> {
        let idle = self.readers.lock().pop();
        let mut reader = match idle {
            Some(reader) => reader,
            None => connect(&self.path, &self.key_pragma, false)?,
        };
        let deadline = Instant::now() + QUERY_TIMEOUT;
        reader.progress_handler(
            STEPS_PER_TIMEOUT_CHECK,
            Some(move || Instant::now() > deadline),
        )?;
        let result = read(&mut reader);
        let mut readers = self.readers.lock();
        if result.is_ok() && readers.len() < READERS_MAX {
            readers.push(reader);
        }
        result
    }
}

fn read_checkpoint(connection: &Connection) -> rusqlite::Result<Option<CatalogCheckpoint>> {
    let sql = "SELECT a.value, d.value FROM about a, about d WHERE a.name = 'applied' AND d.name \
               = 'digest'";
    let parse_row = |row: &rusqlite::Row<'_>| {
        let applied: i64 = row.get(0)?;
        let digest: [u8; 32] = row.get(1)?;
        Ok(CatalogCheckpoint {
            applied: LogIndex(applied.unsigned_abs()),
            digest: Digest(digest),
        })
    };
    connection.query_row(sql, [], parse_row).optional()
}

fn connect(path: &Path, key_pragma: &str, create: bool) -> rusqlite::Result<Connection> {
    // SQLite lets a second thread proceed while the first one is still initializing SQLCipher, and
    // the second thread's key is then rejected. Initialize it once, before any real connection.
    static SQLCIPHER_INIT: Once = Once::new();
    SQLCIPHER_INIT.call_once(|| drop(Connection::open_in_memory()));
    let mut flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    flags.set(OpenFlags::SQLITE_OPEN_CREATE, create);
    let connection = Connection::open_with_flags(path, flags)?;
    connection.execute_batch(key_pragma)?;
    // SQLCipher's own log is disabled because errors are returned to the caller. The HMAC is
    // SHA-256 instead of the default SHA-512, because a long search verifies tens of megabytes and
    // many CPUs accelerate SHA-256 but not SHA-512.
    connection.execute_batch(
        "PRAGMA cipher_log_level = NONE; PRAGMA cipher_hmac_algorithm = HMAC_SHA256",
    )?;
    connection.execute_batch(
        "PRAGMA synchronous = NORMAL; PRAGMA temp_store = MEMORY; PRAGMA journal_size_limit = \
         67108864",
    )?;
    connection.execute_batch(CACHE_SIZE_PRAGMA)?;
    connection.set_prepared_statement_cache_capacity(64);
    Ok(connection)
}

fn remove_files(path: &Path) {
    for suffix in ["", "-wal", "-shm"] {
        let mut name = path.as_os_str().to_owned();
        name.push(suffix);
        // If a file cannot be removed, creating the new database reports the error.
        let _ = fs::remove_file(name);
    }
}

/// Returns whether the attribute is a person name (VR `PN`).
fn is_person_name(tag: u32) -> bool {
    lookup_searchable(tag).is_some_and(|attribute| attribute.vr == Vr::Pn)
}

/// Calls `visit` with the kind and text of each `word` row of a study. `text` returns the study's
/// value for a tag.
fn for_each_word(
    text: impl Fn(u32) -> String,
    mut visit: impl FnMut(Value, &str) -> rusqlite::Result<usize>,
) -> rusqlite::Result<()> {
    for (tag, kind) in WORD_TAGS.into_iter().zip(0..) {
        let text = text(tag);
        let groups = if is_person_name(tag) {
            name_groups(&text).into()
        } else if tag == tags::STUDY_LABELS {
            text.split('\\').map(str::to_owned).collect()
        } else {
            vec![text]
        };
        for word in groups.iter().filter(|word| !word.is_empty()) {
            visit(integer_value(kind), word)?;
            if tag == tags::PATIENT_NAME {
                for part in split_words(word) {
                    visit(integer_value(NAME_WORD_KIND as u64), part)?;
                }
            }
        }
    }
    Ok(())
}

/// Deletes all rows of a study and returns their IDs, which the replacement rows reuse.
fn delete_study(transaction: &Connection, tenant: &str, uid: &str) -> rusqlite::Result<Vec<i64>> {
    let columns = WORD_TAGS.map(|tag| {
        STUDY_COLUMNS
            .iter()
            .find(|column| column.tag == tag)
            .map_or("''", |column| column.name)
    });
    let sql = format!(
        "SELECT id, moment, tie_breaker, {} FROM study INDEXED BY study_uid \
         WHERE tenant = ?1 AND uid = ?2 ORDER BY id",
        columns.join(", ")
    );
    let mut statement = transaction.prepare_cached(&sql)?;
    let mut rows = statement.query([tenant, uid])?;
    let mut ids = Vec::new();
    while let Some(row) = rows.next()? {
        let id: i64 = row.get(0)?;
        let date_time: String = row.get(1)?;
        let tie_breaker: i64 = row.get(2)?;
        ids.push(id);
        let mut delete_word = transaction.prepare_cached(
            "DELETE FROM word WHERE tenant = ?1 AND kind = ?2 AND word = ?3 AND moment = ?4 AND \
             tie_breaker = ?5 AND study = ?6",
        )?;
        let text = |tag| {
            let index = WORD_TAGS
                .iter()
                .position(|word| *word == tag)
                .map_or(0, |index| index + 3);
            row.get(index).unwrap_or_default()
        };
        for_each_word(text, |kind, word| {
            delete_word.execute(params![tenant, kind, word, date_time, tie_breaker, id])
        })?;
    }
    for id in &ids {
        transaction
            .prepare_cached("DELETE FROM series WHERE study = ?1")?
            .execute([id])?;
        transaction
            .prepare_cached("DELETE FROM study WHERE id = ?1")?
            .execute([id])?;
    }
    Ok(ids)
}

/// Replaces the rows of a study. During the initial load (`is_loaded` is false), the study has no
/// rows yet, and its `word` rows are buffered.
fn write_study(
    transaction: &Connection,
    tenant: &str,
    uid: &str,
    rows: &[StudyRow],
    is_loaded: bool,
) -> rusqlite::Result<()> {
    let ids = if is_loaded {
        delete_study(transaction, tenant, uid)?
    } else {
        Vec::new()
    };
    let mut ids = ids.into_iter();
    for (row, tie_breaker) in rows.iter().zip(first_tie_breaker(uid)..) {
        let mut values: Vec<Value> = Vec::with_capacity(STUDY_COLUMNS.len() + 4);
        for column in &STUDY_COLUMNS {
            values.push(match column.tag {
                tags::STUDY_INSTANCE_UID => uid.to_owned().into(),
                tags::MODALITIES_IN_STUDY => {
                    distinct_series_values(&row.series, tags::MODALITY).into()
                }
                tags::SOP_CLASSES_IN_STUDY => {
                    distinct_series_values(&row.series, tags::SOP_CLASS_UID).into()
                }
                // The catalog stores the offset with the attributes of each series.
                tags::TIMEZONE_OFFSET_FROM_UTC => {
                    let offset = row
                        .series
                        .iter()
                        .find_map(|series| series.attributes.get(&column.tag));
                    offset.cloned().unwrap_or_default().into()
                }
                tags::NUMBER_OF_STUDY_RELATED_SERIES => integer_value(row.series.len() as u64),
                tags::NUMBER_OF_STUDY_RELATED_INSTANCES => {
                    integer_value(row.series.iter().map(|series| series.instances).sum())
                }
                tag => column_value(&row.attributes, tag).into(),
            });
        }
        let date = column_value(&row.attributes, tags::STUDY_DATE);
        let date_time = if parse_date(&date).is_none() {
            String::new()
        } else {
            date + &column_value(&row.attributes, tags::STUDY_TIME)
        };
        values.extend([
            ids.next().map_or(Value::Null, Value::from),
            tenant.to_owned().into(),
            date_time.clone().into(),
            tie_breaker.into(),
        ]);
        let id = insert_row(
            transaction,
            "study",
            &STUDY_COLUMNS.map(|column| column.name),
            "id, tenant, moment, tie_breaker",
            values,
        )?;
        let table = if is_loaded { "word" } else { "word_buffer" };
        let sql = format!("INSERT OR IGNORE INTO {table} VALUES (?1, ?2, ?3, ?4, ?5, ?6)");
        let mut insert_word = transaction.prepare_cached(&sql)?;
        let text = |tag| column_value(&row.attributes, tag);
        for_each_word(text, |kind, word| {
            insert_word.execute(params![tenant, kind, word, date_time, tie_breaker, id])
        })?;
        for series in &row.series {
            write_series(transaction, id, series)?;
        }
    }
    Ok(())
}

/// Derives the tie breaker of the first row of a study from its UID. Further rows count up from
/// there, so the result has only 62 bits.
pub(crate) fn first_tie_breaker(uid: &str) -> i64 {
    let digest = Digest::of(uid.as_bytes());
    i64::from_be_bytes(std::array::from_fn(|index| digest.0[index])) & (i64::MAX >> 1)
}

fn write_series(transaction: &Connection, study_id: i64, row: &SeriesRow) -> rusqlite::Result<()> {
    let mut values: Vec<Value> = Vec::with_capacity(SERIES_COLUMNS.len() + 2);
    for column in &SERIES_COLUMNS {
        values.push(match column.tag {
            tags::SERIES_INSTANCE_UID => row.uid.clone().into(),
            tags::NUMBER_OF_SERIES_RELATED_INSTANCES => integer_value(row.instances),
            tag => column_value(&row.attributes, tag).into(),
        });
    }
    let number = row
        .attributes
        .get(&tags::SERIES_NUMBER)
        .and_then(|number| number.trim().parse::<i32>().ok());
    values.extend([
        Value::from(study_id),
        Value::from(i64::from(number.unwrap_or(i32::MAX))),
    ]);
    insert_row(
        transaction,
        "series",
        &SERIES_COLUMNS.map(|column| column.name),
        "study, place",
        values,
    )?;
    Ok(())
}

/// Inserts one row and returns its row ID. `values` contains the values of `columns`, followed by
/// those of the comma-separated `extra_columns`.
fn insert_row(
    transaction: &Connection,
    table: &str,
    columns: &[&str],
    extra_columns: &str,
    values: Vec<Value>,
) -> rusqlite::Result<i64> {
    let placeholders = vec!["?"; values.len()].join(", ");
    let sql = format!(
        "INSERT INTO {table} ({}, {extra_columns}) VALUES ({placeholders})",
        columns.join(", ")
    );
    transaction
        .prepare_cached(&sql)?
        .execute(params_from_iter(values))?;
    Ok(transaction.last_insert_rowid())
}

fn integer_value(number: u64) -> Value {
    Value::from(i64::try_from(number).unwrap_or(i64::MAX))
}
