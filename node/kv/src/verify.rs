//! Verifies the checksums of table files by reading their rows, in steps of bounded size.
//!
//! RocksDB verifies a block whenever it reads the block from a file. A block that is still in a
//! cache is therefore verified again only after it has been evicted.

use rocksdb::{DB, ReadOptions};

/// An iterator does not read the Bloom filters, so one row in this many is also looked up. A filter
/// partition covers about 25,000 keys.
const ROWS_PER_LOOKUP: usize = 256;

/// Implements [`pacsvault_ports::kv::Kv::verify`].
pub(crate) fn verify(
    db: &DB,
    from: &[u8],
    bytes_max: usize,
) -> Result<Option<Vec<u8>>, rocksdb::Error> {
    let lookup_options = read_options();
    let mut cursor = db.raw_iterator_opt(read_options());
    cursor.seek(from);
    let mut row_count = 0_usize;
    let mut verified_bytes = 0;
    while let Some((key, value)) = cursor.item() {
        if verified_bytes > bytes_max {
            return Ok(Some(key.to_vec()));
        }
        if row_count.is_multiple_of(ROWS_PER_LOOKUP) {
            db.get_opt(key, &lookup_options)?;
        }
        row_count += 1;
        verified_bytes += key.len() + value.len();
        cursor.next();
    }
    cursor.status().map(|()| None)
}

fn read_options() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_verify_checksums(true);
    // Verification must not evict the blocks that requests use.
    options.fill_cache(false);
    options
}

#[cfg(test)]
mod tests {
    use std::fs;

    use pacsvault_ports::kv::{Batch, Durability, Kv, KvError};

    use crate::{Options, RocksKv};

    /// Verifies the entire store, and returns the number of steps.
    fn verify_all(store: &RocksKv) -> Result<usize, KvError> {
        let mut position = Some(Vec::new());
        let mut step_count = 0;
        while let Some(from) = position {
            position = store.verify(&from, 16 << 10)?;
            step_count += 1;
        }
        Ok(step_count)
    }

    /// No request reads the corrupt block, so only verification can find it.
    #[test]
    fn corruption_of_unread_block_is_detected() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let store = RocksKv::open(dir.path(), Options::state())?;
        let mut batch = Batch::default();
        for number in 0..5_000_u32 {
            let key = number.to_be_bytes();
            batch.put(key.to_vec(), blake3::hash(&key).as_bytes().to_vec());
        }
        store.write(batch, Durability::Synced)?;
        assert!(verify_all(&store)? > 10);
        drop(store);

        for entry in fs::read_dir(dir.path().join("gen-00000001"))? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "sst") {
                let mut bytes = fs::read(&path)?;
                let middle = bytes.len() / 2;
                bytes[middle] ^= 0xff;
                fs::write(&path, bytes)?;
            }
        }
        let store = RocksKv::reopen(dir.path(), Options::state())?;
        assert!(verify_all(&store).is_err_and(|error| error.is_corruption));
        assert!(store.get(&0_u32.to_be_bytes())?.is_some());
        Ok(())
    }
}
