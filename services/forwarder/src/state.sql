-- Version 1 of the forwarder's state. Times are in milliseconds since the Unix epoch.

CREATE TABLE route (
  name TEXT PRIMARY KEY,
  -- A cursor of the change feed, `oldest` or `latest`.
  cursor TEXT NOT NULL,
  -- Earlier events are ignored. This time replaces `latest` if that cannot be resolved immediately.
  starts_at INTEGER NOT NULL,
  -- The route has read all events before this time.
  read_until INTEGER NOT NULL,
  feed_error TEXT,
  delivered_count INTEGER NOT NULL DEFAULT 0,
  skipped_count INTEGER NOT NULL DEFAULT 0,
  failed_attempt_count INTEGER NOT NULL DEFAULT 0
);

CREATE TABLE delivery (
  -- IDs are never reused, because a delivery can be discarded during an attempt.
  id INTEGER PRIMARY KEY AUTOINCREMENT,
  route TEXT NOT NULL,
  study TEXT NOT NULL,
  event_time INTEGER NOT NULL,
  -- The time of the next attempt, 0 for the first one, or NULL behind another delivery of the study.
  due_at INTEGER,
  attempt_count INTEGER NOT NULL DEFAULT 0,
  error TEXT,
  -- The event in the JSON format of the change feed.
  event TEXT NOT NULL
);
CREATE INDEX delivery_by_study ON delivery (route, study);
CREATE INDEX delivery_by_due_time ON delivery (route, due_at);

-- Hashes of the instances that DICOM peers have confirmed.
CREATE TABLE sent (
  instance BLOB PRIMARY KEY,
  content BLOB NOT NULL,
  sent_at INTEGER NOT NULL
) WITHOUT ROWID;
CREATE INDEX sent_by_time ON sent (sent_at);
