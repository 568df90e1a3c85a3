//! A minimal client for the Kubernetes API of one namespace.
//!
//! Objects are untyped JSON, so that an update preserves the fields that this crate does not know.

#[cfg(test)]
pub(crate) mod fake;
mod http;

use serde_json::Value;

pub use self::http::HttpApi;

/// The container of a node's pod that generates its key.
pub(crate) const INIT_CONTAINER: &str = "create-key";
const NOT_FOUND: u16 = 404;
const CONFLICT: u16 = 409;

/// A type of namespaced object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    ConfigMap,
    PersistentVolumeClaim,
    Pod,
    Secret,
    StatefulSet,
}

impl Kind {
    fn collection_path(self, namespace: &str) -> String {
        let (group, resource) = match self {
            Self::ConfigMap => ("api/v1", "configmaps"),
            Self::PersistentVolumeClaim => ("api/v1", "persistentvolumeclaims"),
            Self::Pod => ("api/v1", "pods"),
            Self::Secret => ("api/v1", "secrets"),
            Self::StatefulSet => ("apis/apps/v1", "statefulsets"),
        };
        format!("/{group}/namespaces/{namespace}/{resource}")
    }
}

/// The reason why a request to the API server failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The address of the API server or the credentials of the service account are unusable.
    #[error(
        "cannot use the Kubernetes API: {0}; run this command in the pod of pacsvault-controller"
    )]
    Environment(String),
    /// No valid response arrived. A change may still have taken effect.
    #[error(
        "Kubernetes request {request} failed: {reason}; check that the API server is running and \
         that the NetworkPolicies allow access to it"
    )]
    Transport { request: String, reason: String },
    /// The API server responded with an error.
    #[error("Kubernetes rejected {request} with status {status}: {message}")]
    Rejected {
        request: String,
        status: u16,
        message: String,
    },
}

impl Error {
    /// Returns whether another client created or changed the object first.
    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Rejected { status, .. } if *status == CONFLICT)
    }

    fn is_not_found(&self) -> bool {
        matches!(self, Self::Rejected { status, .. } if *status == NOT_FOUND)
    }
}

/// The operations on objects. Each one has a time limit and is not retried.
#[expect(async_fn_in_trait, reason = "the controller runs in a single task")]
pub trait Api {
    /// Returns the namespace to which all operations apply.
    fn namespace(&self) -> &str;

    /// Returns the latest version of an object, or `None` if it does not exist.
    async fn get(&self, kind: Kind, name: &str) -> Result<Option<Value>, Error>;

    /// Returns the objects that match a label selector.
    async fn list(&self, kind: Kind, selector: &str) -> Result<Vec<Value>, Error>;

    /// Creates an object. Fails with a conflict if it exists.
    async fn create(&self, kind: Kind, object: &Value) -> Result<Value, Error>;

    /// Replaces an object. Fails with a conflict if its `metadata.resourceVersion` is outdated.
    async fn replace(&self, kind: Kind, object: &Value) -> Result<Value, Error>;

    /// Applies a JSON merge patch (RFC 7386). Fails with a conflict if the patch contains an
    /// outdated `metadata.resourceVersion`.
    async fn patch(&self, kind: Kind, name: &str, patch: &Value) -> Result<Value, Error>;

    /// Deletes an object with the given `DeleteOptions`. Succeeds if it does not exist.
    async fn delete(&self, kind: Kind, name: &str, options: &Value) -> Result<(), Error>;

    /// Replaces an object that was read from the API server, and creates any other object.
    async fn save(&self, kind: Kind, object: &Value) -> Result<Value, Error> {
        if object["metadata"]["resourceVersion"].is_string() {
            self.replace(kind, object).await
        } else {
            self.create(kind, object).await
        }
    }
}

/// Returns the name of an object.
pub fn name_of(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}
