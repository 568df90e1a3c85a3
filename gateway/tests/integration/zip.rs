//! Archives that need ZIP64, read by Python's `zipfile`. Small ones are read in `tests/tests/integration/share.rs`.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::{
    io::{Seek, SeekFrom, Write},
    pin::pin,
    process::Command,
};

use bytes::Bytes;
use futures::{StreamExt, stream};
use pacsvault_gateway::dicomweb::zip::{File, archive};
use pacsvault_model::ids::WallMillis;

const MIB: usize = 1 << 20;
/// Reading a file to its end proves its checksum.
const READER: &str = "
import sys, zipfile
archive = zipfile.ZipFile(sys.argv[1])
assert archive.testzip() is None
files = archive.infolist()
print(len(files), sum(it.file_size for it in files), files[-1].filename, archive.read(files[-1]), files[-1].date_time)
";

fn file(name: String, piece: Bytes, pieces: usize) -> File {
    let expected_bytes = (piece.len() * pieces) as u64;
    let content = stream::repeat(piece).take(pieces).map(Ok).boxed();
    File { name, time: WallMillis(1_700_000_000_000), expected_bytes, content }
}

fn small(number: usize) -> File {
    file(format!("1.2/{number}.dcm"), Bytes::from_static(b"ab"), 2)
}

async fn read_back(files: impl Iterator<Item = File> + Send + 'static) -> String {
    let mut out = tempfile::NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut pieces = pin!(archive(stream::iter(files).map(Ok).boxed()));
    while let Some(piece) = pieces.next().await.transpose().unwrap() {
        // The zeros take no room.
        if piece.len() == MIB {
            out.seek(SeekFrom::Current(1 << 20)).unwrap();
        } else {
            out.write_all(&piece).unwrap();
        }
    }
    let read = Command::new("python3").args(["-c", READER]).arg(out.path()).output().unwrap();
    assert!(read.status.success(), "{}", String::from_utf8_lossy(&read.stderr));
    String::from_utf8(read.stdout).unwrap().trim().to_owned()
}

#[tokio::test]
async fn more_files_than_sixteen_bits_count() {
    assert_eq!(
        read_back((0..66_000).map(small)).await,
        "66000 264000 1.2/65999.dcm b'abab' (2023, 11, 14, 22, 13, 20)"
    );
}

#[tokio::test]
async fn a_file_of_more_than_four_gigabytes_and_one_behind_it() {
    let files = [small(0), file("large".to_owned(), vec![0; MIB].into(), 4_097), small(1)];
    let expected = format!("3 {} 1.2/1.dcm b'abab' (2023, 11, 14, 22, 13, 20)", 4_097 * MIB + 8);
    assert_eq!(read_back(files.into_iter()).await, expected);
}
