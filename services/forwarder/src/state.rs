//! The cursors and queues of all routes, in a SQLite database whose tables `state.sql` defines.
//! Other processes can inspect and change the state while the forwarder runs.
//!
//! # Invariants
//!
//! - A cursor moves past an event in the transaction that queues its delivery.
//! - Among the deliveries of one route and study, exactly the oldest has a due time.
//! - The database contains UIDs and AE titles, but no other attributes.

use std::{collections::BTreeSet, path::Path, time::Duration};

use pacsvault_client::feed::Event;
use pacsvault_model::ids::WallMillis;
use pacsvault_ports::retry::RetryPolicy;
use rusqlite::{Connection, OptionalExtension, Row, Transaction, TransactionBehavior, params};
use serde::Serialize;

use crate::Error;

const FILE_NAME: &str = "state.db";
const FORMAT_VERSION: u32 = 1;
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY: RetryPolicy = RetryPolicy::new(Duration::from_secs(1), Duration::from_secs(300));
/// How long an instance that a peer has confirmed is remembered.
const SENT_RETENTION_MS: i64 = 7 * 24 * 60 * 60 * 1_000;
/// The number of failing deliveries that a status lists.
const FAILING_LISTED_MAX: u32 = 20;

/// A connection to the state of a forwarder. Every method fails if the database does.
pub struct State {
    connection: Connection,
}

#[derive(Debug, Serialize)]
pub struct RouteStatus {
    pub route: String,
    /// The age of the oldest event that the route may not have handled. It also grows while the
    /// forwarder is stopped or cannot read the feed.
    pub lag_s: u64,
    pub queued_count: u64,
    pub failing_count: u64,
    pub delivered_count: u64,
    pub skipped_count: u64,
    pub failed_attempt_count: u64,
    /// The reason why the route is not reading the feed.
    pub feed_error: Option<String>,
    /// The oldest of the failing deliveries.
    pub failing: Vec<FailingDelivery>,
}

/// A delivery whose last attempt has failed.
#[derive(Debug, Serialize)]
pub struct FailingDelivery {
    pub study: String,
    pub attempt_count: u64,
    pub retry_in_s: u64,
    pub error: String,
}

pub(crate) struct Delivery {
    pub id: i64,
    pub route: String,
    pub event: Event,
    /// The number of attempts that have failed.
    pub attempt_count: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Delivered,
    /// A filter rejected the event, or there was nothing to send.
    Skipped,
}

/// The events of one page of the feed that a route has selected.
pub(crate) struct Batch {
    pub previous_cursor: String,
    pub next_cursor: String,
    pub events: Vec<Event>,
    /// The time before which the feed has no further events, if it is known.
    pub read_until: Option<WallMillis>,
}

/// Hashes of the name of an instance at a destination, and of its outgoing content.
pub(crate) struct Fingerprint {
    pub instance: [u8; 32],
    pub content: [u8; 32],
}

