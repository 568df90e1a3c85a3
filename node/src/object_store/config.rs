//! The `[object_store]` table of the node's configuration. Validation reads no file and sends no
//! request.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use pacsvault_model::units::{DurationValue, SizeValue};
use pacsvault_object_volume::Options;
use serde::Deserialize;

/// The storage classes whose objects cannot be read without a restore request.
const ARCHIVE_CLASSES: [&str; 5] = [
    "GLACIER",
    "DEEP_ARCHIVE",
    "ARCHIVE",
    "COLD_ARCHIVE",
    "DEEP_COLD_ARCHIVE",
];
const CAPACITY_BYTES_MIN: u64 = 64 << 20;
const DURATION_MIN: Duration = Duration::from_millis(100);

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawObjectStore {
    endpoint: String,
    bucket: String,
    region: Option<String>,
    #[serde(default)]
    prefix: String,
    access_key_id_file: Option<PathBuf>,
    secret_access_key_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    storage_class: Option<String>,
    capacity: SizeValue,
    scrub_egress_per_day: Option<SizeValue>,
    repair_egress_per_day: Option<SizeValue>,
    check_interval: Option<DurationValue>,
    list_interval: Option<DurationValue>,
    request_timeout: Option<DurationValue>,
}

/// The files that contain an access key.
#[derive(Debug, Clone)]
pub struct CredentialFiles {
    pub access_key_id: PathBuf,
    pub secret_access_key: PathBuf,
}

/// The validated settings of a volume in object storage.
#[derive(Debug, Clone)]
pub struct ObjectStoreConfig {
    pub endpoint: String,
    pub region: String,
    /// The prefix of the object names, without a slash at either end.
    pub prefix: String,
    /// If `None`, the credentials come from the environment or the instance role.
    pub credentials: Option<CredentialFiles>,
    /// If `None`, the key is derived from the keyring.
    pub key_file: Option<PathBuf>,
    pub storage_class: Option<String>,
    pub options: Options,
}

impl ObjectStoreConfig {
    /// Identifies the volume. It omits the endpoint, which can change while the bucket stays the same.
    pub fn location(&self) -> String {
        format!("s3://{}/{}", self.options.bucket, self.prefix)
    }
}

impl RawObjectStore {
    /// Validates the table, and resolves relative paths against `config_dir`.
    pub(crate) fn validate(self, config_dir: &Path) -> Result<ObjectStoreConfig, String> {
        let authority = ["https://", "http://"]
            .iter()
            .find_map(|scheme| self.endpoint.strip_prefix(scheme));
        if authority
            .is_none_or(|authority| authority.is_empty() || authority.contains(['@', '?', ' ']))
        {
            return Err(
                "endpoint must be a URL without credentials, such as https://s3.example.com"
                    .to_owned(),
            );
        }
        let is_plain =
            |character: char| character.is_ascii_alphanumeric() || "._-".contains(character);
        let is_name = |name: &str| name.chars().all(is_plain) && !name.trim_matches('.').is_empty();
        let prefix = self.prefix.trim_matches('/');
        if !is_name(&self.bucket) || !(prefix.is_empty() || prefix.split('/').all(is_name)) {
            return Err(
                "bucket and prefix can contain only letters, digits, '.', '_' and '-', and \
                        the parts of a prefix are separated by '/'"
                    .to_owned(),
            );
        }
        if let Some(class) = &self.storage_class
            && ARCHIVE_CLASSES.contains(&class.to_ascii_uppercase().as_str())
        {
            return Err(format!(
                "storage class {class} is not supported, because its objects need a restore \
                 request; use a class with immediate access, such as STANDARD_IA or GLACIER_IR"
            ));
        }
        let credentials = match (self.access_key_id_file, self.secret_access_key_file) {
            (Some(access_key_id), Some(secret_access_key)) => Some(CredentialFiles {
                access_key_id: config_dir.join(access_key_id),
                secret_access_key: config_dir.join(secret_access_key),
            }),
            (None, None) => None,
            (Some(_), None) | (None, Some(_)) => {
                return Err(
                    "set both access_key_id_file and secret_access_key_file, or neither".to_owned(),
                );
            }
        };
        let default = Options::new(self.bucket, self.capacity.0);
        let size_or = |value: Option<SizeValue>, default| value.map_or(default, |size| size.0);
        let duration_or =
            |value: Option<DurationValue>, default| value.map_or(default, |duration| duration.0);
        let options = Options {
            scrub_egress_bytes_per_day: size_or(
                self.scrub_egress_per_day,
                default.scrub_egress_bytes_per_day,
            ),
            repair_egress_bytes_per_day: size_or(
                self.repair_egress_per_day,
                default.repair_egress_bytes_per_day,
            ),
            check_interval: duration_or(self.check_interval, default.check_interval),
            list_interval: duration_or(self.list_interval, default.list_interval),
            request_timeout: duration_or(self.request_timeout, default.request_timeout),
            ..default
        };
        if options.capacity_bytes < CAPACITY_BYTES_MIN {
            return Err("capacity must be at least 64MiB".to_owned());
        }
        if options
            .check_interval
            .min(options.list_interval)
            .min(options.request_timeout)
            < DURATION_MIN
        {
            return Err(
                "check_interval, list_interval and request_timeout must be at least 100ms"
                    .to_owned(),
            );
        }
        Ok(ObjectStoreConfig {
            endpoint: self.endpoint,
            region: self.region.unwrap_or_else(|| "us-east-1".to_owned()),
            prefix: prefix.to_owned(),
            credentials,
            key_file: self.key_file.map(|path| config_dir.join(path)),
            storage_class: self.storage_class,
            options,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusable_settings_are_rejected_with_a_reason() {
        let validate = |extra: &str| {
            let text = format!(
                "endpoint = 'https://s3.example.com'\nbucket = 'archive'\ncapacity = '1TB'\n{extra}"
            );
            let raw: RawObjectStore = toml::from_str(&text).expect("valid TOML");
            raw.validate(Path::new("/etc"))
                .map(|config| config.location())
        };
        assert_eq!(
            validate("prefix = '/a/b/'\nstorage_class = 'GLACIER_IR'"),
            Ok("s3://archive/a/b".to_owned())
        );
        for (extra, expected) in [
            ("storage_class = 'glacier'", "restore request"),
            ("storage_class = 'DEEP_ARCHIVE'", "restore request"),
            ("prefix = 'a/../b'", "only letters"),
            ("access_key_id_file = 'id'", "or neither"),
            ("check_interval = '1ms'", "at least 100ms"),
        ] {
            let reason = validate(extra).expect_err(extra);
            assert!(reason.contains(expected), "{reason}");
        }
    }
}
