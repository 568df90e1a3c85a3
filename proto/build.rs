//! Compiles `pacsvault/v1/*.proto` without a `protoc` binary and keeps the descriptor set for gRPC reflection.

use std::{env, error::Error, fs, path::PathBuf};

use prost::Message;

/// The root files of `pacsvault.v1`. Their imports are compiled automatically.
const FILES: [&str; 5] = [
    "pacsvault/v1/governance.proto",
    "pacsvault/v1/archive.proto",
    "pacsvault/v1/admin.proto",
    "pacsvault/v1/internal.proto",
    "pacsvault/v1/records.proto",
];
/// Messages that people edit as TOML, or read in a backup.
const EDITED: [&str; 9] = [
    "Policy",
    "Oidc",
    "Grant",
    "AccessKey",
    "BucketGrant",
    "TenantPolicy",
    "RetentionRule",
    "JobReport",
    "JobReportRecord",
];
/// Their optional fields that are omitted from JSON, and therefore from audit records, while they are unset.
const OMITTED_IF_UNSET: &[&str] =
    &["TenantPolicy.max_trash_bytes", "TenantPolicy.cold_after_s", "TenantPolicy.cold_profile"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=pacsvault");
    let descriptors = protox::compile(FILES, ["."])?;
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out_dir.join("descriptors.bin"), descriptors.encode_to_vec())?;
    let services = env::var_os("CARGO_FEATURE_SERVICES").is_some();
    // Payloads stay `Bytes` from socket to disk; only that field type lets prost hand over a slice without a copy.
    let builder = tonic_prost_build::configure().bytes(".").emit_rerun_if_changed(false);
    let as_toml = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default, deny_unknown_fields)]";
    let builder = EDITED.iter().fold(builder, |it, name| it.type_attribute(format!(".pacsvault.v1.{name}"), as_toml));
    // In TOML, `key = []` would conflict with a `[[key]]` table that the user adds later.
    let unless_empty = "#[serde(skip_serializing_if = \"Vec::is_empty\")]";
    let lists = ["Policy.tenants", "Policy.access_keys", "TenantPolicy.retention_rules"];
    let builder = lists.iter().fold(builder, |it, field| it.field_attribute(field, unless_empty));
    let unless_unset = "#[serde(skip_serializing_if = \"Option::is_none\")]";
    let builder = OMITTED_IF_UNSET.iter().fold(builder, |it, field| it.field_attribute(field, unless_unset));
    builder.build_client(services).build_server(services).compile_fds(descriptors)?;
    Ok(())
}
