//! Prints the UIDs, indexed attributes and warnings of each file.
//!
//! Usage: `cargo run --release -p pacsvault-dicom --example header -- FILE…`

use std::{fs::File, path::Path};

fn main() {
    for path in std::env::args().skip(1) {
        let header = File::open(&path)
            .map_err(pacsvault_dicom::Error::Read)
            .and_then(|file| pacsvault_dicom::read_file(&file));
        match header {
            Ok(header) => {
                println!(
                    "{path}\t{}/{}/{}",
                    header.study, header.series, header.instance
                );
                for attribute in &header.attributes {
                    println!(
                        "  {:<30} {}",
                        pacsvault_dicom::keyword(attribute.tag),
                        attribute.value
                    );
                }
                header
                    .warnings
                    .iter()
                    .for_each(|warning| println!("  warning: {warning}"));
            }
            Err(error) => {
                let verdict = if error.is_likely_instance(Path::new(&path)) {
                    "unreadable instance"
                } else {
                    "not an instance"
                };
                println!("{path}\t{verdict}: {error}; {}", error.action());
            }
        }
    }
}
