//! Checks archives that need ZIP64 with Python's `zipfile`. `tests/tests/integration/share.rs`
//! covers small archives.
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
/// A script that verifies the checksums of all files and prints a summary of the archive.
const VERIFY_SCRIPT: &str = "
import sys, zipfile
archive = zipfile.ZipFile(sys.argv[1])
assert archive.testzip() is None
files = archive.infolist()
print(len(files), sum(file.file_size for file in files), files[-1].filename, \
                             archive.read(files[-1]), files[-1].date_time)
";

fn file(name: String, chunk: Bytes, chunk_count: usize) -> File {
    let expected_bytes = (chunk.len() * chunk_count) as u64;
    let content = stream::repeat(chunk).take(chunk_count).map(Ok).boxed();
    File {
        name,
        time: WallMillis(1_700_000_000_000),
        expected_bytes,
        content,
    }
}

fn small_file(number: usize) -> File {
    file(format!("1.2/{number}.dcm"), Bytes::from_static(b"ab"), 2)
}

async fn read_back(files: impl Iterator<Item = File> + Send + 'static) -> String {
    let mut archive_file = tempfile::NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut chunks = pin!(archive(stream::iter(files).map(Ok).boxed()));
    while let Some(chunk) = chunks.next().await.transpose().unwrap() {
        // The 1 MiB chunks contain only zeros. Skip them to keep the file sparse.
        if chunk.len() == MIB {
            archive_file.seek(SeekFrom::Current(1 << 20)).unwrap();
        } else {
            archive_file.write_all(&chunk).unwrap();
        }
    }
    let output = Command::new("python3")
        .args(["-c", VERIFY_SCRIPT])
        .arg(archive_file.path())
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

#[tokio::test]
async fn archive_with_more_than_65535_files_is_readable() {
    assert_eq!(
        read_back((0..66_000).map(small_file)).await,
        "66000 264000 1.2/65999.dcm b'abab' (2023, 11, 14, 22, 13, 20)"
    );
}

#[tokio::test]
async fn archive_with_a_file_larger_than_4_gib_is_readable() {
    let files = [
        small_file(0),
        file("large".to_owned(), vec![0; MIB].into(), 4_097),
        small_file(1),
    ];
    let expected = format!(
        "3 {} 1.2/1.dcm b'abab' (2023, 11, 14, 22, 13, 20)",
        4_097 * MIB + 8
    );
    assert_eq!(read_back(files.into_iter()).await, expected);
}
