//! Runs the examples of the Rust client against `pacsvault dev`.
//!
//! The test runner does not build example binaries, so the examples are compiled as modules of this
//! test.

#[allow(dead_code, reason = "the example's `main` is not called")]
#[path = "../../../client/examples/read_study.rs"]
mod read_study;
#[allow(dead_code, reason = "the example's `main` is not called")]
#[path = "../../../client/examples/search_studies.rs"]
mod search_studies;
#[allow(dead_code, reason = "the example's `main` is not called")]
#[path = "../../../client/examples/store_file.rs"]
mod store_file;

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use pacsvault_client::{Client, Config, Settings};
use pacsvault_harness::{DEV_PORT_COUNT, DevCluster, free_ports};
use pacsvault_testkit::cluster::bin_dir;

/// Stores the files in `input`, finds their study, and checks that reading it into `output` returns
/// the same bytes.
async fn run_examples(config_path: &Path, input: &Path, output: &Path) -> Result<()> {
    let client = Client::connect(Config::try_from(Settings::from_file(config_path)?)?)?;
    let mut stored_files = Vec::new();
    for entry in fs::read_dir(input)? {
        let path = entry?.path();
        let receipt = store_file::store_file(&client, &path).await?;
        stored_files.push((path, receipt.key));
    }
    let (_, first_key) = stored_files.first().context("no files were generated")?;
    let study = first_key.study().context("the key has no study")?;

    let studies =
        search_studies::search_studies(&client, &[format!("StudyInstanceUID={study}")]).await?;
    ensure!(
        studies.len() == 1,
        "the search returned {} studies instead of 1",
        studies.len()
    );

    let count = read_study::read_study(&client, study.clone(), output).await?;
    ensure!(
        count == stored_files.len(),
        "{count} of {} instances were read",
        stored_files.len()
    );
    for (original, key) in &stored_files {
        let series = key.series().context("the key has no series")?;
        let instance = key.instance().context("the key has no instance")?;
        let copy = output.join(format!("{series}/{instance}.dcm"));
        ensure!(
            fs::read(&copy)? == fs::read(original)?,
            "{} differs from the stored file",
            copy.display()
        );
    }
    Ok(())
}

#[test]
fn examples_work_against_dev_cluster() -> Result<()> {
    let home = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let base_port = free_ports(DEV_PORT_COUNT)?[0].to_string();
    let cluster = DevCluster::start(
        &bin_dir()?.join("pacsvault"),
        home.path(),
        &["--base-port", &base_port],
    )?;
    let runtime = tokio::runtime::Runtime::new()?;

    // The operator configuration writes through a node, and the gateway configuration writes shards
    // directly.
    for (config_field, seed) in [("config", "1"), ("gateway_client_config", "2")] {
        let config_path = cluster.info[config_field]
            .as_str()
            .context("no client configuration")?;
        let input = format!("study-{seed}");
        cluster.run(&[
            "study", "generate", &input, "--slices", "3", "--frames", "0", "--seed", seed,
        ])?;
        let output = home.path().join(format!("copy-{seed}"));
        runtime
            .block_on(run_examples(
                Path::new(config_path),
                &home.path().join(input),
                &output,
            ))
            .with_context(|| format!("with {config_field}"))?;
    }
    Ok(())
}
