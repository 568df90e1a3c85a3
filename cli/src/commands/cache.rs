//! The `cache` commands, which inspect and fill the site caches.

use std::time::{Duration, Instant};

use pacsvault_cli_args::cache::{Cache, Warm};
use pacsvault_client::Client;
use pacsvault_model::{ids::ObjectScope, text::size_text, wire::v1};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Listing, Report, Row},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const HEADERS: [&str; 8] = [
    "SITE", "NODE", "STATE", "USED", "SIZE", "STUDIES", "PENDING", "HIT RATE",
];

pub async fn run(context: &Context, command: Cache) -> Result<(), Failure> {
    let client = context.connect()?;
    match command {
        Cache::Status => {
            let request = v1::GetCacheStatusRequest { all_nodes: true };
            let mut response: v1::GetCacheStatusResponse = client.call(request).await?;
            response
                .nodes
                .sort_by_key(|status| (status.site.clone(), status.node.clone()));
            let mut listing = Listing::new(context.out);
            for status in response.nodes {
                listing.push(&NodeRow(status));
            }
            listing.finish(&HEADERS);
        }
        Cache::Warm(arguments) => context.out.print(&warm(&client, arguments).await?),
    }
    Ok(())
}

async fn warm(client: &Client, arguments: Warm) -> Result<Progress, Failure> {
    let request = v1::WarmCacheRequest {
        study: ObjectScope::for_study(&client.config().tenant, arguments.study).to_string(),
        site: arguments.in_site.to_string(),
        check_only: arguments.check,
        forwarded: false,
    };
    let started_at = Instant::now();
    loop {
        let response: v1::WarmCacheResponse = client.call(request.clone()).await?;
        if response.complete || !(arguments.wait || arguments.check) {
            return Ok(Progress(response));
        }
        if !arguments.wait || started_at.elapsed() >= arguments.timeout {
            let code = if arguments.wait {
                ErrorCode::Timeout
            } else {
                ErrorCode::NotAvailableLocally
            };
            let message = format!(
                "the study is not completely cached and synced: site {} has {} of {} stripes",
                request.site, response.cached_stripes, response.stripes
            );
            let hint = if arguments.check {
                "to copy the study, run the command without --check".to_owned()
            } else {
                format!(
                    "check `pacsvault storage cache status` and the log of node {}",
                    response.node
                )
            };
            return Err(Failure::new(code, message).with_hint(hint));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

struct Progress(v1::WarmCacheResponse);

impl Report for Progress {
    fn json(&self) -> Value {
        json!({
            "node": self.0.node,
            "stripes": self.0.stripes,
            "cached_stripes": self.0.cached_stripes,
            "complete": self.0.complete,
        })
    }

    fn text(&self) -> String {
        let Self(progress) = self;
        if progress.complete {
            return format!("The study is cached on node {}.", progress.node);
        }
        format!(
            "Node {} is copying the study. {} of {} stripes are cached.",
            progress.node, progress.cached_stripes, progress.stripes
        )
    }
}

struct NodeRow(v1::NodeCacheStatus);

impl NodeRow {
    fn state(&self) -> &'static str {
        if !self.0.error.is_empty() {
            "unknown"
        } else if self.0.size_bytes == 0 {
            "disabled"
        } else {
            "enabled"
        }
    }

    fn hit_rate(&self) -> Option<f64> {
        let reads = self.0.hits.saturating_add(self.0.misses);
        (reads > 0).then(|| self.0.hits as f64 / reads as f64)
    }
}

impl Row for NodeRow {
    fn json(&self) -> Value {
        let Self(status) = self;
        json!({
            "site": status.site,
            "node": status.node,
            "state": self.state(),
            "cause": (!status.error.is_empty()).then_some(&status.error),
            "used_bytes": status.used_bytes,
            "size_bytes": status.size_bytes,
            "studies": status.studies,
            "pending_studies": status.pending_studies,
            "hits": status.hits,
            "misses": status.misses,
            "hit_rate": self.hit_rate(),
        })
    }

    fn cells(&self) -> Vec<String> {
        let Self(status) = self;
        let mut cells = vec![
            status.site.clone(),
            status.node.clone(),
            self.state().to_owned(),
        ];
        if status.size_bytes > 0 {
            cells.push(size_text(status.used_bytes));
            cells.push(size_text(status.size_bytes));
            cells.push(status.studies.to_string());
            cells.push(status.pending_studies.to_string());
            cells.extend(self.hit_rate().map(|rate| format!("{:.1}%", 100.0 * rate)));
        }
        cells.resize(HEADERS.len(), "-".to_owned());
        cells
    }
}
