//! Searches for studies by DICOM attributes and prints their attributes.
//!
//! Run `cargo run -p pacsvault-client --example search_studies -- CONFIG [KEYWORD=VALUE]...`, for
//! example with `'PatientName=DOE*'`. `CONFIG` is a client configuration file. For a development
//! cluster, use the `config` path from `pacsvault dev info --json`.

use std::{env, path::Path};

use anyhow::{Context, Result, bail};
use pacsvault_client::{Attribute, Client, Config, Find, FindLevel, Freshness, Settings, dicom};

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [config_path, filters @ ..] = arguments.as_slice() else {
        bail!("usage: search_studies CONFIG [KEYWORD=VALUE]...")
    };
    let config = Config::try_from(Settings::from_file(Path::new(config_path))?)?;
    let client = Client::connect(config)?;

    let studies = search_studies(&client, filters).await?;
    for attributes in &studies {
        for attribute in attributes {
            println!("{}: {}", dicom::keyword(attribute.tag), attribute.value);
        }
        println!();
    }
    println!("Found {} studies", studies.len());
    Ok(())
}

/// Returns the attributes of each study that matches all `filters`, which have the form
/// `KEYWORD=VALUE`.
pub async fn search_studies(client: &Client, filters: &[String]) -> Result<Vec<Vec<Attribute>>> {
    let mut query = Find {
        tenant: client.config().tenant.clone(),
        level: FindLevel::Study,
        filters: filters
            .iter()
            .map(|filter| parse_filter(filter))
            .collect::<Result<_>>()?,
        fuzzy: false,
        order: None,
        skip_rows: 0,
        page_token: Vec::new(),
        page_size: 100,
        count: false,
        freshness: Freshness::Linearizable,
    };
    let mut studies = Vec::new();
    loop {
        let page = client.search(query.clone()).await?;
        studies.extend(page.rows);
        // A page can be short or empty. Only an empty token marks the end of the results.
        if page.next_page_token.is_empty() {
            return Ok(studies);
        }
        query.page_token = page.next_page_token;
    }
}

fn parse_filter(filter: &str) -> Result<Attribute> {
    let (keyword, value) = filter
        .split_once('=')
        .context("a filter must have the form KEYWORD=VALUE")?;
    let attribute = dicom::lookup_searchable_by_name(keyword)
        .with_context(|| format!("{keyword} is not searchable"))?;
    Ok(Attribute {
        tag: attribute.tag,
        value: value.to_owned(),
    })
}
