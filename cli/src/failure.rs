//! The error type of the `pacsvault` command. A [`Failure`] has an error code, a one-line message,
//! an optional hint and an exit code.

use std::{fmt, process::ExitCode};

use pacsvault_client::{client, config, receipt};
use pacsvault_ports::{
    peer::{Class, ErrorCode, RequestError},
    trace_context::current_request_id,
};
use pacsvault_security::Error::Untrusted;
use pacsvault_view::text::path_text;
use serde_json::{Value, json};

/// The exit code of a command that did not succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitStatus {
    /// The operation failed.
    Failed,
    /// The arguments or the configuration are invalid.
    Usage,
    /// The operation may or may not have taken effect, or the health could not be determined.
    Unknown,
    /// The health of the cluster is `WARNING`.
    HealthWarning,
    /// The health of the cluster is `CRITICAL`.
    HealthCritical,
}

impl ExitStatus {
    pub fn code(self) -> u8 {
        match self {
            Self::Failed | Self::HealthWarning => 1,
            Self::Usage | Self::HealthCritical => 2,
            Self::Unknown => 3,
        }
    }
}

impl From<ExitStatus> for ExitCode {
    fn from(exit: ExitStatus) -> Self {
        Self::from(exit.code())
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
    pub exit: ExitStatus,
}

impl Failure {
    /// Creates a failure whose hint refers to the documentation of `code`.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            hint: Some(explain_hint(code)),
            exit: ExitStatus::Failed,
        }
    }

    /// Creates a failure for invalid arguments.
    pub fn usage(message: impl Into<String>) -> Self {
        Self {
            code: ErrorCode::Usage,
            message: message.into(),
            hint: None,
            exit: ExitStatus::Usage,
        }
    }

    /// Creates a failure for an I/O error on a local file. `operation` is a verb, such as `read`.
    pub fn file(operation: &str, path: &std::path::Path, error: &std::io::Error) -> Self {
        Self::new(
            ErrorCode::FileError,
            format!("cannot {operation} {}: {error}", path_text(path)),
        )
    }

    /// Returns the object that is printed when `--json` is given.
    pub fn to_json(&self) -> Value {
        json!({"error": {"code": self.code.as_str(), "message": self.single_line_message(), "hint": self.hint}})
    }

    /// Replaces the hint.
    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Returns the message as a single line.
    fn single_line_message(&self) -> String {
        self.message
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error[{}]: {}", self.code, self.single_line_message())?;
        match &self.hint {
            Some(hint) => write!(f, "\n  hint: {hint}"),
            None => Ok(()),
        }
    }
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Self {
        if error.code == ErrorCode::Usage {
            return Self::usage(error.message);
        }
        let exit = if error.class == Class::Unknown {
            ExitStatus::Unknown
        } else {
            ExitStatus::Failed
        };
        let hint = specific_hint(error.class, error.code)
            .map_or_else(|| explain_hint(error.code), str::to_owned);
        let message = match current_request_id().filter(|_| appears_in_node_logs(error.class)) {
            Some(id) => format!("{} (request {id})", error.message),
            None => error.message,
        };
        Self {
            code: error.code,
            message,
            hint: Some(hint),
            exit,
        }
    }
}

impl From<config::Error> for Failure {
    fn from(error: config::Error) -> Self {
        let hint = "run `pacsvault tools options` to see how to configure the connection to a cluster; \
                    to use a local cluster, run `pacsvault dev` and wait until it is ready";
        let hint = Some(hint.to_owned());
        Self {
            code: ErrorCode::InvalidConfig,
            message: error.to_string(),
            hint,
            exit: ExitStatus::Usage,
        }
    }
}

impl From<pacsvault_security::Error> for Failure {
    fn from(error: pacsvault_security::Error) -> Self {
        let source = std::error::Error::source(&error)
            .map(|source| format!(": {source}"))
            .unwrap_or_default();
        Self::new(ErrorCode::UntrustedCertificate, format!("{error}{source}"))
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
            client::Error::InvalidCredentials(error) => error.into(),
            client::Error::Keys(error) => error.into(),
            client::Error::InvalidSourceAddress(_) => Self {
                code: ErrorCode::InvalidConfig,
                message: error.to_string(),
                hint: None,
                exit: ExitStatus::Usage,
            },
            other => Self::new(ErrorCode::InvalidConfig, other.to_string()),
        }
    }
}

