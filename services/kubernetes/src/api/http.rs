//! Access to the API server with the service account of the pod.
//!
//! # Invariants
//!
//! - The token and the CA certificate are read for every request, because the kubelet rotates them.
//! - Every request uses a new connection, so a failed API server delays only one request.
//! - Requests use no proxy and follow no redirects.

use std::{env, fs, path::PathBuf, sync::Arc, time::Duration};

use reqwest::{Client, Method, Url, header::CONTENT_TYPE, redirect};
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use serde_json::Value;

use super::{Api, Error, Kind, name_of};

const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Kubernetes records the first part as the manager of the fields that a request changes.
const USER_AGENT: &str = concat!("pacsvault-controller/", env!("CARGO_PKG_VERSION"));

/// The API server of the Kubernetes cluster in which this process runs.
#[derive(Debug, Clone)]
pub struct HttpApi {
    server: Url,
    account_dir: PathBuf,
    namespace: String,
}

impl HttpApi {
    /// Finds the API server in the environment of the pod, without using DNS.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Environment`] outside a pod that has a service account token.
    pub fn in_cluster() -> Result<Self, Error> {
        let variable = |name: &str| {
            env::var(name).map_err(|_| Error::Environment(format!("{name} is not set")))
        };
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let server = if host.contains(':') {
            format!("https://[{host}]:{port}")
        } else {
            format!("https://{host}:{port}")
        };
        Self::new(&server, SERVICE_ACCOUNT_DIR.into())
    }

    fn new(server: &str, account_dir: PathBuf) -> Result<Self, Error> {
        let server = Url::parse(server)
            .map_err(|error| Error::Environment(format!("invalid address {server}: {error}")))?;
        let mut api = Self {
            server,
            account_dir,
            namespace: String::new(),
        };
        api.namespace = api.read_account_file("namespace")?;
        Ok(api)
    }

    fn read_account_file(&self, name: &str) -> Result<String, Error> {
        let path = self.account_dir.join(name);
        let text = fs::read_to_string(&path).map_err(|error| {
            Error::Environment(format!("cannot read {}: {error}", path.display()))
        })?;
        Ok(text.trim().to_owned())
    }

    fn build_client(&self) -> Result<Client, Error> {
        let ca_pem = self.read_account_file("ca.crt")?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(
            CertificateDer::pem_slice_iter(ca_pem.as_bytes()).filter_map(Result::ok),
        );
        let tls = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| Error::Environment(format!("cannot configure TLS: {error}")))?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Client::builder()
            .tls_backend_preconfigured(tls)
            .redirect(redirect::Policy::none())
            .no_proxy()
            .timeout(REQUEST_TIMEOUT)
            .user_agent(USER_AGENT)
            .build()
            .map_err(|error| Error::Environment(describe(error)))
    }

    fn url(&self, kind: Kind, name: Option<&str>) -> Url {
        let collection = kind.collection_path(&self.namespace);
        let mut url = self.server.clone();
        match name {
            Some(name) => url.set_path(&format!("{collection}/{name}")),
            None => url.set_path(&collection),
        }
        url
    }

    async fn send(&self, method: Method, url: Url, body: Option<&Value>) -> Result<Value, Error> {
        let request = format!("{method} {}", url.path());
        let failed = |reason: String| Error::Transport {
            request: request.clone(),
            reason,
        };
        let content_type = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let token = self.read_account_file("token")?;
        let mut builder = self.build_client()?.request(method, url).bearer_auth(token);
        if let Some(body) = body {
            builder = builder
                .header(CONTENT_TYPE, content_type)
                .body(body.to_string());
        }
        let mut response = builder.send().await.map_err(describe).map_err(failed)?;
        let mut bytes = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(describe).map_err(failed)? {
            if bytes.len() + chunk.len() > RESPONSE_BYTES_MAX {
                return Err(failed(format!(
                    "the response is larger than {RESPONSE_BYTES_MAX} bytes"
                )));
            }
            bytes.extend_from_slice(&chunk);
        }
        let status = response.status();
        let Ok(object @ Value::Object(_)) = serde_json::from_slice::<Value>(&bytes) else {
            return Err(failed(format!(
                "the response ({status}) is not a JSON object"
            )));
        };
        if status.is_success() {
            return Ok(object);
        }
        Err(Error::Rejected {
            request,
            status: status.as_u16(),
            message: object["message"].as_str().unwrap_or_default().to_owned(),
        })
    }
}

