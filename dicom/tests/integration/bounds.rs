//! What a file claims takes neither memory nor time without end. The test measures the peak memory of its process.

use std::{
    fs,
    io::{self, Read},
};

use pacsvault_dicom::{Error, STREAM_BYTES_MAX, read};

/// `start`, then the same bytes again and again.
struct Endless<'a> {
    start: &'a [u8],
    again: &'static [u8],
    read: &'a mut u64,
}

impl Read for Endless<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = if self.start.is_empty() {
            // The same place in `again` wherever a read begins.
            let offset = usize::try_from(*self.read).expect("64 bits") % self.again.len();
            buffer.iter_mut().zip(self.again.iter().cycle().skip(offset)).for_each(|(to, from)| *to = *from);
            buffer.len()
        } else {
            self.start.read(buffer)?
        };
        *self.read += count as u64;
        Ok(count)
    }
}

#[test]
fn endless_files_end_within_constant_memory() {
    let prefix = [&[0; 128], b"DICM".as_slice()].concat();
    let text = [&prefix, b"\x08\0\x30\x10UT\0\0\xfe\xff\xff\xff".as_slice()].concat();
    let sequence = [&prefix, b"\x08\0\x15\x11SQ\0\0\xff\xff\xff\xff".as_slice()].concat();
    for (start, again) in [
        // A text of 4 GiB.
        (&text, b"x".as_slice()),
        // Sequences in sequences.
        (&sequence, b"\xfe\xff\x00\xe0\xff\xff\xff\xff\x08\0\x15\x11SQ\0\0\xff\xff\xff\xff".as_slice()),
        // Sequences that contradict their items.
        (&prefix, b"\x08\0\x15\x11SQ\0\0\x20\0\0\0\xfe\xff\x00\xe0\x21\0\0\0".as_slice()),
    ] {
        let mut count = 0;
        let error = read(Endless { start, again, read: &mut count }, u64::MAX).expect_err("never gets to a UID");
        assert!(matches!(error, Error::Damaged { .. }), "{error}");
        assert!(count <= STREAM_BYTES_MAX, "{count} bytes read");
    }
    // Where it can be measured.
    if let Ok(status) = fs::read_to_string("/proc/self/status") {
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("a peak");
        let kib: u64 = peak.trim().trim_end_matches(" kB").parse().expect("a number");
        assert!(kib < 64 << 10, "{kib} KiB of memory");
    }
}
