//! Fails the upload of an instance whose content is truncated or wrongly encapsulated, before the
//! write is committed.

use std::{
    io,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream, stream::BoxStream};
use pacsvault_dicom::{
    parser::completeness::CompletenessCheck,
    transfer_syntax::DataSetFormat,
    validation::{DeclaredDataSet, Defect, check_content},
};
use pacsvault_net::budget;

type Chunks = BoxStream<'static, io::Result<Bytes>>;

/// Returns the chunks of `file` unchanged. Its data set is encoded in `format`.
///
/// If the data set is incomplete, stores the reason in `defect` and ends the stream with an error,
/// so that the consumer discards what it has received.
pub(crate) fn reject_incomplete(
    file: Chunks,
    declared: &DeclaredDataSet,
    format: DataSetFormat,
    defect: Arc<OnceLock<Defect>>,
) -> Chunks {
    let checked = CheckedFile {
        file,
        syntax: declared.syntax.clone(),
        skipped_bytes: declared.offset_bytes,
        check: Box::new(CompletenessCheck::new(&declared.syntax, format)),
        defect,
    };
    stream::try_unfold(checked, CheckedFile::next).boxed()
}

struct CheckedFile {
    file: Chunks,
    syntax: String,
    /// The number of bytes that remain before the data set.
    skipped_bytes: usize,
    check: Box<CompletenessCheck>,
    defect: Arc<OnceLock<Defect>>,
}

impl CheckedFile {
    async fn next(mut self) -> io::Result<Option<(Bytes, Self)>> {
        let Some(chunk) = self.file.try_next().await? else {
            return match check_content(&self.syntax, &self.check) {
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
