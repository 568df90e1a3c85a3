//! The volume of a simulated object store node.
//!
//! As in the node binary, a machine remembers the ID of its volume, and asks the bucket for it only
//! at its first start.

use std::{sync::Arc, time::Duration};

use pacsvault_keys::object_store::ObjectStoreKey;
use pacsvault_model::ids::VolumeId;
use pacsvault_object_volume::{ObjectVolume, Options};
use pacsvault_ports::env::SharedEnv;
use pacsvault_service::LocalVolume;

use super::Cluster;
use crate::keys::keyring;

const CAPACITY_BYTES: u64 = 1 << 40;

impl Cluster {
    /// Opens the volume in the bucket for machine `index`.
    pub(super) async fn open_object_volume(
        &self,
        index: usize,
        env: &SharedEnv,
    ) -> Result<(VolumeId, LocalVolume), String> {
        let key = ObjectStoreKey::derive(&keyring()).map_err(|error| error.to_string())?;
        let options = Options {
            check_interval: Duration::from_secs(1),
            list_interval: Duration::from_secs(3),
            request_timeout: Duration::from_secs(1),
            ..Options::new("sim".to_owned(), CAPACITY_BYTES)
        };
        let recorded = self.machines()[index].object_volume;
        let id = match recorded {
            Some(id) => id,
            None => {
                let store = self.bucket.connect(|_| {});
                let creator = self.machines()[index].incarnation;
                ObjectVolume::find_or_create(store, &key, &options, creator, env.clone())
                    .await
                    .map_err(|failure| format!("cannot open the volume in the bucket: {failure}"))?
            }
        };
        self.machines()[index].object_volume = Some(id);
        let logs = Arc::clone(&self.logs);
        let store = self
            .bucket
            .connect(move |shard| logs.record_upload(id, shard));
        let volume = LocalVolume {
            volume: Arc::new(ObjectVolume::open(id, store, key, options, env.clone())),
            capacity_bytes: CAPACITY_BYTES,
        };
        Ok((id, volume))
    }

    /// Makes a stopped machine forget its volume in the bucket. This happens when its data directory
    /// is lost, and when an operator configures another bucket.
    pub fn forget_object_volume(&self, index: usize) {
        let mut machines = self.machines();
        let machine = &mut machines[index];
        if let Some(volume) = machine.object_volume.take() {
            self.record_volume_loss(index, machine.site, volume);
        }
    }
}
