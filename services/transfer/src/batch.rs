//! Selects the files of an upload that are stored directly as packs, and stores those packs.
//!
//! # Invariants
//!
//! - Every file is in exactly one batch.
//! - A failed pack fails none of its files. The upload then stores them one at a time, in the order
//!   in which they were found.

use std::{
    collections::{BTreeMap, BTreeSet},
    panic::AssertUnwindSafe,
};

use futures::{FutureExt, stream};
use pacsvault_client::{Class, Client, ErrorCode, RequestError, Uid, import};
use tokio::sync::Semaphore;

use crate::{
    Progress,
    item::{InspectedFile, Inspection, UploadItem},
    progress::AttemptProgress,
    study_cache::StudyCache,
};

/// The number of consecutive files that are grouped by study. Their attributes are held in memory.
pub const WINDOW_FILES: usize = 8_192;
/// The most packs that are written concurrently. Each buffers a stripe and its excerpts outside the
/// memory budget of the client.
pub const CONCURRENT_PACKS_MAX: usize = 8;

/// Files that are stored together.
pub enum Batch {
    Single(Box<InspectedFile>),
    /// New instances of one study, in the order in which they were found.
    Pack(Vec<UploadItem>),
}

/// Divides `files`, which must have distinct keys, into batches. The batches are in the order of
/// their first files.
pub async fn plan(client: &Client, studies: &StudyCache, files: Vec<InspectedFile>) -> Vec<Batch> {
    // Maps the position of each packed file to the position of the first file of its pack.
    let mut pack_starts = BTreeMap::new();
    for (study, mut instances) in packable_studies(&files) {
        let study = studies.get_or_load(client, study).await;
        instances.retain(|(_, item)| study.current_version(&item.header.key).is_none());
        let sizes = Vec::from_iter(
            instances
                .iter()
                .map(|(_, item)| (&item.header.key, item.size_bytes())),
        );
        for pack in import::plan(client.mode(), &sizes) {
            let positions = pack.iter().map(|index| instances[*index].0);
            let start = positions.clone().min().unwrap_or_default();
            pack_starts.extend(positions.map(|position| (position, start)));
        }
    }
    let mut batches = BTreeMap::new();
    let mut packs = BTreeMap::<usize, Vec<UploadItem>>::new();
    for (position, file) in files.into_iter().enumerate() {
        match (pack_starts.get(&position), file) {
            (Some(start), (_, Ok(Inspection::Store(item)))) => {
                packs.entry(*start).or_default().push(*item);
            }
            (_, file) => {
                batches.insert(position, Batch::Single(Box::new(file)));
            }
        }
    }
    for (start, items) in packs {
        batches.insert(start, Batch::Pack(items));
    }
    batches.into_values().collect()
}

impl Batch {
    /// Returns the files of the batch. If it is a pack, first attempts to store it, and records the
    /// result in each file.
    pub async fn store_if_pack(
        self,
        client: &Client,
        progress: &dyn Progress,
        pack_slots: &Semaphore,
    ) -> Vec<InspectedFile> {
        match self {
            Self::Single(file) => vec![*file],
            Self::Pack(mut items) => {
                let _permit = pack_slots.acquire().await;
                Box::pin(store_pack(client, progress, &mut items)).await;
                items
                    .into_iter()
                    .map(|item| (item.path.clone(), Ok(Inspection::Store(Box::new(item)))))
                    .collect()
            }
        }
    }
}

/// Returns the instances, with their positions, of each study that has enough of them for a pack.
/// A study with a rejection note is omitted, because its result depends on the order of its files.
fn packable_studies(files: &[InspectedFile]) -> BTreeMap<&Uid, Vec<(usize, &UploadItem)>> {
    let mut studies = BTreeMap::<&Uid, Vec<(usize, &UploadItem)>>::new();
    let mut excluded = BTreeSet::new();
    for (position, (_, inspection)) in files.iter().enumerate() {
        if let Ok(Inspection::Store(item)) = inspection
            && let Some(study) = item.header.key.study()
            && item.header.key.is_instance()
        {
            studies.entry(study).or_default().push((position, item));
            for rejection in &item.rejections {
                excluded.extend([study, &rejection.study]);
            }
        }
    }
    studies.retain(|study, instances| {
        instances.len() >= import::INSTANCES_MIN && !excluded.contains(study)
    });
    studies
}

async fn store_pack(client: &Client, progress: &dyn Progress, items: &mut [UploadItem]) {
    let mut items = Vec::from_iter(items);
    items.sort_by(|left, right| left.header.key.cmp(&right.header.key));
    let instances = Vec::from_iter(
        items
            .iter()
            .map(|item| Ok((item.store_options(), item.source.clone()))),
    );
    let attempt = AttemptProgress::new(progress);
    let on_progress = |sent_bytes| attempt.set(sent_bytes);
    let write = import::store_pack(client, stream::iter(instances), &on_progress);
    let result = AssertUnwindSafe(write).catch_unwind().await;
    let panicked = |_| {
        let message = "cannot store the pack: internal error";
        Err(RequestError::new(
            Class::Unknown,
            ErrorCode::Internal,
            message,
        ))
    };
    match result.unwrap_or_else(panicked) {
        Ok(outputs) => {
            for (item, output) in items.into_iter().zip(outputs) {
                item.pack_result = Some(Ok(output));
            }
        }
        Err(error) => {
            attempt.set(0);
            for item in items {
                item.pack_result = Some(Err(error.clone()));
            }
        }
    }
}
