//! Omits permanently unreadable instances from a response that contains several instances.
//!
//! The catalog cannot verify that a record has shards or that its key can be decrypted, so a
//! compromised gateway can add an unreadable instance to any study of its tenants. Such an instance
//! must not prevent the retrieval of the others. Neither must an instance that cannot be transcoded
//! or corrected, which any writer can add.
//!
//! # Invariants
//!
//! - An instance is omitted only if [`ErrorCode::is_unreadable`] applies to its error, or if its
//!   content cannot be converted. During an outage the request fails as a whole, so that the client
//!   retries it.
//! - The client can always detect an omission. Either the response declares it, or the response is
//!   aborted after the last readable instance.
//! - An instance is omitted only before any of it has been sent. A later failure aborts the
//!   response, because a client could mistake a truncated instance for a complete one.

use std::{io, sync::Arc};

use bytes::Bytes;
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use pacsvault_model::{catalog::CommittedVersion, ids::Uid};
use pacsvault_ports::peer::{ErrorCode, RequestError};
use parking_lot::{Mutex, MutexGuard};

/// The file name of the text from [`Omissions::report`].
pub const REPORT_NAME: &str = "INCOMPLETE.txt";
/// The HTTP server discards its send buffer when it aborts a response. This much whitespace before
/// the abort exceeds that buffer, and therefore pushes the last readable instance out of it.
const PADDING_CHUNKS: usize = 32;
const PADDING_CHUNK_BYTES: usize = 16 << 10;

static PADDING: [u8; PADDING_CHUNK_BYTES] = [b' '; PADDING_CHUNK_BYTES];

type Content = BoxStream<'static, io::Result<Bytes>>;

/// The instances that have been omitted from one response. Clones share the list.
#[derive(Debug, Clone, Default)]
pub struct Omissions(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// The name of each omitted instance, and the code of its error.
    instances: Vec<(String, ErrorCode)>,
    /// Whether the response headers declare that the response is incomplete.
    is_declared: bool,
}

impl Omissions {
    /// Records that the instance `name`, which comes from [`instance_name`], was omitted.
    pub fn record(&self, name: String, code: ErrorCode) {
        tracing::warn!(instance = name, %code, "omitted an unreadable instance from a response");
        self.state().instances.push((name, code));
    }

    /// Returns the error code of the first omission if all of `instance_count` instances have been
    /// omitted.
    pub fn total_failure(&self, instance_count: usize) -> Option<ErrorCode> {
        let state = self.state();
        let (_, code) = state.instances.first()?;
        (state.instances.len() == instance_count).then_some(*code)
    }

    /// Returns whether an instance has been omitted so far. If so, the caller must declare in the
    /// response headers that the response is incomplete.
    pub fn declare(&self) -> bool {
        let mut state = self.state();
        state.is_declared = !state.instances.is_empty();
        state.is_declared
    }

    /// Returns whether an instance was omitted from a response whose headers declare it complete.
    /// Such a response must end with [`abort`].
    pub fn requires_abort(&self) -> bool {
        let state = self.state();
        !state.is_declared && !state.instances.is_empty()
    }

    /// Returns a text for the recipient that lists the omitted instances, if there are any.
    pub fn report(&self) -> Option<String> {
        let state = self.state();
        if state.instances.is_empty() {
            return None;
        }
        let mut text =
            "This download is incomplete. The archive cannot read or convert the following \
                        instances (Series Instance UID/SOP Instance UID). Contact the \
                        administrator of the archive.\n\n"
                .to_owned();
        for (name, code) in &state.instances {
            text.push_str(&format!("{name} [{code}]\n"));
        }
        Some(text)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

/// Returns `SERIES/INSTANCE`, which identifies an instance within its study.
pub fn instance_name(version: &CommittedVersion) -> String {
    let key = &version.commit.key;
    let [series, instance] = [key.series(), key.instance()].map(|uid| uid.map_or("", Uid::as_str));
    format!("{series}/{instance}")
}

/// Moves the instances whose attributes could not be decrypted to the front, so that their failure
/// is known before the response starts. The order of the other instances is preserved.
pub fn move_undecryptable_to_front(instances: &mut [CommittedVersion]) {
    instances.sort_by_key(|version| version.details.is_some());
}

/// Returns the cause of `error` if it shows that the instance is permanently unreadable.
pub fn cause(error: &io::Error) -> Option<RequestError> {
    let cause = error.get_ref()?.downcast_ref::<RequestError>()?;
    cause.code.is_unreadable().then(|| cause.clone())
}

/// Waits for the first chunk of `content`, and returns a stream of the same items.
///
/// # Errors
///
/// Fails if the instance is permanently unreadable. Any other error remains in the stream.
pub async fn check_start(content: Content) -> Result<Content, RequestError> {
    let mut content = content.fuse();
    let first = content.next().await;
    if let Some(Err(error)) = &first
        && let Some(cause) = cause(error)
    {
        return Err(cause);
    }
    Ok(stream::iter(first).chain(content).boxed())
}

/// Returns whitespace followed by an error, which aborts the response.
pub fn abort() -> Content {
    let padding = stream::repeat(Bytes::from_static(&PADDING)).take(PADDING_CHUNKS);
    let error = io::Error::other("the response is incomplete, because an instance is unreadable");
    padding.map(Ok).chain(stream::iter([Err(error)])).boxed()
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use pacsvault_ports::peer::Class;

    use super::*;

    #[test]
    fn outage_does_not_omit_an_instance() {
        for (code, is_omitted) in [
            (ErrorCode::ShardsMissing, true),
            (ErrorCode::DecryptionFailed, true),
            (ErrorCode::DataUnavailable, false),
            (ErrorCode::KeysUnavailable, false),
            (ErrorCode::NoLeader, false),
        ] {
            let error = io::Error::other(RequestError::new(Class::Retry, code, "failed"));
            match block_on(check_start(stream::iter([Err(error)]).boxed())) {
                Ok(mut content) => {
                    assert!(!is_omitted, "{code}");
                    assert!(matches!(block_on(content.next()), Some(Err(_))), "{code}");
                }
                Err(_) => assert!(is_omitted, "{code}"),
            }
        }
    }

    #[test]
    fn only_an_undeclared_omission_aborts_the_response() {
        let omit = |omissions: &Omissions| {
            omissions.record("1.1/1.1.1".to_owned(), ErrorCode::ShardsMissing);
        };
        let late = Omissions::default();
        assert!(!late.declare());
        assert!(!late.requires_abort());
        omit(&late);
        assert!(late.requires_abort());

        let early = Omissions::default();
        omit(&early);
        assert!(early.declare());
        omit(&early);
        assert!(!early.requires_abort());
    }
}
