//! Checks that nodes without the keyring never see plaintext.
//!
//! The test marks a study with canaries (distinctive values that occur nowhere else). It stores,
//! reads, re-encodes and repairs the study, and deletes one of its documents. It then searches the
//! files, logs, metrics and memory of every node for the canary names and for samples of the pixel
//! data.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::Path,
    process::Command,
};

use anyhow::{Context, ensure};
use pacsvault_harness::output;
use pacsvault_testkit::{
    TestCluster, WAIT_TIMEOUT, assertions::ensure_contains, disk::corrupt_volume,
    scenario::FAST_HEALING_CONFIG,
};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
/// Each pair contains a string in the synthetic study and the canary that replaces it. The two
/// strings have the same length.
const NAMES: [(&str, &str); 2] = [("Phantom^Demo", "Zebulon^Wren"), ("PHANTOM", "ZEBUWRN")];
const DOCUMENT: &str = "zebulon-wren-letter.txt";
/// Number of bytes of process memory to search at a time.
const CHUNK_BYTES: usize = 1 << 20;
/// The page size of Linux on x86-64.
const PAGE_BYTES: usize = 4096;

/// The byte strings that must not appear on any node, each with a description.
struct Canaries(Vec<(String, Vec<u8>)>);

impl Canaries {
    /// Returns the description of the first canary that occurs in `bytes`.
    fn find_in(&self, bytes: &[u8]) -> Option<&str> {
        let occurs = |needle: &[u8]| memchr::memmem::find(bytes, needle).is_some();
        self.0
            .iter()
            .find(|(_, needle)| occurs(needle))
            .map(|(name, _)| name.as_str())
    }

    /// Fails if any file under `dir` contains a canary. Returns the number of files searched.
    fn scan_directory(&self, dir: &Path) -> anyhow::Result<usize> {
        let mut file_count = 0;
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            if path.is_dir() {
                file_count += self.scan_directory(&path)?;
                continue;
            }
            let canary = self.find_in(&fs::read(&path)?);
            ensure!(
                canary.is_none(),
                "{} is in {}",
                canary.unwrap_or_default(),
                path.display()
            );
            file_count += 1;
        }
        Ok(file_count)
    }

    /// Fails if the writable memory of a process contains a canary. Returns the number of bytes
    /// searched.
    fn scan_memory(&self, pid: u32) -> anyhow::Result<u64> {
        let maps = fs::read_to_string(format!("/proc/{pid}/maps"))?;
        let memory = File::open(format!("/proc/{pid}/mem"))
            .context("cannot open the memory of the node process")?;
        let pagemap = File::open(format!("/proc/{pid}/pagemap"))?;
        let longest_canary_bytes = self
            .0
            .iter()
            .map(|(_, needle)| needle.len())
            .max()
            .unwrap_or(0);
        let mut scanned_bytes = 0;
        // Chunks overlap by the length of the longest canary, so that no match is split between two
        // chunks.
        let mut chunk = vec![0; CHUNK_BYTES + longest_canary_bytes];
        for map in maps.lines().filter(|map| {
            map.split(' ')
                .nth(1)
                .is_some_and(|permissions| permissions.starts_with("rw"))
        }) {
            let (start, end) = map
                .split(' ')
                .next()
                .and_then(|range| range.split_once('-'))
                .context("a range")?;
            let mut offset = u64::from_str_radix(start, 16)?;
            let end = u64::from_str_radix(end, 16)?;
            while offset < end {
                let length = usize::try_from(end - offset)?.min(chunk.len());
                if !has_populated_page(&pagemap, offset, length)? {
                    offset += CHUNK_BYTES as u64;
                    continue;
                }
                // Some mappings, such as those of the kernel, cannot be read.
                let Ok(read) = memory.read_at(&mut chunk[..length], offset) else {
                    break;
                };
                let canary = self.find_in(&chunk[..read]);
                ensure!(
                    canary.is_none(),
                    "{} is in the memory of process {pid}: {map}",
                    canary.unwrap_or_default()
                );
                let step_bytes = read.min(CHUNK_BYTES) as u64;
                scanned_bytes += step_bytes;
                offset += step_bytes;
                if read == 0 {
                    break;
                }
            }
        }
        ensure!(scanned_bytes > 0, "no memory of process {pid} was searched");
        Ok(scanned_bytes)
    }
}

/// Returns whether any page of an address range is in memory or in swap. The allocator reserves
/// gigabytes that the process never touches. The format of `pagemap` is in proc_pid_pagemap(5).
fn has_populated_page(pagemap: &File, address: u64, length: usize) -> anyhow::Result<bool> {
    const PRESENT_OR_SWAPPED: u64 = 0b11 << 62;
    let mut entries = vec![0; length.div_ceil(PAGE_BYTES) * 8];
    pagemap.read_exact_at(&mut entries, address / PAGE_BYTES as u64 * 8)?;
    let (entries, _) = entries.as_chunks::<8>();
    Ok(entries
        .iter()
        .any(|entry| u64::from_ne_bytes(*entry) & PRESENT_OR_SWAPPED != 0))
}

/// Writes the canary names into the files of a synthetic study, and returns all values to search
/// for.
fn plant_canaries(study: &Path) -> anyhow::Result<Canaries> {
    let mut canaries: Vec<(String, Vec<u8>)> =
        NAMES.map(|(_, name)| (name.to_owned(), name.into())).into();
    canaries.push(("a document's name".to_owned(), DOCUMENT.into()));
    for entry in fs::read_dir(study)? {
        let path = entry?.path();
        let mut bytes = fs::read(&path)?;
        for (old, new) in NAMES {
            while let Some(offset) = memchr::memmem::find(&bytes, old.as_bytes()) {
                bytes[offset..offset + new.len()].copy_from_slice(new.as_bytes());
            }
        }
        let row = bytes[bytes.len() / 2..][..64].to_vec();
        ensure!(
            row.iter().collect::<std::collections::BTreeSet<_>>().len() > 8,
            "the pixel sample is too uniform to be a canary"
        );
        canaries.push((format!("a row of pixels of {}", path.display()), row));
        fs::write(path, bytes)?;
    }
    Ok(Canaries(canaries))
}

