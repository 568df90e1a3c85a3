//! Runs the searches of C-FIND, C-MOVE, C-GET and QIDO-RS, page by page.

use pacsvault_client::Client;
use pacsvault_dicom::{attribute_value, tags};
use pacsvault_model::catalog::command::Attribute;
use pacsvault_net::budget::Reservation;
use pacsvault_ports::peer::{Find, RequestError};

use crate::listing;

/// The attributes of a search result, sorted by tag.
type Row = Vec<Attribute>;

/// A search in progress.
pub struct Search<'a> {
    client: &'a Client,
    /// The request for the next page, or `None` after the last one.
    query: Option<Find>,
    allows_fallback: bool,
}

impl<'a> Search<'a> {
    pub fn new(client: &'a Client, query: Find) -> Self {
        Self {
            client,
            query: Some(query),
            allows_fallback: true,
        }
    }

    /// Makes the search use [`listing::search_without_fallback`].
    pub fn disable_fallback(&mut self) {
        self.allows_fallback = false;
    }

    /// Returns whether the last page has not been returned yet.
    pub fn has_more(&self) -> bool {
        self.query.is_some()
    }

    /// Returns the next rows and their reservation. A page can be empty.
    pub async fn next_page(&mut self) -> Result<(Vec<Row>, Reservation), RequestError> {
        let Some(query) = self.query.take() else {
            return Ok((Vec::new(), Reservation::empty()));
        };
        let (page, memory) = if self.allows_fallback {
            listing::search(self.client, query.clone()).await?
        } else {
            listing::search_without_fallback(self.client, query.clone()).await?
        };
        if !page.next_page_token.is_empty() {
            self.query = Some(Find {
                page_token: page.next_page_token,
                // The page token accounts for any rows that the database has yet to skip.
                skip_rows: 0,
                ..query
            });
        }
        Ok((page.rows, memory))
    }
}

/// Returns whether one of `rows` belongs to a study that awaits review.
pub fn has_open_conflict(rows: &[Row]) -> bool {
    rows.iter()
        .any(|row| !attribute_value(row, tags::OPEN_CONFLICTS).is_empty())
}
