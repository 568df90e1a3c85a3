//! What nodes without keys know of a study: nothing. Its names and a row of its pixels are looked for in every file, every log, the metrics and
//! the memory of each node, after the study was stored, read, repaired, moved, re-encoded and deleted.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::Path,
    process::Command,
};

use anyhow::{Context, ensure};
use pacsvault_harness::output;
use pacsvault_testkit::{PATIENCE, TestCluster, disk::rot, refusal::says, scene::HASTE};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
/// As long as what a synthetic study has in their place.
const NAMES: [(&str, &str); 2] = [("Phantom^Demo", "Zebulon^Wren"), ("PHANTOM", "ZEBUWRN")];
const DOCUMENT: &str = "zebulon-wren-letter.txt";
/// Bytes looked at once.
const PIECE: usize = 1 << 20;

/// What must be nowhere.
struct Needles(Vec<(String, Vec<u8>)>);

impl Needles {
    /// Which of them are in `bytes`.
    fn within(&self, bytes: &[u8]) -> Option<&str> {
        let there = |needle: &[u8]| memchr::memmem::find(bytes, needle).is_some();
        self.0.iter().find(|(_, needle)| there(needle)).map(|(name, _)| name.as_str())
    }

    fn in_folder(&self, folder: &Path) -> anyhow::Result<usize> {
        let mut seen = 0;
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            if path.is_dir() {
                seen += self.in_folder(&path)?;
                continue;
            }
            let found = self.within(&fs::read(&path)?);
            ensure!(found.is_none(), "{} is in {}", found.unwrap_or_default(), path.display());
            seen += 1;
        }
        Ok(seen)
    }

    /// Looks through the memory of a process, as a core image would have it.
    fn in_memory(&self, pid: u32) -> anyhow::Result<u64> {
        let maps = fs::read_to_string(format!("/proc/{pid}/maps"))?;
        let memory = File::open(format!("/proc/{pid}/mem")).context("the memory of another process")?;
        let longest = self.0.iter().map(|(_, needle)| needle.len()).max().unwrap_or(0);
        let (mut seen, mut piece) = (0, vec![0; PIECE + longest]);
        for map in maps.lines().filter(|map| map.split(' ').nth(1).is_some_and(|rights| rights.starts_with("rw"))) {
            let (start, end) = map.split(' ').next().and_then(|range| range.split_once('-')).context("a range")?;
            let (mut at, end) = (u64::from_str_radix(start, 16)?, u64::from_str_radix(end, 16)?);
            while at < end {
                let length = usize::try_from(end - at)?.min(piece.len());
                // Some maps cannot be read, such as those of the kernel.
                let Ok(read) = memory.read_at(&mut piece[..length], at) else { break };
                let found = self.within(&piece[..read]);
                ensure!(found.is_none(), "{} is in the memory of process {pid}: {map}", found.unwrap_or_default());
                (seen, at) = (seen + read.min(PIECE) as u64, at + read.min(PIECE) as u64);
                if read == 0 {
                    break;
                }
            }
        }
        Ok(seen)
    }
}

/// Puts unmistakable names into the files of a synthetic study. Tells what must be found nowhere.
fn canaries(study: &Path) -> anyhow::Result<Needles> {
    let mut needles: Vec<(String, Vec<u8>)> = NAMES.map(|(_, name)| (name.to_owned(), name.into())).into();
    needles.push(("a document's name".to_owned(), DOCUMENT.into()));
    for entry in fs::read_dir(study)? {
        let path = entry?.path();
        let mut bytes = fs::read(&path)?;
        for (old, new) in NAMES {
            while let Some(at) = memchr::memmem::find(&bytes, old.as_bytes()) {
                bytes[at..at + new.len()].copy_from_slice(new.as_bytes());
            }
        }
        let row = bytes[bytes.len() / 2..][..64].to_vec();
        ensure!(row.iter().collect::<std::collections::BTreeSet<_>>().len() > 8, "a row that may be anywhere");
        needles.push((format!("a row of pixels of {}", path.display()), row));
        fs::write(path, bytes)?;
    }
    Ok(Needles(needles))
}

