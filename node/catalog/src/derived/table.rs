//! The interface that each derived table implements.

use pacsvault_model::{catalog::Error, ids::LogIndex, wire::v1};

use crate::{keys, overlay::Overlay};

/// A table that follows from the live records.
pub(crate) trait Derived: Send {
    /// Names its mark.
    fn name(&self) -> &'static str;
    /// Of the code that makes its rows: a table of another version is made again.
    fn version(&self) -> u32;
    /// Where its rows are.
    fn rows(&self) -> keys::Range;
    /// A live record (as stored) takes the place of another; `None`: there was none, or is none any more. Which of its shards are
    /// durable may change without being told.
    fn changed(
        &mut self,
        _before: Option<&v1::StoredVersion>,
        _after: Option<&v1::StoredVersion>,
    ) -> Result<(), Error> {
        Ok(())
    }
    /// Another record is the newest live one of its object; `None`: the object had none, or has none any more.
    fn newest(&mut self, _before: Option<&v1::StoredVersion>, _after: Option<&v1::StoredVersion>) -> Result<(), Error> {
        Ok(())
    }
    /// Puts what has changed into rows, with entry `at`. False: what is in rows contradicts it.
    fn settle(&mut self, overlay: &mut Overlay<'_>, at: LogIndex) -> Result<bool, Error>;
    /// Forgets what it knows of its rows: they are gone.
    fn reset(&mut self);
}
