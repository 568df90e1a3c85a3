//! The change feed, which lists the changes to the studies of a tenant in order.
//!
//! Call [`read`], process the events, and then save [`Page::next_cursor`]. A consumer that resumes
//! from its saved cursor receives every event at least once.
//!
//! The JSON form of [`Page`] and [`Event`] is the format of the gateway's HTTP endpoint.

use pacsvault_model::{
    ids::Tenant,
    wire::v1::{self, FeedEventType},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use serde::Serialize;

use crate::Client;

/// The position at which a read starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Position {
    /// Before the oldest retained event.
    Oldest,
    /// After the newest event.
    Latest,
    /// At a cursor from an earlier [`Page`] or [`Event`].
    After(String),
}

impl From<&str> for Position {
    /// Converts `oldest`, `latest` or a cursor. The cluster validates the cursor.
    fn from(text: &str) -> Self {
        match text {
            "oldest" => Self::Oldest,
            "latest" => Self::Latest,
            cursor => Self::After(cursor.to_owned()),
        }
    }
}

/// The type of a change. [`FeedEventType`] describes the values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    Stored,
    StudyStable,
    Corrected,
    Rejected,
    Deleted,
    Restored,
    Erased,
    Labeled,
}

impl EventKind {
    /// Returns the name that the JSON form uses.
    pub fn name(self) -> &'static str {
        match self {
            Self::Stored => "stored",
            Self::StudyStable => "study-stable",
            Self::Corrected => "corrected",
            Self::Rejected => "rejected",
            Self::Deleted => "deleted",
            Self::Restored => "restored",
            Self::Erased => "erased",
            Self::Labeled => "labeled",
        }
    }
}

/// One change to a study. [`v1::FeedEvent`] describes the fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Event {
    pub sequence: u64,
    /// The cursor that continues after this event. Unlike `sequence`, it is unique across tenants
    /// and recoveries.
    pub cursor: String,
    #[serde(rename = "type")]
    pub kind: EventKind,
    pub time_millis: u64,
    pub tenant: String,
    pub study: String,
    pub series: Option<String>,
    pub instance: Option<String>,
    pub instance_count: u64,
    pub calling_ae_titles: Vec<String>,
    pub imported: bool,
}

/// Consecutive events, and the position that follows them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Page {
    pub events: Vec<Event>,
    /// The cursor for the next read. It is set even if there are no events.
    pub next_cursor: String,
    /// The sequence number of the first event after `next_cursor`.
    pub next_sequence: u64,
    /// The sequence number of the tenant's newest event, or 0 if there has been none.
    pub latest_sequence: u64,
}

impl Page {
    /// Returns whether the feed already has events after this page.
    pub fn has_more(&self) -> bool {
        self.next_sequence <= self.latest_sequence
    }
}

/// Returns up to `limit` events after `from`, without waiting for new ones. A limit of 0 selects
/// the maximum of 1,000. The read is linearizable.
///
/// # Errors
/// Returns `PV-CURSOR-EXPIRED` if events after the cursor are no longer retained, or if the cursor
/// was issued before a recovery. Requires the `reader`, `curator` or `backup` role.
pub async fn read(
    client: &Client,
    tenant: &Tenant,
    from: &Position,
    limit: u32,
) -> Result<Page, RequestError> {
    let cursor = match from {
        Position::Oldest => "oldest",
        Position::Latest => "latest",
        Position::After(cursor) => cursor.as_str(),
    };
    let request = v1::ReadFeedRequest {
        tenant: tenant.to_string(),
        cursor: cursor.to_owned(),
        limit,
    };
    let response: v1::ReadFeedResponse = client.call(request).await?;
    let events = response
        .events
        .into_iter()
        .map(|event| parse_event(tenant, event));
    Ok(Page {
        events: events.collect::<Result<_, _>>()?,
        next_cursor: response.next_cursor,
        next_sequence: response.next_sequence,
        latest_sequence: response.latest_sequence,
    })
}

fn parse_event(tenant: &Tenant, event: v1::FeedEvent) -> Result<Event, RequestError> {
    let kind = match event.kind() {
        FeedEventType::Stored => EventKind::Stored,
        FeedEventType::StudyStable => EventKind::StudyStable,
        FeedEventType::Corrected => EventKind::Corrected,
        FeedEventType::Rejected => EventKind::Rejected,
        FeedEventType::Deleted => EventKind::Deleted,
        FeedEventType::Restored => EventKind::Restored,
        FeedEventType::Erased => EventKind::Erased,
        FeedEventType::Labeled => EventKind::Labeled,
        // Skipping the event would hide it from the consumer permanently.
        FeedEventType::Unspecified => {
            let message = format!(
                "cannot read the change feed: event {} has the unknown type {}; upgrade this \
                 client or gateway",
                event.sequence, event.kind
            );
            return Err(RequestError::new(
                Class::Retry,
                ErrorCode::Unrecognized,
                message,
            ));
        }
    };
    Ok(Event {
        sequence: event.sequence,
        cursor: event.cursor,
        kind,
        time_millis: event.time_millis,
        tenant: tenant.to_string(),
        study: event.study,
        series: event.series,
        instance: event.instance,
        instance_count: event.instance_count,
        calling_ae_titles: event.calling_ae_titles,
        imported: event.imported,
    })
}