/// Gives every node a folder of certificates without the keys.
fn without_keys(bed: &TestCluster) -> anyhow::Result<()> {
    for node in &bed.cluster.nodes {
        let home = node.config.parent().context("a configuration lies in a folder")?;
        fs::copy(bed.cluster.pki().join("ca.pem"), home.join("ca.pem"))?;
        fs::write(&node.config, fs::read_to_string(&node.config)?.replace("../pki/ca.pem", "ca.pem"))?;
    }
    Ok(())
}

/// A command in the cluster's folder. A space within an argument is written as one that does not break.
fn run(bed: &TestCluster, mut command: Command, text: &str) -> anyhow::Result<String> {
    output(command.current_dir(&bed.cluster.dir).args(text.split(' ').map(|word| word.replace('\u{a0}', " "))))
}

#[test]
fn nodes_without_keys_know_nothing_of_what_they_store() -> anyhow::Result<()> {
    let mut bed = TestCluster::prepared(TMP, 3, 2)?;
    bed.cluster.configure(HASTE)?;
    without_keys(&bed)?;
    bed.cluster.start(|_| true)?;
    bed.form()?;
    bed.run(|bed| {
        let dir = bed.cluster.dir.clone();
        let study = dir.join("study");
        let gateway = |bed: &TestCluster, text: &str| run(bed, bed.cluster.client(), text);
        gateway(bed, "study generate study --slices 4 --seed 99")?;
        let needles = canaries(&study)?;
        fs::write(dir.join("letter"), NAMES[0].1.repeat(50))?;
        gateway(bed, "study put study")?;
        let listed = gateway(bed, "ls --json")?;
        let uid = listed.split("\"study\":\"").nth(1).and_then(|rest| rest.split('"').next()).context("a study")?;
        gateway(bed, &format!("object put letter --study {uid} --name {DOCUMENT}"))?;
        let letter = format!("main/{uid}/@/{DOCUMENT}");
        says(&gateway(bed, &format!("ls {uid}"))?, &[DOCUMENT])?;
        ensure!(
            gateway(bed, &format!("object get main/{uid}/@/other-{DOCUMENT}")).is_err(),
            "there is no such document"
        );

        // Somebody without keys, whom only such nodes could help, is told what is missing. With keys they would know the document's name, and
        // tell it to the node.
        let get = format!("study get {uid} --out none --ca a1/ca.pem");
        let refused = run(bed, bed.cluster.admin(), &get).expect_err("nobody opens it");
        says(&format!("{refused:#}"), &["PV-KEYS-UNAVAILABLE", "keyring.toml"])?;

        // Another code, other places, damages that are mended: all without keys.
        run(bed, bed.cluster.admin(), "profile set near=2+4:2\u{a0}sites")?;
        run(bed, bed.cluster.admin(), &format!("study set-profile {uid} near"))?;
        let head = format!("object stat {letter} --json");
        bed.until(PATIENCE, "the study to be re-encoded", || Ok(gateway(bed, &head)?.contains("near")))?;
        bed.cluster.kill(|node| node.name == "c2")?;
        rot(&dir.join("c2/volume"), 7, 3)?;
        bed.cluster.start(|_| true)?;
        bed.until_whole(PATIENCE)?;
        // Tells of what it finds, and has it mended.
        let _ = run(bed, bed.cluster.admin(), "scrub start --wait");
        bed.until(PATIENCE, "all shards to be mended", || Ok(gateway(bed, &format!("study verify {uid}")).is_ok()))?;
        gateway(bed, &format!("object get {letter} --out back"))?;
        ensure!(fs::read(dir.join("back"))? == fs::read(dir.join("letter"))?, "other bytes were read");
        gateway(bed, &format!("object delete {letter} --yes"))?;

        let (mut files, mut memory) = (0, 0);
        for node in &bed.cluster.nodes {
            memory += needles.in_memory(bed.cluster.pid(&node.name).context("it runs")?)?;
            let metrics = bed.probe(&node.name, "/metrics")?.1;
            ensure!(needles.within(metrics.as_bytes()).is_none(), "a metric of {} tells", node.name);
            files += needles.in_folder(node.config.parent().context("a folder")?)?;
        }
        ensure!(needles.in_folder(&study).is_err(), "the search does not find what is there");
        eprintln!("nothing in {files} files and {} MiB of memory", memory >> 20);
        Ok(())
    })
}