impl From<receipt::Error> for Failure {
    fn from(error: receipt::Error) -> Self {
        let hint = match error {
            receipt::Error::Trust(Untrusted { .. }) => {
                "if the cluster's CA was replaced after this receipt was signed, pass the previous \
                 CA certificate with --ca; otherwise do not rely on this receipt"
            }
            _ => "do not rely on this receipt",
        };
        Self::new(ErrorCode::VerificationFailed, error.to_string()).with_hint(hint)
    }
}

fn explain_hint(code: ErrorCode) -> String {
    format!("run `pacsvault explain {code}` for details and next steps")
}

/// Returns whether the nodes' logs may have more detail about an error of this class. If so, the
/// printed message includes the request ID.
fn appears_in_node_logs(class: Class) -> bool {
    match class {
        Class::Retry | Class::Unknown | Class::Corrupt | Class::Exhausted | Class::Bug => true,
        Class::Reject | Class::NotFound => false,
    }
}

/// Returns a hint for the errors that one step usually resolves, and `None` for all others.
fn specific_hint(class: Class, code: ErrorCode) -> Option<&'static str> {
    let hint = match (class, code) {
        (Class::Unknown, _) => {
            "run the same command again; repeating a write that has already succeeded does not \
             store a duplicate"
        }
        (Class::Bug, ErrorCode::ReadDigestMismatch) => {
            "run `pacsvault object verify KEY`, and report this error as a bug"
        }
        (Class::Bug, _) => {
            "this is a bug in pacsvault; report it with the error code and the message"
        }
        (
            _,
            ErrorCode::NoKnownNodes
            | ErrorCode::Unavailable
            | ErrorCode::NodeUnreachable
            | ErrorCode::Timeout,
        ) => "check --endpoints, and run `pacsvault status` to see which nodes are reachable",
        (_, ErrorCode::UntrustedCertificate) => {
            "check that --ca, --cert and --key name files that were issued for this cluster"
        }
        (_, ErrorCode::PermissionDenied) => {
            "run `pacsvault access whoami` to see your identity and roles; a missing role needs \
             `pacsvault access grant`, a blocked subject needs `pacsvault access unblock`, and a \
             revoked or unsuitable certificate needs a replacement from `pacsvault cluster host token`"
        }
        (_, ErrorCode::NotFound) => {
            "run `pacsvault ls` to list studies and buckets, or `pacsvault ls STUDY` or `pacsvault \
             ls @BUCKET` to list their contents"
        }
        (_, ErrorCode::UpgradePending) => {
            "run `pacsvault status` to see which nodes still run an older version"
        }
        (
            _,
            ErrorCode::InsufficientRedundancy
            | ErrorCode::NoWritableVolumes
            | ErrorCode::NodesUnresponsive,
        ) => {
            "nothing was stored; run `pacsvault status` to see which nodes and volumes are \
             unavailable"
        }
        (_, ErrorCode::FileChanged) => {
            "store the file again after the program that is writing it has finished"
        }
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
        let failure = Failure::from(RequestError::new(
            Class::Unknown,
            ErrorCode::UnknownOutcome,
            "no reply\nin time",
        ));
        assert_eq!(failure.exit, ExitStatus::Unknown);
        let text = failure.to_string();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "error[PV-UNKNOWN-OUTCOME]: no reply in time");
        assert!(lines[1].starts_with("  hint: run the same command again"));
        assert_eq!(lines.len(), 2);
    }

    #[test]
    fn missing_setting_is_a_usage_error() {
        let error =
            config::Config::try_from(config::Settings::default()).expect_err("nothing is set");
        assert_eq!(Failure::from(error).exit, ExitStatus::Usage);
    }
}
