//! Verifies that erased studies can no longer be decrypted and that their shards are gone.

use std::time::{Duration, Instant};

use pacsvault_client::Client;
use pacsvault_model::{ids::Extent, wire::v1};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{context::Context, failure::Failure, output::Report};

/// How long an erasure waits for volumes to sweep, and how often it looks.
const SWEPT_WITHIN: Duration = Duration::from_secs(60);

const LOOK_EVERY: Duration = Duration::from_secs(2);

/// Has every record tried with the keys, and every shard looked for on its volume.
pub async fn prove_erased(context: &Context, client: &Client, studies: &[Extent]) -> Result<(), Failure> {
    let (began, mut is_all_gone) = (Instant::now(), true);
    for study in studies.iter().map(Extent::to_string) {
        let mut left = client.governance().verify_erasure(&study).await?;
        while left.decryptable == 0 && left.shards > 0 && began.elapsed() < SWEPT_WITHIN {
            tokio::time::sleep(LOOK_EVERY).await;
            left = client.governance().verify_erasure(&study).await?;
        }
        if left.records == 0 {
            return Err(Failure::failed(
                ErrorCode::NotFound,
                format!("cannot verify the erasure of {study}: the catalog has no record of this study"),
            ));
        }
        let check = ErasureCheck { study, remaining: left };
        is_all_gone &= check.is_erased();
        context.out.print(&check);
    }
    if is_all_gone {
        Ok(())
    } else {
        Err(Failure::failed(
            ErrorCode::ErasureIncomplete,
            "cannot confirm the erasure: some records or shards remain, or their volumes are unreachable; check again \
             later with `pacsvault patient erase --verify UID`",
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
        let v1::VerifyErasureResponse { records, decryptable, shards, unreachable, .. } = self.remaining;
        json!({
            "study": self.study, "erased": self.is_erased(), "records": records, "decryptable_records": decryptable,
            "remaining_shards": shards, "unreachable_shards": unreachable,
        })
    }

    fn text(&self) -> String {
        let v1::VerifyErasureResponse { records, decryptable, shards, unreachable, .. } = self.remaining;
        let outcome = if self.is_erased() { "Erased" } else { "ERASURE INCOMPLETE for" };
        format!(
            "{outcome} {}: {decryptable} of {records} records can be decrypted, {shards} shards remain on volumes, \
             and {unreachable} shards are on unreachable volumes",
            self.study
        )
    }
}
