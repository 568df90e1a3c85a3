//! The `receipt` commands, which show, verify and download storage receipts.

use std::{
    fs,
    path::{Path, PathBuf},
};

use pacsvault_cli_args::Receipt;
use pacsvault_client::receipt as signed_receipt;
use pacsvault_model::{
    ids::VersionNumber,
    receipt::{Receipt as StorageReceipt, single_provider_text},
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::files::IfExists;
use pacsvault_security::Identity;
use pacsvault_transfer::{FILE_MODE, download::check_replaceable};
use pacsvault_view::json;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Report, count_text, eprint_line, failures, path_text, size_text, time_text},
    resolve::object::parse_key,
};

pub async fn run(context: &Context, command: Receipt) -> Result<(), Failure> {
    match command {
        Receipt::Show { file } => {
            let (_, receipt) = signed_receipt::decode_unverified(&read_file(&file)?)?;
            context.out.print(&receipt);
            if !context.out.json {
                eprint_line(format!(
                    "note: the signature was not checked; to verify it, run `pacsvault object receipt \
                     verify {} --ca ca.pem`",
                    path_text(&file)
                ));
            }
            Ok(())
        }
        Receipt::Verify { files } => verify(context, &files),
        Receipt::Get {
            object,
            version_number: number,
            out,
        } => {
            let client = context.connect()?;
            let key = parse_key(&object, &client.config().tenant)?;
            let version = client.lookup(&key, number.map(VersionNumber)).await?;
            check_replaceable(&out)?;
            let (receipt, signed_bytes) = client.verification().issue_receipt(&version).await?;
            pacsvault_runtime::files::write(&out, &signed_bytes, FILE_MODE, IfExists::Replace)
                .map_err(|error| Failure::file("write", &out, &error))?;
            context.out.print(&ReceiptSaved {
                receipt: &receipt,
                file: &out,
            });
            Ok(())
        }
    }
}

fn verify(context: &Context, files: &[PathBuf]) -> Result<(), Failure> {
    let ca = context.settings()?.ca;
    let ca = ca.ok_or_else(|| {
        Failure::usage(
            "cannot verify a receipt without the cluster's CA certificate; specify it with --ca \
             FILE",
        )
    })?;
    let ca_pem = fs::read_to_string(&ca).map_err(|error| Failure::file("read", &ca, &error))?;
    if let [file] = files {
        context
            .out
            .print(&verify_file(file, &ca_pem, Detail::Full)?);
        return Ok(());
    }
    let mut rejected_count = 0_u64;
    for file in files {
        match verify_file(file, &ca_pem, Detail::Brief) {
            Ok(verified) => context.out.print(&verified),
            Err(failure) => {
                rejected_count += 1;
                context.out.print_notice(&ReceiptRejected { file, failure });
            }
        }
    }
    if rejected_count == 0 {
        return Ok(());
    }
    let text = format!(
        "verification failed for {rejected_count} of {}",
        count_text(files.len(), "receipt")
    );
    Err(Failure::new(ErrorCode::VerificationFailed, text).with_hint("see the errors listed above"))
}

fn verify_file<'a>(
    file: &'a Path,
    ca_pem: &str,
    detail: Detail,
) -> Result<ReceiptVerified<'a>, Failure> {
    let (receipt, signer) = signed_receipt::verify(&read_file(file)?, ca_pem)?;
    Ok(ReceiptVerified {
        receipt,
        signer,
        file,
        detail,
    })
}

fn read_file(path: &Path) -> Result<Vec<u8>, Failure> {
    fs::read(path).map_err(|error| Failure::file("read", path, &error))
}

impl Report for StorageReceipt {
    fn json(&self) -> Value {
        json::receipt(self)
    }

    fn text(&self) -> String {
        let mut shards_per_site: Vec<(String, usize)> = Vec::new();
        for (_, site, _) in self.stripes.iter().flat_map(|stripe| &stripe.shards) {
            match shards_per_site
                .iter_mut()
                .find(|(name, _)| name == site.as_str())
            {
                Some((_, count)) => *count += 1,
                None => shards_per_site.push((site.to_string(), 1)),
            }
        }
        let sites: Vec<String> = shards_per_site
            .iter()
            .map(|(site, count)| format!("{site} {count}"))
            .collect();
        let degraded = if self.degraded { "  DEGRADED" } else { "" };
        let fields = [
            ("Key", self.key.to_string()),
            ("Version", self.version.to_string()),
            (
                "Size",
                format!("{} bytes ({})", self.size_bytes, size_text(self.size_bytes)),
            ),
            ("BLAKE3", self.digest.to_string()),
            (
                "Failures tolerated",
                format!("{}{degraded}", failures(&self.durability).join("; ")),
            ),
            (
                "Durability target",
                format!(
                    "{} (profile {} v{}, {})",
                    self.durability_target, self.profile, self.profile_version, self.code
                ),
            ),
            (
                "Shards by site",
                format!(
                    "{} in {}",
                    sites.join(", "),
                    count_text(self.stripes.len(), "stripe")
                ),
            ),
            (
                "Committed",
                format!(
                    "{} (Raft term {}, index {})",
                    time_text(self.time.0),
                    self.term,
                    self.index
                ),
            ),
            ("Signed by", self.coordinator.clone()),
            ("Cluster", self.cluster.to_string()),
        ];
        let provider = self
            .single_provider
            .as_ref()
            .map(|site| ("Provider", single_provider_text(site)));
        let lines: Vec<String> = fields
            .iter()
            .chain(&provider)
            .map(|(name, value)| format!("  {name:<19} {value}"))
            .collect();
        lines.join("\n")
    }
}

struct ReceiptSaved<'a> {
    receipt: &'a StorageReceipt,
    file: &'a Path,
}

impl Report for ReceiptSaved<'_> {
    fn json(&self) -> Value {
        let mut value = self.receipt.json();
        value["receipt"] = json!(path_text(self.file));
        value
    }

    fn text(&self) -> String {
        format!(
            "Saved the receipt for {} v{} to {}",
            self.receipt.key,
            self.receipt.version,
            path_text(self.file)
        )
    }
}

/// How much of a verified receipt the text format shows.
enum Detail {
    Full,
    Brief,
}

struct ReceiptVerified<'a> {
    receipt: StorageReceipt,
    signer: Identity,
    file: &'a Path,
    detail: Detail,
}

impl Report for ReceiptVerified<'_> {
    fn json(&self) -> Value {
        let mut value = self.receipt.json();
        value["verified"] = json!(true);
        value["signer"] = json!({"role": self.signer.role.as_str(), "name": self.signer.name});
        value["receipt"] = json!(path_text(self.file));
        value
    }

    fn text(&self) -> String {
        let Self {
            receipt, signer, ..
        } = self;
        let details = match self.detail {
            Detail::Full => receipt.text(),
            Detail::Brief => {
                let tolerated = failures(&receipt.durability).join("; ");
                format!(
                    "  {} v{}, failures tolerated: {tolerated}",
                    receipt.key, receipt.version
                )
            }
        };
        format!(
            "Receipt verified. It was signed by {} {} of this cluster at {}.\n{details}",
            signer.role,
            signer.name,
            time_text(receipt.signed_at().0)
        )
    }
}

struct ReceiptRejected<'a> {
    file: &'a Path,
    failure: Failure,
}

impl Report for ReceiptRejected<'_> {
    fn json(&self) -> Value {
        let mut value = self.failure.json();
        value["receipt"] = json!(path_text(self.file));
        value
    }

    fn text(&self) -> String {
        format!("{}: {}", path_text(self.file), self.failure)
    }
}
