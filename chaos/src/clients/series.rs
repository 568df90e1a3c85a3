//! Sends a new study as a gateway does, so that most instances are acknowledged through an open pack.
//!
//! The model treats such an acknowledgment like any other. A read or a deletion that misses the instance
//! is therefore a violation, even if its writer has crashed.

use pacsvault_model::{ids::LogIndex, wire::v1};

use super::{Client, put::random_content};
use crate::scenario::{key_name, modality_keys};

/// The numbers of the studies. They follow those of the modality, and bound the cost of a run.
const STUDIES: std::ops::Range<usize> = 10..14;
/// The share of the series, per 1,000, that repeat the latest study, whose pack may still be open.
const REPEATED_PER_MILLE: u64 = 400;
/// The share of the instances, per 1,000, that are read at once. As many are deleted.
const CHECKED_PER_MILLE: u64 = 60;

impl Client {
    /// Returns `false` if the run has had enough studies.
    pub(super) async fn send_series(&mut self) -> bool {
        let written = self.workload.with_model(|model| model.written_keys());
        let mut studies = STUDIES;
        let Some(mut study) = studies.find(|study| !written.contains(&modality_keys(*study).start))
        else {
            return false;
        };
        let mut keys = Vec::from_iter(modality_keys(study));
        if study > STUDIES.start && self.rng.chance(REPEATED_PER_MILLE) {
            study -= 1;
            keys = Vec::from_iter(modality_keys(study).rev().take(4));
        }
        for key in keys {
            let request = Box::new(v1::DescribeArrivalRequest {
                key: key_name(key).to_string(),
                ..Default::default()
            });
            let arrival = match self.coordinator().call(request).await {
                Ok(arrival) => arrival,
                Err(error) => {
                    self.check_error("describing an arrival", &error);
                    break;
                }
            };
            let unused_at = (arrival.unused_index > 0).then_some(LogIndex(arrival.unused_index));
            let len = self.rng.range(8, 300);
            let content = random_content(&mut self.rng, len);
            let mut rng = self.rng.fork();
            let (_, result) = self
                .attempt_put(key, content, false, unused_at, &mut rng)
                .await;
            let Ok(write) = result else {
                break;
            };
            if write.signed_receipt.is_empty() {
                self.workload
                    .cluster
                    .sim
                    .hit("write acknowledged through an open pack");
            }
            if self.rng.chance(CHECKED_PER_MILLE) {
                self.get(key).await;
            } else if self.rng.chance(CHECKED_PER_MILLE) {
                self.delete(key).await;
            }
        }
        true
    }
}