impl Api for HttpApi {
    fn namespace(&self) -> &str {
        &self.namespace
    }

    async fn get(&self, kind: Kind, name: &str) -> Result<Option<Value>, Error> {
        match self
            .send(Method::GET, self.url(kind, Some(name)), None)
            .await
        {
            Err(error) if error.is_not_found() => Ok(None),
            result => result.map(Some),
        }
    }

    async fn list(&self, kind: Kind, selector: &str) -> Result<Vec<Value>, Error> {
        let mut url = self.url(kind, None);
        url.query_pairs_mut().append_pair("labelSelector", selector);
        let mut list = self.send(Method::GET, url, None).await?;
        let items = list["items"].as_array_mut();
        Ok(items.map(std::mem::take).unwrap_or_default())
    }

    async fn create(&self, kind: Kind, object: &Value) -> Result<Value, Error> {
        let url = self.url(kind, None);
        self.send(Method::POST, url, Some(object)).await
    }

    async fn replace(&self, kind: Kind, object: &Value) -> Result<Value, Error> {
        let url = self.url(kind, Some(name_of(object)));
        self.send(Method::PUT, url, Some(object)).await
    }

    async fn patch(&self, kind: Kind, name: &str, patch: &Value) -> Result<Value, Error> {
        let url = self.url(kind, Some(name));
        self.send(Method::PATCH, url, Some(patch)).await
    }

    async fn delete(&self, kind: Kind, name: &str, options: &Value) -> Result<(), Error> {
        let url = self.url(kind, Some(name));
        match self.send(Method::DELETE, url, Some(options)).await {
            Err(error) if error.is_not_found() => Ok(()),
            result => result.map(drop),
        }
    }
}

/// Formats an error with its causes, but without the URL of the request.
fn describe(error: reqwest::Error) -> String {
    pacsvault_runtime::http::cause_chain(&error.without_url())
}

#[cfg(test)]
mod tests {
    use axum::{
        Router,
        http::{HeaderMap, StatusCode, Uri},
    };
    use serde_json::json;
    use tempfile::TempDir;
    use tokio::net::TcpListener;

    use super::*;

    /// Echoes the token, with the status that is given as the name of the object.
    async fn respond(uri: Uri, headers: HeaderMap) -> (StatusCode, String) {
        let name = uri
            .path()
            .trim_start_matches("/api/v1/namespaces/imaging/secrets/");
        let token = headers["authorization"]
            .to_str()
            .expect("the token is text");
        let status = name.parse().expect("the name is a status");
        (status, json!({"token": token}).to_string())
    }

    async fn start_server() -> (HttpApi, TempDir) {
        let dir = tempfile::tempdir().expect("a directory is created");
        for (name, text) in [("namespace", "imaging"), ("token", "old"), ("ca.crt", "")] {
            fs::write(dir.path().join(name), text).expect("the file is written");
        }
        let listener = TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port is free");
        let address = listener.local_addr().expect("the listener is bound");
        tokio::spawn(axum::serve(listener, Router::new().fallback(respond)).into_future());
        let api = HttpApi::new(&format!("http://{address}"), dir.path().to_owned());
        (api.expect("the account is complete"), dir)
    }

    #[tokio::test]
    async fn rotated_token_is_used() {
        let (api, dir) = start_server().await;
        for token in ["first", "second"] {
            fs::write(dir.path().join("token"), token).expect("the file is written");
            let object = api
                .get(Kind::Secret, "200")
                .await
                .expect("the server responds");
            assert_eq!(object, Some(json!({"token": format!("Bearer {token}")})));
        }
    }

    #[tokio::test]
    async fn only_not_found_means_that_an_object_is_absent() {
        let (api, _dir) = start_server().await;
        assert!(matches!(api.get(Kind::Secret, "404").await, Ok(None)));
        for status in ["401", "403", "500"] {
            assert!(api.get(Kind::Secret, status).await.is_err(), "{status}");
        }
    }
}
