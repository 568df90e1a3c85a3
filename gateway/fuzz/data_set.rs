//! Data sets in all their forms, and what is made of an image while it comes in. The first byte chooses the form.
#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use pacsvault_dicom::{Encoding, json, parser::strict, part10::FileMeta};
use pacsvault_gateway::series_index::Watcher;

const SYNTAXES: [&str; 5] = [
    "1.2.840.10008.1.2",
    "1.2.840.10008.1.2.1",
    "1.2.840.10008.1.2.2",
    "1.2.840.10008.1.2.1.99",
    "1.2.840.10008.1.2.4.50",
];

fuzz_target!(|input: &[u8]| {
    let Some((choice, data)) = input.split_first() else { return };
    let encoding = Encoding { explicit: choice & 1 != 0, big_endian: choice & 2 != 0 };
    let read = strict::parse_until_pixel_data(&Bytes::copy_from_slice(data), encoding);
    json::xml(&json::data_set(&read.data_set, encoding));
    if read.error.is_none() {
        // What is written from it reads the same.
        let written = read.data_set.write_as_read(encoding);
        let again = strict::parse_until_pixel_data(&written.clone().into(), encoding);
        assert!(again.error.is_none(), "{:?}", again.error);
        assert_eq!(again.data_set.write_as_read(encoding), written);
    }

    let syntax = SYNTAXES[usize::from(choice / 4) % SYNTAXES.len()];
    let meta = FileMeta::new("1.2", "1.3", syntax).encode();
    let mut watcher = Watcher::new(syntax, meta.len());
    watcher.pass(&meta);
    data.chunks(1 + usize::from(*choice)).for_each(|piece| watcher.pass(piece));
    let size = meta.len() + data.len();
    let entry = watcher.end(&"1.3".parse().expect("a UID"), String::new(), size as u64);
    if let Some(frames) = entry.and_then(|entry| entry.frames) {
        assert!(frames.len() <= size, "{} frames in {size} bytes", frames.len());
    }
});
