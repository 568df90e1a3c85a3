//! Fails the upload of an instance that its sender has truncated, before the write is committed.

use std::{
    io,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream, stream::BoxStream};
use pacsvault_dicom::parser::completeness::{CompletenessCheck, Incomplete};
use pacsvault_gateway_net::budget;

type Chunks = BoxStream<'static, io::Result<Bytes>>;

/// Returns the chunks of `file` unchanged. Its data set starts at `data_offset` and uses the transfer
/// syntax `syntax`.
///
/// If the data set is incomplete, stores the reason in `defect` and ends the stream with an error,
/// so that the consumer discards what it has received.
pub(crate) fn reject_incomplete(
    file: Chunks,
    syntax: &str,
    data_offset: usize,
    defect: Arc<OnceLock<Incomplete>>,
) -> Chunks {
    let checked = CheckedFile {
        file,
        skipped_bytes: data_offset,
        check: Box::new(CompletenessCheck::new(syntax)),
        defect,
    };
    stream::try_unfold(checked, CheckedFile::next).boxed()
}

struct CheckedFile {
    file: Chunks,
    /// The number of bytes that remain before the data set.
    skipped_bytes: usize,
    check: Box<CompletenessCheck>,
    defect: Arc<OnceLock<Incomplete>>,
}

impl CheckedFile {
    async fn next(mut self) -> io::Result<Option<(Bytes, Self)>> {
        let Some(chunk) = self.file.try_next().await? else {
            return match self.check.finish() {
                Ok(()) => Ok(None),
                Err(defect) => Err(io::Error::other(self.defect.get_or_init(|| defect).clone())),
            };
        };
        let data_start = self.skipped_bytes.min(chunk.len());
        self.skipped_bytes -= data_start;
        let data = chunk.slice(data_start..);
        let inflates = self.check.inflates();
        let feed = move || {
            self.check.feed(&data);
            self
        };
        let checked = if inflates {
            budget::run_parser(feed).await
        } else {
            feed()
        };
        Ok(Some((chunk, checked)))
    }
}
