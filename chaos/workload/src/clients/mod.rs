//! Clients for the public interfaces. They do not use the ledger, and only the gRPC SDK retries.

pub mod archive;
pub mod grpc;
pub mod health;
pub mod hl7;
pub mod modality;
pub mod s3;

use std::time::Duration;

use anyhow::{Result, anyhow};

async fn within<T>(limit: Duration, request: impl Future<Output = T>) -> Result<T> {
    let result = tokio::time::timeout(limit, request).await;
    result.map_err(|_| anyhow!("no response within {limit:?}"))
}