impl State {
    /// Opens the state of a forwarder that is running or has run in `dir`.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        match dir.join(FILE_NAME).try_exists() {
            Ok(true) => Self::open_or_create(dir),
            Ok(false) => Err(Error::NoState(dir.to_owned())),
            Err(error) => Err(Error::file("open", dir, error)),
        }
    }

    pub(crate) fn open_or_create(dir: &Path) -> Result<Self, Error> {
        Self::initialize(Connection::open(dir.join(FILE_NAME))?)
    }

    fn initialize(connection: Connection) -> Result<Self, Error> {
        connection.busy_timeout(LOCK_TIMEOUT)?;
        connection.pragma_update(None, "journal_mode", "WAL")?;
        connection.pragma_update(None, "synchronous", "FULL")?;
        connection.pragma_update(None, "secure_delete", true)?;
        let state = Self { connection };
        let transaction = state.begin()?;
        match transaction.pragma_query_value(None, "user_version", |row| row.get::<_, u32>(0))? {
            0 => {
                transaction.execute_batch(include_str!("state.sql"))?;
                transaction.pragma_update(None, "user_version", FORMAT_VERSION)?;
            }
            FORMAT_VERSION => {}
            version => return Err(Error::UnsupportedState(version)),
        }
        transaction.commit()?;
        Ok(state)
    }

    pub fn status(&self, route: &str, now: WallMillis) -> Result<RouteStatus, Error> {
        let _snapshot = self.connection.unchecked_transaction()?;
        self.check_route(route)?;
        let failing = self.failing(route, now)?;
        let sql = "SELECT (?2 - min(read_until, ifnull(min(event_time), ?2))) / 1000, \
                   count(id), count(error), delivered_count, skipped_count, failed_attempt_count, \
                   feed_error FROM route LEFT JOIN delivery ON route = name WHERE name = ?1";
        let to_status = |row: &Row<'_>| {
            Ok(RouteStatus {
                route: route.to_owned(),
                lag_s: unsigned(row, 0)?,
                queued_count: unsigned(row, 1)?,
                failing_count: unsigned(row, 2)?,
                delivered_count: unsigned(row, 3)?,
                skipped_count: unsigned(row, 4)?,
                failed_attempt_count: unsigned(row, 5)?,
                feed_error: row.get(6)?,
                failing,
            })
        };
        Ok(self
            .connection
            .query_row(sql, params![route, millis(now)], to_status)?)
    }

    /// Counts the queued deliveries of one study, or of the entire route.
    pub fn count_queued(&self, route: &str, study: Option<&str>) -> Result<u64, Error> {
        self.check_route(route)?;
        let sql = "SELECT count(*) FROM delivery WHERE route = ?1 AND study = ifnull(?2, study)";
        Ok(self
            .connection
            .query_row(sql, params![route, study], |row| unsigned(row, 0))?)
    }

    /// Deletes the queued deliveries of one study, or of the entire route. Returns their number.
    pub fn discard(&self, route: &str, study: Option<&str>) -> Result<u64, Error> {
        self.check_route(route)?;
        let sql = "DELETE FROM delivery WHERE route = ?1 AND study = ifnull(?2, study)";
        Ok(self.connection.execute(sql, params![route, study])? as u64)
    }

    /// Moves a route to `oldest`, `latest` or a cursor, and returns its previous cursor.
    pub fn seek(&self, route: &str, cursor: &str, now: WallMillis) -> Result<String, Error> {
        let transaction = self.begin()?;
        let previous_cursor = self.cursor(route)?;
        transaction.execute(
            "UPDATE route SET cursor = ?2, starts_at = iif(?2 = 'latest', ?3, 0) WHERE name = ?1",
            params![route, cursor, millis(now)],
        )?;
        transaction.commit()?;
        Ok(previous_cursor)
    }

    /// Adds a route at the end of the feed, or makes the retries of an existing route due.
    pub(crate) fn start_route(&self, route: &str, now: WallMillis) -> Result<(), Error> {
        self.replace_latest(route)?;
        for sql in [
            "INSERT OR IGNORE INTO route (name, cursor, starts_at, read_until) \
             VALUES (?1, 'latest', ?2, ?2)",
            "UPDATE delivery SET due_at = ?2 WHERE route = ?1 AND due_at > ?2",
        ] {
            self.connection.execute(sql, params![route, millis(now)])?;
        }
        Ok(())
    }

    pub(crate) fn routes_with_deliveries(&self) -> Result<Vec<String>, Error> {
        let mut statement = self
            .connection
            .prepare("SELECT DISTINCT route FROM delivery")?;
        let routes = statement.query_map([], |row| row.get(0))?;
        Ok(routes.collect::<Result<_, _>>()?)
    }

    pub(crate) fn cursor(&self, route: &str) -> Result<String, Error> {
        let sql = "SELECT cursor FROM route WHERE name = ?1";
        let cursor = self.connection.query_row(sql, [route], |row| row.get(0));
        cursor
            .optional()?
            .ok_or_else(|| Error::UnknownRoute(route.to_owned()))
    }

    /// Queues a batch and advances the cursor, unless an operator has moved the cursor meanwhile.
    pub(crate) fn enqueue(&self, route: &str, batch: &Batch) -> Result<(), Error> {
        let transaction = self.begin()?;
        if self.cursor(route)? != batch.previous_cursor {
            return Ok(());
        }
        let starts_at: i64 = transaction.query_row(
            "UPDATE route SET cursor = ?2, starts_at = iif(cursor = 'latest', 0, starts_at), \
             read_until = max(starts_at, ifnull(?3, read_until)), feed_error = NULL \
             WHERE name = ?1 RETURNING starts_at",
            params![route, batch.next_cursor, batch.read_until.map(millis)],
            |row| row.get(0),
        )?;
        for event in &batch.events {
            let time = millis(WallMillis(event.time_millis));
            if time < starts_at {
                continue;
            }
            transaction.execute(
                "INSERT INTO delivery (route, study, event_time, event) VALUES (?1, ?2, ?3, ?4)",
                params![route, event.study, time, serde_json::to_string(event)?],
            )?;
            schedule_oldest(&transaction, route, &event.study)?;
        }
        Ok(transaction.commit()?)
    }

    /// Records why a route is not reading the feed.
    pub(crate) fn record_feed_error(&self, route: &str, error: &str) -> Result<(), Error> {
        let sql = "UPDATE route SET feed_error = ?2 WHERE name = ?1";
        self.connection.execute(sql, [route, error])?;
        self.replace_latest(route)
    }

    /// Returns a due delivery of a study that is not busy. First attempts precede retries.
    pub(crate) fn next_due(
        &self,
        route: &str,
        busy_studies: &BTreeSet<String>,
        now: WallMillis,
    ) -> Result<Option<Delivery>, Error> {
        let mut statement = self.connection.prepare_cached(
            "SELECT id, event, attempt_count FROM delivery WHERE route = ?1 AND due_at <= ?2 \
             ORDER BY due_at, id",
        )?;
        let mut rows = statement.query(params![route, millis(now)])?;
        while let Some(row) = rows.next()? {
            let event: Event = serde_json::from_str(&row.get::<_, String>(1)?)?;
            if !busy_studies.contains(&event.study) {
                return Ok(Some(Delivery {
                    id: row.get(0)?,
                    route: route.to_owned(),
                    event,
                    attempt_count: row.get(2)?,
                }));
            }
        }
        Ok(None)
    }

    pub(crate) fn complete(&self, delivery: &Delivery, outcome: Outcome) -> Result<(), Error> {
        let transaction = self.begin()?;
        transaction.execute("DELETE FROM delivery WHERE id = ?1", [delivery.id])?;
        schedule_oldest(&transaction, &delivery.route, &delivery.event.study)?;
        let counter = match outcome {
            Outcome::Delivered => "delivered_count",
            Outcome::Skipped => "skipped_count",
        };
        increment(&transaction, &delivery.route, counter)?;
        Ok(transaction.commit()?)
    }

    pub(crate) fn schedule_retry(
        &self,
        delivery: &Delivery,
        error: &str,
        now: WallMillis,
    ) -> Result<(), Error> {
        let delay = RETRY.delay(delivery.attempt_count.saturating_add(1));
        let delay_ms = i64::try_from(delay.as_millis()).unwrap_or(i64::MAX);
        let transaction = self.begin()?;
        transaction.execute(
            "UPDATE delivery SET attempt_count = attempt_count + 1, due_at = ?2, error = ?3 \
             WHERE id = ?1",
            params![delivery.id, millis(now).saturating_add(delay_ms), error],
        )?;
        increment(&transaction, &delivery.route, "failed_attempt_count")?;
        Ok(transaction.commit()?)
    }

    pub(crate) fn was_sent(&self, fingerprint: &Fingerprint) -> Result<bool, Error> {
        let sql = "SELECT 1 FROM sent WHERE instance = ?1 AND content = ?2";
        let mut statement = self.connection.prepare_cached(sql)?;
        Ok(statement.exists([fingerprint.instance, fingerprint.content])?)
    }

    pub(crate) fn record_sent(&self, sent: &[Fingerprint], now: WallMillis) -> Result<(), Error> {
        let transaction = self.begin()?;
        for fingerprint in sent {
            transaction.execute(
                "INSERT OR REPLACE INTO sent VALUES (?1, ?2, ?3)",
                params![fingerprint.instance, fingerprint.content, millis(now)],
            )?;
        }
        Ok(transaction.commit()?)
    }

    pub(crate) fn expire_sent(&self, now: WallMillis) -> Result<(), Error> {
        let sql = "DELETE FROM sent WHERE sent_at < ?1";
        self.connection
            .execute(sql, [millis(now) - SENT_RETENTION_MS])?;
        Ok(())
    }

    fn failing(&self, route: &str, now: WallMillis) -> rusqlite::Result<Vec<FailingDelivery>> {
        let mut statement = self.connection.prepare(
            "SELECT study, attempt_count, (due_at - ?2) / 1000, error FROM delivery \
             WHERE route = ?1 AND error IS NOT NULL ORDER BY id LIMIT ?3",
        )?;
        let rows = statement.query_map(params![route, millis(now), FAILING_LISTED_MAX], |row| {
            Ok(FailingDelivery {
                study: row.get(0)?,
                attempt_count: unsigned(row, 1)?,
                retry_in_s: unsigned(row, 2)?,
                error: row.get(3)?,
            })
        })?;
        rows.collect()
    }

    /// Makes a route that has not resolved `latest` yet search the feed for its start time. Resolving
    /// it later would skip the events in between.
    fn replace_latest(&self, route: &str) -> Result<(), Error> {
        let sql = "UPDATE route SET cursor = 'oldest' WHERE name = ?1 AND cursor = 'latest'";
        self.connection.execute(sql, [route])?;
        Ok(())
    }

    fn check_route(&self, route: &str) -> Result<(), Error> {
        self.cursor(route).map(drop)
    }

    fn begin(&self) -> rusqlite::Result<Transaction<'_>> {
        Transaction::new_unchecked(&self.connection, TransactionBehavior::Immediate)
    }
}

