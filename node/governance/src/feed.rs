//! Serves the change feed.

use pacsvault_catalog::feed::{self, CursorError};
use pacsvault_model::{
    catalog::feed::FeedStart,
    ids::{ObjectScope, Tenant},
    wire::{parse_text, v1},
};
use pacsvault_ports::peer::{Class, ErrorCode, Method, RequestError};

use crate::{
    context::{Authorized, RequestContext},
    error::Error,
};

pub async fn read_feed(
    context: &RequestContext<'_>,
    request: v1::ReadFeedRequest,
) -> Result<Authorized<v1::ReadFeedResponse>, Error> {
    let tenant: Tenant = parse_text("tenant", &request.tenant)?;
    let scope = ObjectScope::for_tenant(&tenant);
    let permission = Method::ReadFeed.permission();
    let permit = context.require(permission, Some(&scope)).await?;
    let start: FeedStart = parse_text("cursor", &request.cursor)?;
    let limit = request.limit as usize;
    // The cursor may come from a node whose replica is ahead of this one.
    context.node.wait_for_commits().await?;
    context
        .record(context.describe_access(permission.action, [scope]))
        .await?;
    let page = context
        .node
        .scan(move |view| Ok(feed::read(view, &tenant, start, limit)?))
        .await?
        .map_err(|error| cursor_error(&request, error))?;
    Ok(Authorized::new(permit, page))
}

fn cursor_error(request: &v1::ReadFeedRequest, error: CursorError) -> RequestError {
    let cause = match error {
        CursorError::Expired => "is older than the oldest retained event",
        CursorError::Unknown => "was issued before a recovery, or for another tenant or cluster",
    };
    let message = format!(
        "cannot read the change feed of tenant {}: cursor {} {cause}; start again from `oldest` or \
         `latest`, and search the archive for the changes that were missed",
        request.tenant, request.cursor
    );
    RequestError::new(Class::Reject, ErrorCode::CursorExpired, message)
}
