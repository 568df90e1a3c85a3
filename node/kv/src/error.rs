//! Constructors for the error type of the key-value port.

use pacsvault_ports::kv::KvError;

/// Returns a function for `map_err` that converts any error into a [`KvError`] for `step`.
pub(crate) fn step_failed<E: std::fmt::Display>(step: &'static str) -> impl Fn(E) -> KvError {
    move |error| KvError {
        step,
        message: error.to_string(),
        is_corruption: false,
    }
}

pub(crate) fn kv_error(step: &'static str, message: impl Into<String>) -> KvError {
    KvError {
        step,
        message: message.into(),
        is_corruption: false,
    }
}

/// Like [`step_failed`], but preserves whether RocksDB reported corruption.
pub(crate) fn rocksdb_failed(step: &'static str) -> impl Fn(rocksdb::Error) -> KvError {
    move |error| KvError {
        step,
        message: error.to_string(),
        is_corruption: matches!(error.kind(), rocksdb::ErrorKind::Corruption),
    }
}
