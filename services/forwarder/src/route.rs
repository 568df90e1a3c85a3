//! Runs one route: a reader queues events from the feed, and several workers deliver them.

use std::{cell::RefCell, collections::BTreeSet, time::Duration};

use futures::future::{try_join, try_join_all};
use pacsvault_client::{
    Client, ErrorCode,
    feed::{self, Event, EventKind, Position},
};
use pacsvault_model::ids::WallMillis;
use pacsvault_runtime::wall_now;
use tokio::{
    sync::Notify,
    task::yield_now,
    time::{sleep, timeout},
};

use crate::{
    Error,
    config::{DestinationConfig, RouteConfig},
    dicom_peer::DicomPeer,
    error::DeliveryError,
    filter::Filter,
    state::{Batch, Outcome, State},
    study::Study,
    webhook::Webhook,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The client retries a read for much longer, and `latest` would skip the events of that time.
const RESOLVE_LATEST_TIMEOUT: Duration = Duration::from_secs(3);
const PAGE_EVENTS: u32 = 1_000;
/// With this many queued deliveries, further events stay in the feed.
const QUEUED_MAX: u64 = 100_000;
const WORKER_COUNT: usize = 4;
/// A worker pauses after a failure, and each consecutive failure extends the pause by this step.
/// This limits the load while a destination is down, regardless of the length of the queue.
const PAUSE_STEP: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(10);

pub(crate) struct Route<'a> {
    client: &'a Client,
    state: &'a State,
    name: &'a str,
    filter: &'a Filter,
    destination: Destination,
    /// The studies for which an attempt is in progress.
    busy_studies: RefCell<BTreeSet<String>>,
    queued: Notify,
}

enum Destination {
    Webhook(Webhook),
    Dicom(DicomPeer),
}

/// The result of reading one page of the feed.
enum ReadProgress {
    Behind,
    CaughtUp,
    Stalled(String),
}

impl<'a> Route<'a> {
    pub fn new(
        client: &'a Client,
        state: &'a State,
        config: &'a RouteConfig,
    ) -> Result<Self, Error> {
        let destination = match &config.destination {
            DestinationConfig::Webhook(webhook) => Webhook::new(webhook).map(Destination::Webhook),
            DestinationConfig::Dicom(dicom) => DicomPeer::new(&config.name, dicom)
                .map(Destination::Dicom)
                .map_err(|error| error.to_string()),
        };
        let destination = destination.map_err(|reason| Error::InvalidDestination {
            route: config.name.clone(),
            reason,
        })?;
        state.start_route(&config.name, wall_now())?;
        Ok(Self {
            client,
            state,
            name: &config.name,
            filter: &config.filter,
            destination,
            busy_studies: RefCell::default(),
            queued: Notify::new(),
        })
    }

    /// Runs until the state cannot be read or written.
    pub async fn run(&self) -> Result<(), Error> {
        let workers = try_join_all((0..WORKER_COUNT).map(|_| self.deliver_queued()));
        try_join(self.follow_feed(), workers).await.map(drop)
    }

