//! Helpers for writing histories concisely.

use pacsvault_checker::{Call, CallResult, History, Operation};

/// Builds a history of operations on one key. Operations are numbered from 1.
#[derive(Default)]
pub struct HistoryBuilder(pub History);

/// The start and end time of an operation.
pub type Span = (u64, u64);

impl HistoryBuilder {
    pub fn add(
        &mut self,
        session: u64,
        started: u64,
        ended: Option<u64>,
        call: Call,
        result: CallResult,
    ) -> &mut Self {
        let number = self.0.operations.len() as u64 + 1;
        self.0.operations.push(Operation {
            number,
            session,
            key: "k".to_owned(),
            call,
            started,
            ended,
            result,
        });
        self
    }

    /// Adds a put that uses `name` as both its write ID and its content.
    pub fn put(&mut self, session: u64, span: Span, name: &str, result: CallResult) -> &mut Self {
        self.put_with_id(session, span, name, name, result)
    }

    pub fn put_with_id(
        &mut self,
        session: u64,
        span: Span,
        write_id: &str,
        content: &str,
        result: CallResult,
    ) -> &mut Self {
        let call = Call::Put {
            write_id: Some(write_id.to_owned()),
            content: content.to_owned(),
            size_bytes: 1,
        };
        self.add(session, span.0, Some(span.1), call, result)
    }

    /// Adds a put that a node performs, so the caller does not know its write ID.
    pub fn put_via_node(
        &mut self,
        session: u64,
        span: Span,
        content: &str,
        result: CallResult,
    ) -> &mut Self {
        let call = Call::Put {
            write_id: None,
            content: content.to_owned(),
            size_bytes: 1,
        };
        self.add(session, span.0, Some(span.1), call, result)
    }

    /// Adds a linearizable read of the newest live version.
    pub fn get(&mut self, session: u64, span: Span, result: CallResult) -> &mut Self {
        self.add(
            session,
            span.0,
            Some(span.1),
            Call::Get {
                version: None,
                linearizable: true,
            },
            result,
        )
    }

    /// Adds a linearizable read of a specific version, in session 9.
    pub fn get_version(&mut self, span: Span, version: u32, result: CallResult) -> &mut Self {
        self.add(
            9,
            span.0,
            Some(span.1),
            Call::Get {
                version: Some(version),
                linearizable: true,
            },
            result,
        )
    }

    /// Adds a non-linearizable read of the newest live version.
    pub fn get_relaxed(&mut self, session: u64, span: Span, result: CallResult) -> &mut Self {
        self.add(
            session,
            span.0,
            Some(span.1),
            Call::Get {
                version: None,
                linearizable: false,
            },
            result,
        )
    }

    pub fn delete(
        &mut self,
        session: u64,
        span: Span,
        version: Option<u32>,
        result: CallResult,
    ) -> &mut Self {
        self.add(
            session,
            span.0,
            Some(span.1),
            Call::Delete { version },
            result,
        )
    }
}

/// Returns the result of a put that created `version`.
pub fn stored(version: u32, write_id: &str) -> CallResult {
    CallResult::Stored {
        version,
        write_id: write_id.to_owned(),
        created: true,
    }
}

/// Returns the result of a put whose content was already stored as `version`.
pub fn already_stored(version: u32, write_id: &str) -> CallResult {
    CallResult::Stored {
        version,
        write_id: write_id.to_owned(),
        created: false,
    }
}

pub fn found(version: u32, content: &str) -> CallResult {
    CallResult::Found {
        version,
        content: content.to_owned(),
    }
}

pub fn deleted(versions: &[u32]) -> CallResult {
    CallResult::Deleted {
        versions: versions.to_vec(),
    }
}