/// Gives the oldest delivery of a study a due time if it has none.
fn schedule_oldest(transaction: &Transaction<'_>, route: &str, study: &str) -> Result<(), Error> {
    transaction.execute(
        "UPDATE delivery SET due_at = 0 WHERE due_at IS NULL \
         AND id = (SELECT min(id) FROM delivery WHERE route = ?1 AND study = ?2)",
        [route, study],
    )?;
    Ok(())
}

fn increment(transaction: &Transaction<'_>, route: &str, counter: &str) -> Result<(), Error> {
    let sql = format!("UPDATE route SET {counter} = {counter} + 1 WHERE name = ?1");
    transaction.execute(&sql, [route])?;
    Ok(())
}

fn millis(time: WallMillis) -> i64 {
    i64::try_from(time.0).unwrap_or(i64::MAX)
}

/// Reads an integer column, and replaces a negative value with 0.
fn unsigned(row: &Row<'_>, column: usize) -> rusqlite::Result<u64> {
    Ok(u64::try_from(row.get::<_, i64>(column)?).unwrap_or(0))
}

#[cfg(test)]
pub(crate) mod tests {
    use pacsvault_client::feed::EventKind;

    use super::*;

    const ROUTE: &str = "route";
    const NOW: WallMillis = WallMillis(60_000);
    const LATER: WallMillis = WallMillis(NOW.0 + RETRY.max.as_secs() * 1_000);

