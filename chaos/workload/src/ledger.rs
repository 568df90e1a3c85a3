//! `ledger.jsonl`, the append-only record of a test.
//!
//! # Invariants
//!
//! - Each record is appended with one write, so several processes can share the file.
//! - The history in memory is built only from the file. It therefore includes the records of other
//!   processes, in the order that they all see.
//! - A line that a crash cut short is ignored. Any other damage is an error, because skipping an
//!   acknowledgement could hide a loss.

use std::{
    cell::{Ref, RefCell},
    fs::File,
    io::{BufRead, BufReader, Write},
    os::unix::fs::FileExt,
    path::Path,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, Result, bail, ensure};

use crate::{
    history::History,
    record::{Entry, Record},
};

const FILE_NAME: &str = "ledger.jsonl";

pub struct Ledger {
    file: Arc<File>,
    reader: RefCell<Reader>,
}

struct Reader {
    input: BufReader<File>,
    /// The part of the next line that has been read.
    line: Vec<u8>,
    line_number: usize,
    history: History,
}

impl Ledger {
    /// Opens or creates the ledger of the test in `dir`.
    pub fn open(dir: &Path) -> Result<Self> {
        let path = dir.join(FILE_NAME);
        let file = File::options()
            .read(true)
            .append(true)
            .create(true)
            .open(&path);
        let file = file.with_context(|| format!("cannot open {}", path.display()))?;
        File::open(dir)?.sync_all()?;
        let reader = Reader {
            input: BufReader::new(File::open(&path)?),
            line: Vec::new(),
            line_number: 0,
            history: History::default(),
        };
        Ok(Self {
            file: Arc::new(file),
            reader: RefCell::new(reader),
        })
    }

    /// Appends a record. It then survives the end of this process, but not yet a power failure.
    pub fn append(&self, record: Record) -> Result<()> {
        let mut line = Vec::new();
        if self.ends_within_line()? {
            line.push(b'\n');
        }
        let at_ms = now_ms();
        serde_json::to_writer(&mut line, &Entry { at_ms, record })?;
        line.push(b'\n');
        (&*self.file)
            .write_all(&line)
            .context("cannot append to the ledger")
    }

    /// Makes all records durable.
    pub async fn sync(&self) -> Result<()> {
        let file = self.file.clone();
        let result = tokio::task::spawn_blocking(move || file.sync_data()).await?;
        result.context("cannot sync the ledger")
    }

    /// Ends the interval that was started with `text`, and fails if there is none.
    pub fn end_mark(&self, text: String) -> Result<()> {
        let is_open = self.history()?.open_mark(&text).is_some();
        ensure!(
            is_open,
            "cannot end {text:?}: no open interval has this text"
        );
        self.append(Record::MarkEnd { text })
    }

    /// Excludes other runs, which could change the same patient concurrently.
    pub(crate) fn lock_for_run(&self) -> Result<()> {
        self.file
            .try_lock()
            .context("cannot lock the ledger; stop the other run in this directory")
    }

    /// Returns the current history. Drop it before the next call or `await`.
    pub(crate) fn history(&self) -> Result<Ref<'_, History>> {
        self.reader.borrow_mut().read_new_lines()?;
        Ok(Ref::map(self.reader.borrow(), |reader| &reader.history))
    }

    fn ends_within_line(&self) -> Result<bool> {
        let mut last = *b"\n";
        if let Some(offset) = self.file.metadata()?.len().checked_sub(1) {
            self.file.read_exact_at(&mut last, offset)?;
        }
        Ok(last != *b"\n")
    }
}

impl Reader {
    fn read_new_lines(&mut self) -> Result<()> {
        loop {
            self.input.read_until(b'\n', &mut self.line)?;
            if !self.line.ends_with(b"\n") {
                return Ok(());
            }
            self.line_number += 1;
            // A power failure can leave zeros in place of the last write.
            while self.line.pop_if(|byte| matches!(byte, b'\n' | 0)).is_some() {}
            match serde_json::from_slice(&self.line) {
                Ok(entry) => self.history.apply(entry),
                Err(error) if error.is_eof() => {}
                Err(error) => bail!(
                    "line {} of {FILE_NAME} is damaged: {error}",
                    self.line_number
                ),
            }
            self.line.clear();
        }
    }
}

pub(crate) fn now_ms() -> u64 {
    millis(UNIX_EPOCH.elapsed().unwrap_or_default())
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::record::Mark;

    const LINE: &str = r#"{"at_ms":17,"type":"test","test_id":"1"}"#;

    #[test]
    fn torn_line_does_not_affect_other_records() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let prefixes = (0..LINE.len()).map(|length| &LINE[..length]);
        for torn in prefixes.chain(["{\"at\0\0"]) {
            fs::write(dir.path().join(FILE_NAME), format!("{LINE}\n{torn}"))?;
            let reader = Ledger::open(dir.path())?;
            assert_eq!(reader.history()?.position, 1);
            Ledger::open(dir.path())?.append(Record::Mark(Mark::default()))?;
            assert_eq!(reader.history()?.position, 2);
        }
        Ok(())
    }

    #[test]
    fn damaged_line_is_an_error() -> Result<()> {
        let dir = tempfile::tempdir()?;
        fs::write(dir.path().join(FILE_NAME), format!("?{LINE}\n"))?;
        assert!(Ledger::open(dir.path())?.history().is_err());
        Ok(())
    }
}
