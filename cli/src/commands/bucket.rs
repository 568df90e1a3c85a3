//! The `bucket` commands.

use pacsvault_cli_args::Bucket;
use pacsvault_client::listing::list_all;
use pacsvault_ports::peer::Scope;
use pacsvault_view::buckets as told;
use serde_json::json;

use crate::{
    context::Context,
    failure::Failure,
    output::{show, size_text},
};

pub async fn run(context: &Context, Bucket::List: Bucket) -> Result<(), Failure> {
    let client = context.connect()?;
    let records = client.buckets().list(&client.config().tenant).await?;
    let mut rows = told::buckets(&records, &list_all(&client, &Scope::Buckets).await?.collections);
    for row in rows.iter_mut().filter(|_| !context.out.json) {
        row["size"] = json!(size_text(row["size_bytes"].as_u64().unwrap_or(0)));
    }
    show(context.out, &["bucket", "versioning", "lock", "objects", "size", "settings"], rows);
    Ok(())
}
