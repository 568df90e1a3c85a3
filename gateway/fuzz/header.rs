//! Fuzzes the header reader. A header that is read from a prefix of a file must match the header of
//! the complete file. The complete file may still fail to parse, because it can be corrupt beyond
//! the prefix.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pacsvault_dicom::{read, read_start};

fuzz_target!(|input: &[u8]| {
    let complete = read(input, input.len() as u64);
    for prefix_len in [input.len() / 2, input.len()] {
        if let Some(partial) = read_start(&input[..prefix_len]) {
            let Ok(complete) = &complete else { continue };
            assert_eq!(partial.study, complete.study);
            assert_eq!(partial.series, complete.series);
            assert_eq!(partial.instance, complete.instance);
            assert_eq!(partial.attributes, complete.attributes);
        }
    }
});
