//! Compiles the schema without a `protoc` binary and keeps the descriptor set for gRPC
//! reflection.

use std::{env, error::Error, fs, path::PathBuf};

use prost::Message;

/// The root files of the schema. Their imports are compiled automatically.
const FILES: [&str; 4] = [
    "pacsvault/admin/v1/services.proto",
    "pacsvault/internal/v1/storage.proto",
    "pacsvault/internal/v1/cluster.proto",
    "pacsvault/v1/records.proto",
];
/// Messages that are serialized with serde, because users edit them as TOML or read them in a
/// backup.
const SERDE_MESSAGES: [&str; 12] = [
    "Setting",
    "Policy",
    "Oidc",
    "Grant",
    "ReadLimit",
    "AccessKey",
    "BucketGrant",
    "TenantPolicy",
    "RetentionRule",
    "ColdRule",
    "JobReport",
    "JobReportRecord",
];
/// The optional fields of those messages that are omitted from JSON, and therefore from audit
/// records, while they are unset.
const OMITTED_IF_UNSET: &[&str] = &[
    "Oidc.audience",
    "TenantPolicy.max_trash_bytes",
    "TenantPolicy.cold_after_s",
    "TenantPolicy.cold_profile",
    "TenantPolicy.study_stable_after_s",
    "TenantPolicy.feed_retention_s",
    "TenantPolicy.max_sender_bytes_per_day",
    "TenantPolicy.soft_quota_bytes",
    "TenantPolicy.hard_quota_bytes",
];

/// The fields that are written with a unit, each with its name in TOML and JSON.
const FIELDS_WITH_UNITS: &[(&str, &str)] = &[
    ("Policy.max_staleness_s", "max_staleness"),
    ("Oidc.mfa_max_age_s", "mfa_max_age"),
    ("TenantPolicy.trash_retention_s", "trash_retention"),
    ("TenantPolicy.cold_after_s", "cold_after"),
    ("TenantPolicy.study_stable_after_s", "study_stable_after"),
    ("TenantPolicy.feed_retention_s", "feed_retention"),
    ("TenantPolicy.max_trash_bytes", "max_trash_size"),
    (
        "TenantPolicy.max_sender_bytes_per_day",
        "max_sender_size_per_day",
    ),
    ("TenantPolicy.soft_quota_bytes", "soft_quota"),
    ("TenantPolicy.hard_quota_bytes", "hard_quota"),
    ("ColdRule.after_s", "after"),
    ("ColdRule.older_than_s", "older_than"),
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=pacsvault");
    let descriptors = protox::compile(FILES, ["."])?;
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out_dir.join("descriptors.bin"), descriptors.encode_to_vec())?;
    let generate_services = env::var_os("CARGO_FEATURE_SERVICES").is_some();
    // Payloads stay in `Bytes` from the socket to the disk, because prost can decode only that
    // field type without copying.
    let builder = tonic_prost_build::configure()
        .bytes(".")
        .boxed(".pacsvault.v1.GovernanceCommand.kind.merge_journal")
        .emit_rerun_if_changed(false);
    let derive_serde =
        "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default, deny_unknown_fields)]";
    let builder = SERDE_MESSAGES.iter().fold(builder, |builder, name| {
        builder.type_attribute(format!(".pacsvault.v1.{name}"), derive_serde)
    });
    // In TOML, `key = []` would conflict with a `[[key]]` table that the user adds later.
    let skip_if_empty = "#[serde(skip_serializing_if = \"Vec::is_empty\")]";
    let lists = [
        "Policy.tenants",
        "Policy.access_keys",
        "Policy.read_limits",
        "TenantPolicy.retention_rules",
        "TenantPolicy.cold_rules",
    ];
    let builder = lists.iter().fold(builder, |builder, field| {
        builder.field_attribute(field, skip_if_empty)
    });
    let skip_if_unset = "#[serde(skip_serializing_if = \"Option::is_none\")]";
    let builder = OMITTED_IF_UNSET.iter().fold(builder, |builder, field| {
        builder.field_attribute(field, skip_if_unset)
    });
    let builder = FIELDS_WITH_UNITS
        .iter()
        .fold(builder, |builder, (field, name)| {
            let unit = if field.ends_with("_s") {
                "seconds"
            } else {
                "bytes"
            };
            let attribute = format!(
                "#[serde(rename = {name:?}, serialize_with = \"crate::units::serialize_{unit}\", \
                 deserialize_with = \"crate::units::deserialize_{unit}\")]"
            );
            builder.field_attribute(field, attribute)
        });
    builder
        .build_client(generate_services)
        .build_server(generate_services)
        .compile_fds(descriptors)?;
    Ok(())
}
