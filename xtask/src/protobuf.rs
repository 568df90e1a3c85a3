//! Detects breaking changes to the protobuf schema, which defines both the RPCs and the stored
//! records.
//!
//! `buf breaking` compares the schema with a committed descriptor set, so the check needs neither
//! the Git history nor a network. `cargo xtask fix` deliberately does not update that baseline,
//! because doing so would accept every breaking change.

use std::path::Path;

use anyhow::{Context, ensure};

use crate::{prerequisites, tools};

/// The descriptor set, relative to the directory of the schema.
const BASELINE: &str = "baseline.binpb";

/// Fails if `proto/` is incompatible with its baselines, or if the public API violates a lint rule.
pub fn check() -> anyhow::Result<()> {
    if prerequisites::BUF.provide_or_skip("the check for breaking protobuf changes")? {
        compare_with_baseline(&tools::root().join("proto"))?;
        let public_dir = tools::root().join("proto/api");
        compare_with_baseline(&public_dir)?;
        tools::run(tools::command("buf").arg("lint").current_dir(public_dir))?;
        println!("protobuf: no breaking changes");
    }
    Ok(())
}

fn compare_with_baseline(schema_dir: &Path) -> anyhow::Result<()> {
    let output = tools::command("buf")
        .args(["breaking", "--against", BASELINE])
        .current_dir(schema_dir)
        .output()
        .context("cannot run buf")?;
    ensure!(
        output.status.success(),
        "the comparison of the protobuf schema with proto/{BASELINE} failed:\n{}{}\
         Add a new field or RPC instead of changing an existing one. See \"Compatibility\" in \
         CONTRIBUTING.md.",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const SCHEMA: &str = r#"
        syntax = "proto3";
        package example.v1;
        message Shard { uint64 size = 1; }
        enum State { UNKNOWN = 0; UP = 1; }
        service Shards { rpc Get(Shard) returns (Shard); }
    "#;

    /// Replaces text in `SCHEMA`, and compares the result with the original under the project's
    /// rules.
    fn check_edit(old: &str, new: &str) -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let schema_dir = directory.path();
        let rules = tools::root().join("proto/buf.yaml");
        fs::copy(rules, schema_dir.join("buf.yaml"))?;
        let file = schema_dir.join("example.proto");
        fs::write(&file, SCHEMA)?;
        tools::output(
            tools::command("buf")
                .args(["build", "--output", BASELINE])
                .current_dir(schema_dir),
        )?;
        fs::write(&file, SCHEMA.replace(old, new))?;
        compare_with_baseline(schema_dir)
    }

    #[test]
    fn added_field_is_accepted() -> anyhow::Result<()> {
        check_edit("size = 1;", "size = 1; string name = 2;")
    }

    #[test]
    fn breaking_changes_are_rejected() {
        for (old, new, expected) in [
            ("size = 1", "size = 2", "was deleted"),
            ("uint64", "string", "changed type"),
            ("size", "length", "changed name"),
            ("UP = 1;", "", "enum value"),
            ("rpc Get", "rpc Read", "RPC \"Get\""),
        ] {
            let error = check_edit(old, new).expect_err(old).to_string();
            assert!(error.contains(expected), "{old}: {error}");
        }
    }
}
