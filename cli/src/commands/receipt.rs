//! The `receipt` commands, which show, verify and download storage receipts.

use std::{
    fs,
    path::{Path, PathBuf},
};

use pacsvault_cli_args::Receipt;
use pacsvault_client::receipt as proof;
use pacsvault_files::Taken;
use pacsvault_model::{ids::VersionNumber, receipt::Receipt as Promise};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_transfer::{FILE_MODE, download::check_replaceable};
use pacsvault_view::json;
use serde_json::json;

use crate::{
    context::Context,
    failure::Failure,
    output::{counted, failures, path_text, remark, size_text, time_text},
    resolve::object::parse_key,
};

/// Shows, proves, fetches.
pub async fn run(context: &Context, command: Receipt) -> Result<(), Failure> {
    match command {
        Receipt::Show { file } => {
            let (_, receipt) = proof::decode_unverified(&read_file(&file)?)?;
            context.out.either(&json::receipt(&receipt), || words(&receipt));
            if !context.out.json {
                remark(format!(
                    "note: the signature was not checked; to verify it, run `pacsvault receipt verify {} --ca ca.pem`",
                    path_text(&file)
                ));
            }
            Ok(())
        }
        Receipt::Verify { files } => verify(context, &files),
        Receipt::Get { object, number, out } => {
            let client = context.connect()?;
            let key = parse_key(&object, &client.config().tenant)?;
            let sealed = client.lookup(&key, number.map(VersionNumber)).await?;
            check_replaceable(&out)?;
            let (receipt, signed) = client.verification().issue_receipt(&sealed).await?;
            pacsvault_files::write(&out, &signed, FILE_MODE, Taken::Replace)
                .map_err(|error| Failure::file("write", &out, &error))?;
            let (mut value, out) = (json::receipt(&receipt), path_text(&out));
            value["receipt"] = json!(out);
            context
                .out
                .either(&value, || format!("Saved the receipt for {} v{} to {out}", receipt.key, receipt.version));
            Ok(())
        }
    }
}

fn verify(context: &Context, files: &[PathBuf]) -> Result<(), Failure> {
    let ca = context.settings()?.ca;
    let ca = ca.ok_or_else(|| {
        Failure::usage("cannot verify a receipt without the cluster's CA certificate; specify it with --ca FILE")
    })?;
    let ca_pem = fs::read_to_string(&ca).map_err(|error| Failure::file("read", &ca, &error))?;
    if let [file] = files {
        return verify_one(context, file, &ca_pem, words);
    }
    let mut refused = 0_u64;
    for file in files {
        let line = |receipt: &Promise| {
            let survives = failures(&receipt.durability).join("; ");
            format!("  {} v{}, failures tolerated: {survives}", receipt.key, receipt.version)
        };
        let Err(failure) = verify_one(context, file, &ca_pem, line) else { continue };
        refused += 1;
        if context.out.json {
            let mut value = failure.value();
            value["receipt"] = json!(path_text(file));
            context.out.value(&value);
        } else {
            remark(format!("{}: {failure}", path_text(file)));
        }
    }
    if refused == 0 {
        return Ok(());
    }
    let text = format!("verification failed for {refused} of {}", counted(files.len(), "receipt"));
    Err(Failure::failed(ErrorCode::InvalidReceipt, text).hint("see the errors listed above"))
}

fn verify_one(
    context: &Context,
    file: &Path,
    ca_pem: &str,
    words: impl FnOnce(&Promise) -> String,
) -> Result<(), Failure> {
    let (receipt, signer) = proof::verify(&read_file(file)?, ca_pem)?;
    let mut value = json::receipt(&receipt);
    value["verified"] = json!(true);
    value["signer"] = json!({"role": signer.role.as_str(), "name": signer.name});
    value["receipt"] = json!(path_text(file));
    context.out.either(&value, || {
        format!(
            "Receipt verified. It was signed by {} {} of this cluster at {}.\n{}",
            signer.role,
            signer.name,
            time_text(receipt.signed_at().0),
            words(&receipt)
        )
    });
    Ok(())
}

fn read_file(path: &Path) -> Result<Vec<u8>, Failure> {
    fs::read(path).map_err(|error| Failure::file("read", path, &error))
}

fn words(receipt: &Promise) -> String {
    let mut sites: Vec<(String, usize)> = Vec::new();
    for (_, site, _) in receipt.stripes.iter().flat_map(|stripe| &stripe.shards) {
        match sites.iter_mut().find(|(known, _)| known == site.as_str()) {
            Some((_, count)) => *count += 1,
            None => sites.push((site.to_string(), 1)),
        }
    }
    let sites: Vec<String> = sites.iter().map(|(site, count)| format!("{site} {count}")).collect();
    let degraded = if receipt.degraded { "  DEGRADED" } else { "" };
    let facts = [
        ("Key", receipt.key.to_string()),
        ("Version", receipt.version.to_string()),
        ("Size", format!("{} bytes ({})", receipt.size_bytes, size_text(receipt.size_bytes))),
        ("BLAKE3", receipt.digest.to_string()),
        ("Failures tolerated", format!("{}{degraded}", failures(&receipt.durability).join("; "))),
        (
            "Durability target",
            format!(
                "{} (profile {} v{}, {})",
                receipt.durability_target, receipt.profile, receipt.profile_version, receipt.code
            ),
        ),
        ("Shards by site", format!("{} in {}", sites.join(", "), counted(receipt.stripes.len(), "stripe"))),
        ("Committed", format!("{} (Raft term {}, index {})", time_text(receipt.time.0), receipt.term, receipt.index)),
        ("Signed by", receipt.coordinator.clone()),
        ("Cluster", receipt.cluster.to_string()),
    ];
    let lines: Vec<String> = facts.iter().map(|(name, value)| format!("  {name:<19} {value}")).collect();
    lines.join("\n")
}
