//! The `object bucket list` command, which shows the settings and the size of each bucket of a tenant.

use pacsvault_cli_args::Bucket;
use pacsvault_client::listing::list_all;
use pacsvault_ports::peer::ListScope;
use pacsvault_view::buckets as bucket_view;
use serde_json::json;

use crate::{
    context::Context,
    failure::Failure,
    output::{print_records, size_text},
};

pub async fn run(context: &Context, Bucket::List: Bucket) -> Result<(), Failure> {
    let client = context.connect()?;
    let records = client.buckets().list(&client.config().tenant).await?;
    let mut rows = bucket_view::buckets(
        &records,
        &list_all(&client, &ListScope::Buckets).await?.collections,
    );
    for row in rows.iter_mut().filter(|_| !context.out.json) {
        row["size"] = json!(size_text(row["size_bytes"].as_u64().unwrap_or(0)));
    }
    print_records(
        context.out,
        &[
            "bucket",
            "versioning",
            "lock",
            "objects",
            "size",
            "settings",
        ],
        rows,
    );
    Ok(())
}
