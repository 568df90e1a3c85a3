//! Checks that the lengths declared in a file cannot cause unbounded memory use or reading. The
//! test measures the peak memory of its own process.

use std::{
    fs,
    io::{self, Read},
};

use pacsvault_dicom::{Error, STREAM_BYTES_MAX, read};

/// A reader that returns `start` and then repeats `pattern` forever.
struct EndlessReader<'a> {
    start: &'a [u8],
    pattern: &'static [u8],
    bytes_read: &'a mut u64,
}

impl Read for EndlessReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = if self.start.is_empty() {
            // Derive the position in the pattern from the total count, so that it does not depend
            // on the sizes of the reads.
            let offset = usize::try_from(*self.bytes_read).expect("the count fits in usize")
                % self.pattern.len();
            buffer
                .iter_mut()
                .zip(self.pattern.iter().cycle().skip(offset))
                .for_each(|(to, from)| *to = *from);
            buffer.len()
        } else {
            self.start.read(buffer)?
        };
        *self.bytes_read += count as u64;
        Ok(count)
    }
}

#[test]
fn endless_input_is_rejected_in_constant_memory() {
    let prefix = [&[0; 128], b"DICM".as_slice()].concat();
    let text = [&prefix, b"\x08\0\x30\x10UT\0\0\xfe\xff\xff\xff".as_slice()].concat();
    let sequence = [&prefix, b"\x08\0\x15\x11SQ\0\0\xff\xff\xff\xff".as_slice()].concat();
    for (start, pattern) in [
        // A text value of 4 GiB.
        (&text, b"x".as_slice()),
        // Endlessly nested sequences.
        (
            &sequence,
            b"\xfe\xff\x00\xe0\xff\xff\xff\xff\x08\0\x15\x11SQ\0\0\xff\xff\xff\xff".as_slice(),
        ),
        // Sequences whose lengths contradict those of their items.
        (
            &prefix,
            b"\x08\0\x15\x11SQ\0\0\x20\0\0\0\xfe\xff\x00\xe0\x21\0\0\0".as_slice(),
        ),
    ] {
        let mut count = 0;
        let error = read(
            EndlessReader {
                start,
                pattern,
                bytes_read: &mut count,
            },
            u64::MAX,
        )
        .expect_err("the input contains no UID");
        assert!(matches!(error, Error::Damaged { .. }), "{error}");
        assert!(count <= STREAM_BYTES_MAX, "{count} bytes read");
    }
    // Peak memory can be measured only on systems with procfs.
    if let Ok(status) = fs::read_to_string("/proc/self/status") {
        let peak = status
            .lines()
            .find_map(|line| line.strip_prefix("VmHWM:"))
            .expect("a VmHWM line");
        let kib: u64 = peak
            .trim()
            .trim_end_matches(" kB")
            .parse()
            .expect("a number");
        assert!(kib < 64 << 10, "{kib} KiB of memory");
    }
}