    pub(crate) fn event(sequence: u64, study: &str) -> Event {
        Event {
            sequence,
            cursor: sequence.to_string(),
            kind: EventKind::StudyStable,
            time_millis: 0,
            tenant: "main".to_owned(),
            study: study.to_owned(),
            series: None,
            instance: None,
            instance_count: 0,
            calling_ae_titles: Vec::new(),
            imported: false,
        }
    }

    fn empty_state() -> Result<State, Error> {
        let state = State::initialize(Connection::open_in_memory()?)?;
        state.start_route(ROUTE, NOW)?;
        Ok(state)
    }

    fn batch() -> Batch {
        Batch {
            previous_cursor: "latest".to_owned(),
            next_cursor: "3".to_owned(),
            events: vec![event(1, "1.1"), event(2, "1.1"), event(3, "1.2")],
            read_until: Some(NOW),
        }
    }

    /// Completes all due deliveries, and returns their sequence numbers.
    fn drain(state: &State, now: WallMillis) -> Result<Vec<u64>, Error> {
        let mut sequences = Vec::new();
        while let Some(delivery) = state.next_due(ROUTE, &BTreeSet::new(), now)? {
            state.complete(&delivery, Outcome::Delivered)?;
            sequences.push(delivery.event.sequence);
        }
        Ok(sequences)
    }

