//! The `storage format inventory` command.

use pacsvault_cli_args::Format as FormatCommand;
use pacsvault_client::formats::{self, Format, Risk, Totals};
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Listing, Row, eprint_line, size_text},
};

pub async fn run(context: &Context, command: FormatCommand) -> Result<(), Failure> {
    let FormatCommand::Inventory { flagged } = command;
    let client = context.connect()?;
    let mut listing = Listing::new(context.out);
    for (format, totals) in formats::inventory(&client).await? {
        let flags = Vec::from_iter(format.risks().into_iter().map(Risk::name));
        if !flagged || !flags.is_empty() {
            listing.push(&InventoryRow {
                format,
                totals,
                flags,
            });
        }
    }
    if listing.is_empty() {
        let subject = if flagged {
            "flagged formats"
        } else {
            "instances"
        };
        eprint_line(format!(
            "note: tenant {} has no {subject}",
            client.config().tenant
        ));
    } else {
        listing.finish(&[
            "SOP CLASS",
            "TRANSFER SYNTAX",
            "YEAR",
            "INSTANCES",
            "SIZE",
            "FLAGS",
        ]);
    }
    Ok(())
}

struct InventoryRow {
    format: Format,
    totals: Totals,
    flags: Vec<&'static str>,
}

impl Row for InventoryRow {
    fn json(&self) -> Value {
        json!({
            "sop_class": self.format.sop_class,
            "sop_class_name": self.format.sop_class_name(),
            "transfer_syntax": self.format.transfer_syntax,
            "transfer_syntax_name": self.format.transfer_syntax_name(),
            "year": self.format.year,
            "instances": self.totals.instances,
            "size_bytes": self.totals.size_bytes,
            "flags": self.flags,
        })
    }

    fn cells(&self) -> Vec<String> {
        let format = &self.format;
        let or_unknown = |text: &str| if text.is_empty() { "unknown" } else { text }.to_owned();
        let year = format.year.map(|year| year.to_string());
        vec![
            or_unknown(format.sop_class_name().unwrap_or(&format.sop_class)),
            or_unknown(&format.transfer_syntax),
            or_unknown(&year.unwrap_or_default()),
            self.totals.instances.to_string(),
            size_text(self.totals.size_bytes),
            self.flags.join(", "),
        ]
    }
}
