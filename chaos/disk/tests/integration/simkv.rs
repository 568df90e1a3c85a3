//! Tests of the crash and failure behavior of the simulated store.
#![allow(clippy::unwrap_used, reason = "tests")]

use pacsvault_ports::kv::{Batch, Durability, Kv};
use pacsvault_simdisk::kv::{FailureTiming, SimKvMedia};
use proptest::prelude::*;

fn numbered_batch(number: u8) -> Batch {
    let mut batch = Batch::default();
    batch.put(vec![number], vec![number]);
    batch.put(b"last".to_vec(), vec![number]);
    batch
}

proptest! {
    #[test]
    fn crash_keeps_prefix_that_includes_all_synced_batches(
        synced in proptest::collection::vec(any::<bool>(), 1..40), seed: u64,
    ) {
        let crashed = |seed| {
            let media = SimKvMedia::new();
            let store = media.open();
            for (number, synced) in (0_u8..).zip(&synced) {
                let durability = if *synced { Durability::Synced } else { Durability::Buffered };
                store.write(numbered_batch(number), durability).unwrap();
            }
            media.crash(seed);
            assert!(store.get(b"last").is_err(), "a crash must invalidate the store");
            media
        };
        let media = crashed(seed);
        prop_assert_eq!(media.content(), crashed(seed).content(), "the same seed must lose the same batches");
        let store = media.open();
        let kept = store.get(b"last").unwrap().map_or(0, |last| last[0] + 1);
        let acked = synced.iter().rposition(|synced| *synced).map_or(0, |index| index + 1);
        prop_assert!(usize::from(kept) >= acked);
        let rows = store.scan(&[], b"l", 100).unwrap();
        prop_assert_eq!(rows, (0..kept).map(|number| (vec![number], vec![number])).collect::<Vec<_>>());
    }
}

#[test]
fn crash_can_keep_any_prefix() {
    let mut kept = std::collections::BTreeSet::new();
    for seed in 0..100 {
        let media = SimKvMedia::new();
        let store = media.open();
        for number in 0..4 {
            store
                .write(numbered_batch(number), Durability::Buffered)
                .unwrap();
        }
        media.crash(seed);
        kept.insert(media.content().len());
    }
    assert_eq!(
        kept.len(),
        5,
        "expected prefixes of zero to four batches: {kept:?}"
    );
}

#[test]
fn injected_failure_disables_store_until_reopened() {
    for (timing, rows) in [(FailureTiming::Before, 0), (FailureTiming::After, 2)] {
        let media = SimKvMedia::new();
        let store = media.open();
        media.fail_at(media.operation_count(), timing);
        assert!(
            store
                .write(numbered_batch(1), Durability::Buffered)
                .is_err()
        );
        assert!(store.get(b"last").is_err());
        assert!(store.flush().is_err());
        assert_eq!(media.open().scan(&[], &[0xff], 9).unwrap().len(), rows);
    }
}

#[test]
fn checkpoint_install_resumes_after_crash() {
    let source_media = SimKvMedia::new();
    let target_media = SimKvMedia::new();
    let source = source_media.open();
    for number in 0..20 {
        source
            .write(numbered_batch(number), Durability::Buffered)
            .unwrap();
    }
    let checkpoint = source.checkpoint().unwrap();
    source
        .write(numbered_batch(99), Durability::Synced)
        .unwrap();
    target_media
        .open()
        .write(numbered_batch(77), Durability::Synced)
        .unwrap();

    let file = &checkpoint.files()[0];
    let half = usize::try_from(file.len_bytes / 2).unwrap();
    let target = target_media.open();
    let mut installer = target.begin_install("one").unwrap();
    installer
        .write(
            &file.name,
            0,
            &checkpoint.read(&file.name, 0, half).unwrap(),
        )
        .unwrap();
    assert!(installer.write(&file.name, 0, b"again").is_err());
    target_media.crash(7);
    assert!(installer.received(&file.name).is_err());

    let target = target_media.open();
    assert_eq!(
        target.get(&[77]).unwrap(),
        Some(vec![77]),
        "the old content remains until the install finishes"
    );
    let mut installer = target.begin_install("one").unwrap();
    loop {
        let offset = installer.received(&file.name).unwrap();
        let piece = checkpoint.read(&file.name, offset, 64).unwrap();
        if piece.is_empty() {
            break;
        }
        installer.write(&file.name, offset, &piece).unwrap();
    }
    installer.finish(checkpoint.files()).unwrap();
    assert_eq!(target.get(&[77]).unwrap(), None);
    assert_eq!(target.get(b"last").unwrap(), Some(vec![19]));
    assert_eq!(target_media.durable(), target_media.content());

    let mut corrupt_installer = target.begin_install("two").unwrap();
    corrupt_installer.write(&file.name, 0, b"damaged").unwrap();
    assert!(corrupt_installer.finish(checkpoint.files()).is_err());
    assert_eq!(
        target
            .begin_install("two")
            .unwrap()
            .received(&file.name)
            .unwrap(),
        0,
        "the bad file was dropped"
    );
}
