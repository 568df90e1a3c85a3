//! Verifies that erased studies can no longer be decrypted and that their shards are gone.

use std::time::{Duration, Instant};

use pacsvault_client::Client;
use pacsvault_model::{ids::ObjectScope, wire::v1};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{context::Context, failure::Failure, output::Report};

/// How long to wait, in total, for garbage collection to free the shards of the erased studies.
const GARBAGE_COLLECTION_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Requests that the cluster try to decrypt every record of `studies` and search the volumes for
/// their shards. Succeeds only if no record can be decrypted, no shard remains, and none of the
/// shards was stored on a volume that is now unreachable.
pub async fn verify_erased(
    context: &Context,
    client: &Client,
    studies: &[ObjectScope],
) -> Result<(), Failure> {
    let started_at = Instant::now();
    let mut all_erased = true;
    for study in studies.iter().map(ObjectScope::to_string) {
        let mut remaining = client.governance().verify_erasure(&study).await?;
        while remaining.decryptable == 0
            && remaining.shards > 0
            && started_at.elapsed() < GARBAGE_COLLECTION_TIMEOUT
        {
            tokio::time::sleep(POLL_INTERVAL).await;
            remaining = client.governance().verify_erasure(&study).await?;
        }
        if remaining.records == 0 {
            return Err(Failure::new(
                ErrorCode::NotFound,
                format!(
                    "cannot verify the erasure of {study}: the catalog has no record of this study"
                ),
            ));
        }
        let check = ErasureCheck { study, remaining };
        all_erased &= check.is_erased();
        context.out.print(&check);
    }
    if all_erased {
        Ok(())
    } else {
        Err(Failure::new(
            ErrorCode::ErasureIncomplete,
            "cannot confirm the erasure: some records or shards remain, or their volumes are \
             unreachable; check again later with `pacsvault patient erase --verify UID`",
        ))
    }
}

/// The records and shards that remain of one erased study.
struct ErasureCheck {
    study: String,
    remaining: v1::VerifyErasureResponse,
}

impl ErasureCheck {
    fn is_erased(&self) -> bool {
        self.remaining.decryptable + self.remaining.shards + self.remaining.unreachable == 0
    }
}

impl Report for ErasureCheck {
    fn json(&self) -> Value {
        let v1::VerifyErasureResponse {
            records,
            decryptable,
            shards,
            unreachable,
            ..
        } = self.remaining;
        json!({
            "study": self.study, "erased": self.is_erased(), "records": records, "decryptable_records": decryptable,
            "remaining_shards": shards, "unreachable_shards": unreachable,
        })
    }

    fn text(&self) -> String {
        let v1::VerifyErasureResponse {
            records,
            decryptable,
            shards,
            unreachable,
            ..
        } = self.remaining;
        let outcome = if self.is_erased() {
            "Erased"
        } else {
            "ERASURE INCOMPLETE for"
        };
        format!(
            "{outcome} {}: {decryptable} of {records} records can be decrypted, {shards} shards \
             remain on volumes, and {unreachable} shards are on unreachable volumes",
            self.study
        )
    }
}
