//! Posts events with the signatures of the Standard Webhooks specification, version 1.0.0.
//!
//! Errors contain neither the URL, which can include a token, nor the body of the response.

use std::{fs, path::Path, time::Duration};

use aws_lc_rs::hmac;
use base64::{Engine, engine::general_purpose::STANDARD};
use pacsvault_client::feed::Event;
use pacsvault_runtime::wall_now;
use pacsvault_view::text::path_text;
use reqwest::header::CONTENT_TYPE;

use crate::{Error, config::WebhookConfig, error::DeliveryError};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const SECRET_PREFIX: &str = "whsec_";
const SECRET_BYTES_MIN: usize = 24;

pub(crate) struct Webhook {
    http: reqwest::Client,
    url: reqwest::Url,
    /// Each key signs every request, so that a secret can be replaced without an outage.
    keys: Vec<hmac::Key>,
}

impl Webhook {
    pub fn new(config: &WebhookConfig) -> Result<Self, String> {
        let keys = parse_secrets(&read(&config.secret_file)?).ok_or_else(|| {
            format!(
                "each line of {} must be `{SECRET_PREFIX}` followed by at least \
                 {SECRET_BYTES_MIN} random bytes in base64",
                path_text(&config.secret_file)
            )
        })?;
        let ca_pem = match &config.ca {
            Some(path) => read(path)?,
            None => pacsvault_runtime::http::system_ca_pem().unwrap_or_default(),
        };
        let url =
            pacsvault_runtime::http::parse_url(&config.url).map_err(|error| error.to_string())?;
        let http = pacsvault_runtime::http::build_client(&url, &ca_pem)
            .map_err(|error| error.to_string())?;
        Ok(Self { http, url, keys })
    }

    pub async fn post(&self, event: &Event) -> Result<(), DeliveryError> {
        let body = serde_json::to_string(event).map_err(Error::from)?;
        // Receivers reject old timestamps, so each attempt has its own. The ID stays the same.
        let timestamp_s = wall_now().0 / 1000;
        let signatures = sign(&self.keys, &event.cursor, timestamp_s, &body);
        let request = self
            .http
            .post(self.url.clone())
            .timeout(REQUEST_TIMEOUT)
            .header(CONTENT_TYPE, "application/json")
            .header("webhook-id", &event.cursor)
            .header("webhook-timestamp", timestamp_s)
            .header("webhook-signature", signatures)
            .body(body);
        let response = request
            .send()
            .await
            .map_err(pacsvault_runtime::http::Error::from)?;
        if response.status().is_success() {
            Ok(())
        } else {
            Err(DeliveryError::HttpStatus(response.status().as_u16()))
        }
    }
}

fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(|error| Error::file("read", path, error).to_string())
}

fn parse_secrets(text: &str) -> Option<Vec<hmac::Key>> {
    let mut keys = Vec::new();
    for line in text.split_whitespace() {
        let secret = STANDARD.decode(line.strip_prefix(SECRET_PREFIX)?).ok()?;
        if secret.len() < SECRET_BYTES_MIN {
            return None;
        }
        keys.push(hmac::Key::new(hmac::HMAC_SHA256, &secret));
    }
    (!keys.is_empty()).then_some(keys)
}

fn sign(keys: &[hmac::Key], id: &str, timestamp_s: u64, body: &str) -> String {
    let content = format!("{id}.{timestamp_s}.{body}");
    let signatures: Vec<String> = keys
        .iter()
        .map(|key| hmac::sign(key, content.as_bytes()))
        .map(|signature| format!("v1,{}", STANDARD.encode(signature)))
        .collect();
    signatures.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_weak_secret_is_rejected() {
        for text in ["\n", "whsec_", "whsec_c2hvcnQ=", "a-password"] {
            assert!(parse_secrets(text).is_none(), "{text}");
        }
    }
}
