//! Errors of the command line: an error code, a one-line message, an optional hint and an exit code.

use std::{fmt, process::ExitCode};

use pacsvault_client::{client, config, receipt};
use pacsvault_ports::{
    peer::{Class, ErrorCode, RequestError},
    trail::current_request,
};
use pacsvault_security::Error::Untrusted;
use pacsvault_view::text::path_text;
use serde_json::{Value, json};

/// The exit code of a command that did not succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// The operation failed.
    Failed = 1,
    /// The arguments or the configuration are invalid.
    Usage = 2,
    /// The operation may or may not have taken effect.
    Unknown = 3,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

/// The reason why a command did not succeed.
#[derive(Debug, Clone)]
pub struct Failure {
    /// The code that `pacsvault explain` documents.
    pub code: ErrorCode,
    /// The operation that failed, and the cause.
    pub message: String,
    /// The next step for the user.
    pub hint: Option<String>,
    /// The exit code of the process.
    pub exit: Exit,
}

impl Failure {
    /// Creates a failure whose hint refers to the documentation of `code`.
    pub fn failed(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), hint: Some(explain_hint(code)), exit: Exit::Failed }
    }

    /// Creates a failure for invalid arguments.
    pub fn usage(message: impl Into<String>) -> Self {
        Self { code: ErrorCode::Usage, message: message.into(), hint: None, exit: Exit::Usage }
    }

    /// Creates a failure for an I/O error on a local file. `operation` is a verb, such as `read`.
    pub fn file(operation: &str, path: &std::path::Path, error: &std::io::Error) -> Self {
        Self::failed(ErrorCode::FileError, format!("cannot {operation} {}: {error}", path_text(path)))
    }

    /// Returns the object that is printed when `--json` is given.
    pub fn value(&self) -> Value {
        json!({"error": {"code": self.code.as_str(), "message": self.line(), "hint": self.hint}})
    }

    /// Replaces the hint.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Returns the message as a single line.
    fn line(&self) -> String {
        self.message.split_whitespace().collect::<Vec<_>>().join(" ")
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error[{}]: {}", self.code, self.line())?;
        match &self.hint {
            Some(hint) => write!(f, "\n  hint: {hint}"),
            None => Ok(()),
        }
    }
}

impl From<RequestError> for Failure {
    fn from(fault: RequestError) -> Self {
        let exit = if fault.class == Class::Unknown { Exit::Unknown } else { Exit::Failed };
        let hint = specific_hint(fault.class, fault.code).map_or_else(|| explain_hint(fault.code), str::to_owned);
        let message = match current_request().filter(|_| appears_in_node_logs(fault.class)) {
            Some(id) => format!("{} (request {id})", fault.message),
            None => fault.message,
        };
        Self { code: fault.code, message, hint: Some(hint), exit }
    }
}

impl From<config::Error> for Failure {
    fn from(error: config::Error) -> Self {
        let hint = "run `pacsvault options` to see how to configure the connection to a cluster; to use a local \
                    cluster, run `pacsvault dev` and wait until it is ready";
        let hint = Some(hint.to_owned());
        Self { code: ErrorCode::InvalidConfig, message: error.to_string(), hint, exit: Exit::Usage }
    }
}

impl From<pacsvault_security::Error> for Failure {
    fn from(error: pacsvault_security::Error) -> Self {
        let source = std::error::Error::source(&error).map(|source| format!(": {source}")).unwrap_or_default();
        Self::failed(ErrorCode::UntrustedCertificate, format!("{error}{source}"))
    }
}

impl From<pacsvault_keys::Error> for Failure {
    fn from(error: pacsvault_keys::Error) -> Self {
        RequestError::from(error).into()
    }
}

impl From<client::Error> for Failure {
    fn from(error: client::Error) -> Self {
        match error {
            client::Error::Trust(error) => error.into(),
            client::Error::Keys(error) => error.into(),
            client::Error::Source(_) => {
                Self { code: ErrorCode::InvalidConfig, message: error.to_string(), hint: None, exit: Exit::Usage }
            }
            other => Self::failed(ErrorCode::InvalidConfig, other.to_string()),
        }
    }
}

impl From<receipt::Error> for Failure {
    fn from(error: receipt::Error) -> Self {
        let hint = match error {
            receipt::Error::Trust(Untrusted { .. }) => {
                "if the cluster's CA was replaced after this receipt was signed, pass the previous CA certificate with \
                 --ca; otherwise do not rely on this receipt"
            }
            _ => "do not rely on this receipt",
        };
        Self::failed(ErrorCode::InvalidReceipt, error.to_string()).hint(hint)
    }
}

fn explain_hint(code: ErrorCode) -> String {
    format!("run `pacsvault explain {code}` for details and next steps")
}

/// Returns whether the nodes' logs may have more detail, in which case the message includes the request ID.
fn appears_in_node_logs(class: Class) -> bool {
    match class {
        Class::Retry | Class::Unknown | Class::Corrupt | Class::Exhausted | Class::Bug => true,
        Class::Reject | Class::NotFound => false,
    }
}

/// Returns the next step for errors where one step is usually sufficient.
fn specific_hint(class: Class, code: ErrorCode) -> Option<&'static str> {
    let hint = match (class, code) {
        (Class::Unknown, _) => {
            "run the same command again; repeating a write that has already succeeded does not store a duplicate"
        }
        (Class::Bug, ErrorCode::ReadDigestMismatch) => {
            "run `pacsvault object verify KEY`, and report this error as a bug"
        }
        (Class::Bug, _) => "this is a bug in pacsvault; report it with the error code and the message",
        (_, ErrorCode::NoKnownNodes | ErrorCode::Unavailable | ErrorCode::NodeUnreachable | ErrorCode::Timeout) => {
            "check --endpoints, and run `pacsvault status` to see which nodes are reachable"
        }
        (_, ErrorCode::UntrustedCertificate) => {
            "check that --ca, --cert and --key name files that were issued for this cluster"
        }
        (_, ErrorCode::PermissionDenied) => {
            "run `pacsvault auth whoami` to see your identity and roles; an operator can grant a role with `pacsvault \
             access grant` or issue another certificate with `pacsvault pki issue`"
        }
        (_, ErrorCode::NotFound) => {
            "run `pacsvault ls` to list studies and buckets, or `pacsvault ls STUDY` or `pacsvault ls @BUCKET` to list \
             their contents"
        }
        (_, ErrorCode::UpgradePending) => "run `pacsvault status` to see which nodes still run an older version",
        (_, ErrorCode::InsufficientRedundancy | ErrorCode::NoWritableVolumes) => {
            "nothing was stored; run `pacsvault status` to see which nodes and volumes are unavailable"
        }
        (_, ErrorCode::FileChanged) => "store the file again after the program that is writing it has finished",
        (_, ErrorCode::Overloaded) => "try again later, or use a lower value for --jobs",
        _ => return None,
    };
    Some(hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_is_printed_as_one_line_and_a_hint() {
        let failure = Failure::from(RequestError::new(Class::Unknown, ErrorCode::UnknownOutcome, "no reply\nin time"));
        assert_eq!(failure.exit, Exit::Unknown);
        let text = failure.to_string();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "error[PV-UNKNOWN-OUTCOME]: no reply in time");
        assert!(lines[1].starts_with("  hint: run the same command again"));
        assert_eq!(lines.len(), 2);
    }

    #[test]
    fn missing_setting_is_a_usage_error() {
        let error = config::Config::try_from(config::Settings::default()).expect_err("nothing is set");
        assert_eq!(Failure::from(error).exit, Exit::Usage);
    }
}
