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

use futures::{FutureExt, StreamExt, stream};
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
/// An upload of this many files is assumed to contain complete studies, so small ones are packed too.
pub const BULK_FILES_MIN: usize = 256;
/// The total size of the packs that are written concurrently. Each buffers a stripe and its excerpts
/// outside the memory budget of the client.
pub const CONCURRENT_PACK_MIB: usize = 128;
/// A larger pack needs no more memory than one of this size.
const PACK_MIB_MAX: u32 = 16;
const CONCURRENT_LISTINGS_MAX: usize = 64;

/// Files that are stored together.
pub enum Batch {
    Single(Box<InspectedFile>),
    /// New instances of one study, in the order in which they were found.
    Pack(Vec<UploadItem>),
}

/// Divides `files`, which must have distinct keys, into batches. The batches are in the order of
/// their first files. If `is_bulk` is set, a new study is packed however few instances it has.
pub async fn plan(
    client: &Client,
    studies: &StudyCache,
    files: Vec<InspectedFile>,
    is_bulk: bool,
) -> Vec<Batch> {
    // Maps the position of each packed file to the position of the first file of its pack.
    let mut pack_starts = BTreeMap::new();
    let mut packable = packable_studies(&files);
    packable.retain(|_, instances| is_bulk || instances.len() >= import::INSTANCES_MIN);
    let uids: Vec<Uid> = packable.keys().map(|uid| (*uid).clone()).collect();
    let listed: Vec<_> = stream::iter(uids)
        .map(|uid| async move { studies.get_or_load(client, &uid).await })
        .buffered(CONCURRENT_LISTINGS_MAX)
        .collect()
        .await;
    for (study, mut instances) in listed.into_iter().zip(packable.into_values()) {
        instances.retain(|(_, item)| study.current_version(&item.header.key).is_none());
        let sizes = Vec::from_iter(
            instances
                .iter()
                .map(|(_, item)| (&item.header.key, item.size_bytes())),
        );
        let packs = if is_bulk && study.is_empty() {
            import::divide(&sizes)
        } else {
            import::plan(client.mode(), &sizes)
        };
        for pack in packs {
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
                let size_bytes: u64 = items.iter().map(UploadItem::size_bytes).sum();
                let size_mib = u32::try_from(size_bytes >> 20).unwrap_or(u32::MAX);
                let _permit = pack_slots
                    .acquire_many(size_mib.clamp(1, PACK_MIB_MAX))
                    .await;
                Box::pin(store_pack(client, progress, &mut items)).await;
                items
                    .into_iter()
                    .map(|item| (item.path.clone(), Ok(Inspection::Store(Box::new(item)))))
                    .collect()
            }
        }
    }
}

/// Returns the instances, with their positions, of each study.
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
    studies.retain(|study, _| !excluded.contains(study));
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
