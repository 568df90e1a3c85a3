//! Fuzzes the data set parser and writer in every encoding, and the builder of series index
//! entries. The first input byte selects the encoding, the transfer syntax and the chunk size.
#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use pacsvault_dicom::{Encoding, json, parser::strict, part10::FileMeta};
use pacsvault_gateway::series_index::EntryBuilder;

const SYNTAXES: [&str; 5] = [
    "1.2.840.10008.1.2",
    "1.2.840.10008.1.2.1",
    "1.2.840.10008.1.2.2",
    "1.2.840.10008.1.2.1.99",
    "1.2.840.10008.1.2.4.50",
];

fuzz_target!(|input: &[u8]| {
    let Some((choice, data)) = input.split_first() else {
        return;
    };
    let encoding = Encoding {
        explicit: choice & 1 != 0,
        big_endian: choice & 2 != 0,
    };
    let parsed = strict::parse_until_pixel_data(&Bytes::copy_from_slice(data), encoding);
    json::xml(&json::data_set(&parsed.data_set, encoding));
    if parsed.error.is_none() {
        // A data set that parses must survive a write and parse round trip unchanged.
        let written = parsed.data_set.write_as_read(encoding);
        let reparsed = strict::parse_until_pixel_data(&written.clone().into(), encoding);
        assert!(reparsed.error.is_none(), "{:?}", reparsed.error);
        assert_eq!(reparsed.data_set.write_as_read(encoding), written);
    }

    let syntax = SYNTAXES[usize::from(choice / 4) % SYNTAXES.len()];
    let meta = FileMeta::new("1.2", "1.3", syntax).encode();
    let mut builder = EntryBuilder::new(syntax, meta.len());
    builder.feed(&meta);
    data.chunks(1 + usize::from(*choice))
        .for_each(|chunk| builder.feed(chunk));
    let size = meta.len() + data.len();
    let entry = builder.finish(&"1.3".parse().expect("a UID"), String::new(), size as u64);
    if let Some(frames) = entry.and_then(|entry| entry.frames) {
        assert!(
            frames.len() <= size,
            "{} frames in {size} bytes",
            frames.len()
        );
    }
});