    #[test]
    fn failure_holds_back_only_its_own_study() -> Result<(), Error> {
        for attempt_count in [0, 100_000] {
            let state = empty_state()?;
            state.enqueue(ROUTE, &batch())?;
            let first = state.next_due(ROUTE, &BTreeSet::new(), NOW)?;
            let first = Delivery {
                attempt_count,
                ..first.expect("a delivery is due")
            };
            state.schedule_retry(&first, "failed", NOW)?;
            assert_eq!(drain(&state, NOW)?, [3]);
            assert_eq!(drain(&state, LATER)?, [1, 2]);
        }
        Ok(())
    }

    #[test]
    fn busy_study_is_not_attempted_concurrently() -> Result<(), Error> {
        let state = empty_state()?;
        state.enqueue(ROUTE, &batch())?;
        let next = state.next_due(ROUTE, &BTreeSet::from(["1.1".to_owned()]), NOW)?;
        assert_eq!(next.map(|delivery| delivery.event.sequence), Some(3));
        Ok(())
    }

    #[test]
    fn lag_includes_the_time_without_a_read() -> Result<(), Error> {
        let state = empty_state()?;
        state.enqueue(ROUTE, &batch())?;
        assert_eq!(state.status(ROUTE, NOW)?.lag_s, 60);
        drain(&state, NOW)?;
        assert_eq!(state.status(ROUTE, NOW)?.lag_s, 0);
        assert_eq!(state.status(ROUTE, LATER)?.lag_s, 300);
        Ok(())
    }

    #[test]
    fn seek_overrides_a_concurrent_read() -> Result<(), Error> {
        let state = empty_state()?;
        state.seek(ROUTE, "oldest", NOW)?;
        state.enqueue(ROUTE, &batch())?;
        assert_eq!(state.cursor(ROUTE)?, "oldest");
        assert_eq!(state.count_queued(ROUTE, None)?, 0);
        Ok(())
    }

    #[test]
    fn failed_first_read_skips_no_new_event() -> Result<(), Error> {
        let state = empty_state()?;
        state.record_feed_error(ROUTE, "permission denied")?;
        let mut batch = batch();
        batch.previous_cursor = "oldest".to_owned();
        batch.events[2].time_millis = NOW.0;
        state.enqueue(ROUTE, &batch)?;
        assert_eq!(drain(&state, LATER)?, [3]);
        Ok(())
    }

    #[test]
    fn sent_instances_expire() -> Result<(), Error> {
        let state = empty_state()?;
        let sent = [Fingerprint {
            instance: [1; 32],
            content: [2; 32],
        }];
        state.record_sent(&sent, NOW)?;
        state.expire_sent(LATER)?;
        assert!(state.was_sent(&sent[0])?);
        state.expire_sent(WallMillis(LATER.0 + SENT_RETENTION_MS.unsigned_abs()))?;
        assert!(!state.was_sent(&sent[0])?);
        Ok(())
    }
}
