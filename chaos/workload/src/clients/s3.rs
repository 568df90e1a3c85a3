//! Uses S3 objects as registers with a compare-and-swap operation.
//!
//! The value is both the content of an object and part of its metadata, so that one HEAD request
//! returns it together with its ETag.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use opendal::{ErrorKind, HttpTransporter, Operator, services::S3};
use opendal_http_transport_reqwest::ReqwestTransport;

use super::within;
use crate::{config::Config, record::Outcome};

const KEY_COUNT: usize = 3;
const VALUE_METADATA: &str = "value";
/// The gateway accepts any region.
const REGION: &str = "us-east-1";

pub struct Bucket {
    operator: Operator,
    timeout: Duration,
}

pub struct Version {
    pub value: String,
    etag: String,
}

impl Bucket {
    pub fn new(config: &Config, endpoint: &str) -> Result<Self> {
        let credentials = config.s3.as_ref().context("the [s3] table is missing")?;
        // Plain HTTP must also work on a system that has no trust store.
        let builder = || reqwest::Client::builder().no_proxy();
        let client = builder()
            .build()
            .or_else(|_| builder().tls_certs_only([]).build())?;
        HttpTransporter::install_default(ReqwestTransport::new(client));
        let service = S3::default()
            .endpoint(endpoint)
            .region(REGION)
            .bucket(&credentials.bucket)
            .access_key_id(&credentials.access_key_id)
            .secret_access_key(&credentials.secret_access_key)
            .disable_config_load()
            .disable_ec2_metadata();
        Ok(Self {
            operator: Operator::new(service)?,
            timeout: config.timeout,
        })
    }

    pub async fn get(&self, key: &str) -> Result<Option<String>> {
        let result = within(self.timeout, self.operator.read(key)).await?;
        let content = tolerate(ErrorKind::NotFound, result)?;
        Ok(content.map(|content| String::from_utf8_lossy(&content.to_bytes()).into_owned()))
    }

    pub async fn head(&self, key: &str) -> Result<Option<Version>> {
        let result = within(self.timeout, self.operator.stat(key)).await?;
        let Some(object) = tolerate(ErrorKind::NotFound, result)? else {
            return Ok(None);
        };
        let value = object
            .user_metadata()
            .and_then(|entries| entries.get(VALUE_METADATA));
        Ok(Some(Version {
            value: value.unwrap_or_default().to_owned(),
            etag: object.etag().context("the object has no ETag")?.to_owned(),
        }))
    }

    /// Replaces `expected`, or creates the object if that is `None`.
    pub async fn put(&self, key: &str, expected: Option<&Version>, value: &str) -> Result<Outcome> {
        let write = self.operator.write_with(key, value.to_owned());
        let write = write.user_metadata([(VALUE_METADATA.to_owned(), value.to_owned())]);
        let write = match expected {
            Some(version) => write.if_match(&version.etag),
            None => write.if_not_exists(true),
        };
        let result = within(self.timeout, write.into_future()).await?;
        let written = tolerate(ErrorKind::ConditionNotMatch, result)?;
        Ok(written.map_or(Outcome::Refused, |_| Outcome::Ok))
    }
}

/// Returns the keys for which the sites of a test compete.
pub fn keys(test_id: &str) -> [String; KEY_COUNT] {
    std::array::from_fn(|number| format!("workload-{test_id}/{number}"))
}

fn tolerate<T>(kind: ErrorKind, result: opendal::Result<T>) -> Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == kind => Ok(None),
        // The full text of the error includes every response header.
        Err(error) => {
            let summary = format!("{}: {}", error.kind(), error.message());
            match anyhow::Chain::new(&error).skip(1).last() {
                Some(cause) => bail!("{summary}: {cause}"),
                None => bail!(summary),
            }
        }
    }
}