    async fn follow_feed(&self) -> Result<(), Error> {
        let mut is_following = false;
        let mut last_error = String::new();
        loop {
            match self.read_page().await? {
                ReadProgress::Behind => continue,
                ReadProgress::CaughtUp if !is_following => {
                    tracing::info!(route = self.name, "following the change feed");
                    is_following = true;
                    last_error.clear();
                }
                ReadProgress::CaughtUp => {}
                ReadProgress::Stalled(error) => {
                    self.state.record_feed_error(self.name, &error)?;
                    if error != last_error {
                        tracing::warn!(route = self.name, error, "cannot read the change feed");
                    }
                    is_following = false;
                    last_error = error;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn read_page(&self) -> Result<ReadProgress, Error> {
        if self.state.count_queued(self.name, None)? >= QUEUED_MAX {
            let reason = format!("the queue has reached its limit of {QUEUED_MAX} events");
            return Ok(ReadProgress::Stalled(reason));
        }
        let cursor = self.state.cursor(self.name)?;
        let position = Position::from(cursor.as_str());
        let tenant = &self.client.config().tenant;
        let started_at = wall_now();
        let read = feed::read(self.client, tenant, &position, PAGE_EVENTS);
        let result = if position == Position::Latest {
            let Ok(result) = timeout(RESOLVE_LATEST_TIMEOUT, read).await else {
                let reason = "the cluster did not return the end of the feed in time";
                return Ok(ReadProgress::Stalled(reason.to_owned()));
            };
            result
        } else {
            read.await
        };
        let mut page = match result {
            Ok(page) => page,
            // Events may have been missed, so an operator must decide where to continue.
            Err(error) if error.code == ErrorCode::CursorExpired => {
                let reason =
                    format!("{error}; move the cursor with `pacsvault exchange forward seek`");
                return Ok(ReadProgress::Stalled(reason));
            }
            Err(error) => return Ok(ReadProgress::Stalled(error.to_string())),
        };
        let (progress, read_until) = if page.has_more() {
            let last_time = page
                .events
                .last()
                .map(|event| WallMillis(event.time_millis));
            (ReadProgress::Behind, last_time)
        } else {
            (ReadProgress::CaughtUp, Some(started_at))
        };
        page.events.retain(|event| self.filter.accepts_event(event));
        if matches!(self.destination, Destination::Dicom(_)) {
            // A restore has an event for each instance, but one delivery sends the whole study.
            page.events.dedup_by(|event, previous| {
                event.study == previous.study
                    && event.kind == EventKind::Restored
                    && previous.kind == EventKind::Restored
            });
        }
        let batch = Batch {
            previous_cursor: cursor,
            next_cursor: page.next_cursor,
            events: page.events,
            read_until,
        };
        self.state.enqueue(self.name, &batch)?;
        self.queued.notify_waiters();
        Ok(progress)
    }

    async fn deliver_queued(&self) -> Result<(), Error> {
        let mut pause = Duration::ZERO;
        loop {
            let next = self
                .state
                .next_due(self.name, &self.busy_studies.borrow(), wall_now())?;
            let Some(delivery) = next else {
                pause = Duration::ZERO;
                // A retry becomes due without a notification.
                let _ = timeout(POLL_INTERVAL, self.queued.notified()).await;
                continue;
            };
            let event = &delivery.event;
            self.busy_studies.borrow_mut().insert(event.study.clone());
            let result = Box::pin(self.attempt(event)).await;
            self.busy_studies.borrow_mut().remove(&event.study);
            match result {
                Ok(outcome) => {
                    self.state.complete(&delivery, outcome)?;
                    if outcome == Outcome::Delivered {
                        tracing::info!(route = self.name, sequence = event.sequence, "delivered");
                        pause = Duration::ZERO;
                    }
                    // All routes share one task, and skipping an event may not wait for anything.
                    yield_now().await;
                }
                Err(error) => {
                    let error = error.to_string();
                    tracing::warn!(
                        route = self.name,
                        sequence = event.sequence,
                        error,
                        "the delivery failed and will be retried"
                    );
                    self.state.schedule_retry(&delivery, &error, wall_now())?;
                    pause = (pause + PAUSE_STEP).min(PAUSE_MAX);
                    sleep(pause).await;
                }
            }
        }
    }

    async fn attempt(&self, event: &Event) -> Result<Outcome, DeliveryError> {
        let study = Study::new(self.client, event)?;
        // The configuration may have changed since the event was queued.
        if !self.filter.accepts_event(event) || !self.filter.accepts_study(&study).await? {
            return Ok(Outcome::Skipped);
        }
        match &self.destination {
            Destination::Webhook(webhook) => webhook.post(event).await.map(|()| Outcome::Delivered),
            Destination::Dicom(peer) => peer.send(&study, self.state).await,
        }
    }
}
