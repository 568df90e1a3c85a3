//! Searches by attributes.

use std::collections::BTreeMap;

use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use pacsvault_api::{FindRequest, FindResponse, Level};

use crate::{client::Client, error::Error};

/// The attributes of a match by keyword, such as `StudyInstanceUID`. A backslash separates multiple values.
pub type Attributes = BTreeMap<String, String>;

/// A search with the matching rules of C-FIND.
///
/// ```
/// # use pacsvault_sdk::Query;
/// let query = Query::studies().filter("PatientName", "SMITH*").filter("StudyDate", "20260101-");
/// ```
#[derive(Debug, Clone)]
#[must_use]
pub struct Query {
    request: FindRequest,
    is_lenient: bool,
}

impl Query {
    /// Searches for patients, studies, series or instances.
    pub fn new(level: Level) -> Self {
        Self {
            request: FindRequest {
                level: level.into(),
                ..FindRequest::default()
            },
            is_lenient: false,
        }
    }

    /// Searches for studies.
    pub fn studies() -> Self {
        Self::new(Level::Study)
    }

    /// Adds a matching key. An empty value matches everything, and requests an attribute that is not indexed.
    pub fn filter(mut self, keyword: impl Into<String>, value: impl Into<String>) -> Self {
        self.request.filters.insert(keyword.into(), value.into());
        self
    }

    /// Matches person names by the beginnings of their words, in any order.
    pub fn fuzzy(mut self) -> Self {
        self.request.fuzzy = true;
        self
    }

    /// Sorts by an attribute that [`FindRequest::order_by`] lists. A leading `-` reverses the order.
    pub fn order_by(mut self, keyword: impl Into<String>) -> Self {
        self.request.order_by = keyword.into();
        self
    }

    /// Skips the first matches.
    pub fn offset(mut self, count: u64) -> Self {
        self.request.offset = count;
        self
    }

    /// Ignores filters that cannot be matched, as C-FIND does, instead of failing.
    pub fn ignore_unsupported_filters(mut self) -> Self {
        self.is_lenient = true;
        self
    }
}

impl Client {
    /// Returns all matches, and fetches them one page at a time. The stream ends after an error.
    pub fn find(&self, query: Query) -> BoxStream<'static, Result<Attributes, Error>> {
        let pages = stream::try_unfold(Some((self.clone(), query)), |state| async {
            let Some((client, mut query)) = state else {
                return Ok::<_, Error>(None);
            };
            let page = client.find_page(&query).await?;
            let has_more = !page.next_page_token.is_empty();
            query.request.page_token = page.next_page_token;
            let matches = stream::iter(page.matches).map(|found| Ok(found.attributes));
            Ok(Some((matches, has_more.then_some((client, query)))))
        });
        pages.try_flatten().boxed()
    }

    /// Returns the number of matches, or `None` for a search for instances in too many series.
    pub async fn count(&self, mut query: Query) -> Result<Option<u64>, Error> {
        query.request.count = true;
        query.request.page_size = 1;
        Ok(self.find_page(&query).await?.total)
    }

    async fn find_page(&self, query: &Query) -> Result<FindResponse, Error> {
        let request = &FindRequest {
            tenant: self.tenant(),
            ..query.request.clone()
        };
        let page = self
            .call(|mut node| async move { Ok(node.find(self.request(request.clone())).await?) })
            .await?;
        if query.is_lenient || page.ignored_filters.is_empty() {
            return Ok(page);
        }
        Err(Error::UnsupportedFilters(page.ignored_filters))
    }
}