/// Runs a command in the cluster directory. Arguments are separated by spaces; a no-break space
/// stands for a space within an argument.
fn run(cluster: &TestCluster, mut command: Command, text: &str) -> anyhow::Result<String> {
    output(
        command
            .current_dir(&cluster.processes.dir)
            .args(text.split(' ').map(|word| word.replace('\u{a0}', " "))),
    )
}

#[test]
fn nodes_without_keyring_never_see_plaintext() -> anyhow::Result<()> {
    let mut cluster = TestCluster::prepare(TMP, 3, 2)?;
    cluster.processes.add_settings(FAST_HEALING_CONFIG);
    // Small volumes have small segments, which are searched including their unused space.
    cluster.processes.set_volume_capacity("512MiB");
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    cluster.processes.kill(|_| true)?;
    for node in &cluster.processes.nodes {
        fs::remove_file(node.keys_dir().join("keyring.toml"))?;
    }
    cluster.processes.start(|_| true)?;
    cluster.wait_until_ready(WAIT_TIMEOUT)?;
    cluster.run(|cluster| {
        let dir = cluster.processes.dir.clone();
        let study = dir.join("study");
        let gateway =
            |cluster: &TestCluster, text: &str| run(cluster, cluster.processes.client(), text);
        gateway(cluster, "study generate study --slices 4 --seed 99")?;
        let canaries = plant_canaries(&study)?;
        fs::write(dir.join("letter"), NAMES[0].1.repeat(50))?;
        gateway(cluster, "study put study")?;
        // Later requests would overwrite the buffers that the write has used.
        for node in &cluster.processes.nodes {
            let pid = cluster.processes.pid(&node.name);
            canaries.scan_memory(pid.context("the node is not running")?)?;
        }
        let listing = gateway(cluster, "ls --json")?;
        let uid = listing
            .split("\"study\":\"")
            .nth(1)
            .and_then(|rest| rest.split('"').next())
            .context("a study")?;
        gateway(
            cluster,
            &format!("object put letter --study {uid} --name {DOCUMENT}"),
        )?;
        let letter = format!("main/{uid}/@/{DOCUMENT}");
        ensure_contains(&gateway(cluster, &format!("ls {uid}"))?, &[DOCUMENT])?;
        ensure!(
            gateway(
                cluster,
                &format!("object get main/{uid}/@/other-{DOCUMENT}")
            )
            .is_err(),
            "reading a nonexistent document succeeded"
        );

        // If neither the client nor the nodes have the keyring, the error must say so. This client
        // must not have the keyring. With the keyring, it would decrypt the document name, which is
        // a canary, and send it to the node.
        let get = format!("study get {uid} --out none --ca admin/pki/ca.pem");
        let error = run(cluster, cluster.processes.admin(), &get)
            .expect_err("the study cannot be decrypted without keys");
        ensure_contains(
            &format!("{error:#}"),
            &["PV-KEYS-UNAVAILABLE", "keyring.toml"],
        )?;

        // Re-encoding and repair must work without the keyring.
        run(
            cluster,
            cluster.processes.admin(),
            "storage profile set near=2+4:2\u{a0}sites",
        )?;
        run(
            cluster,
            cluster.processes.admin(),
            &format!("study set-profile {uid} near"),
        )?;
        let stat_command = format!("object stat {letter} --json");
        cluster.wait_until(WAIT_TIMEOUT, "the study to be re-encoded", || {
            Ok(gateway(cluster, &stat_command)?.contains("near"))
        })?;
        cluster.processes.kill(|node| node.name == "c2")?;
        corrupt_volume(&dir.join("c2/volume"), 7, 3)?;
        cluster.processes.start(|_| true)?;
        cluster.wait_until_ready(WAIT_TIMEOUT)?;
        // The scrub triggers repair. Its result is ignored because it may report the corruption as
        // a failure.
        let _ = run(
            cluster,
            cluster.processes.admin(),
            "storage scrub start --wait",
        );
        cluster.wait_until(WAIT_TIMEOUT, "all shards to be repaired", || {
            Ok(gateway(cluster, &format!("study verify {uid}")).is_ok())
        })?;
        gateway(cluster, &format!("object get {letter} --out back"))?;
        ensure!(
            fs::read(dir.join("back"))? == fs::read(dir.join("letter"))?,
            "the content that was read differs"
        );
        gateway(cluster, &format!("object delete {letter} --yes"))?;

        let mut file_count = 0;
        let mut memory_bytes = 0;
        for node in &cluster.processes.nodes {
            memory_bytes += canaries.scan_memory(
                cluster
                    .processes
                    .pid(&node.name)
                    .context("the node is not running")?,
            )?;
            let metrics = cluster.probe(&node.name, "/metrics")?.1;
            ensure!(
                canaries.find_in(metrics.as_bytes()).is_none(),
                "the metrics of {} contain a canary",
                node.name
            );
            file_count += canaries.scan_directory(&node.dir)?;
        }
        ensure!(
            canaries.scan_directory(&study).is_err(),
            "the search missed the canaries in the original files"
        );
        eprintln!(
            "no canaries in {file_count} files and {} MiB of memory",
            memory_bytes >> 20
        );
        Ok(())
    })
}
