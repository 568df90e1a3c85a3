//! Media that were tampered with, damaged or cut off: none of them is believed.

use std::{
    env,
    fs::{self, File},
    io::Read,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Result;
use pacsvault_media::{Error, FILES_MAX, Flaw, Item, Label, Medium, Writer, register};
use pacsvault_model::{
    ids::{Digest, LayoutVersion, LogIndex, ObjectKey, Term, VersionNumber, WallMillis, WriteId},
    receipt::Receipt,
    wire::v1,
};
use pacsvault_ports::crash;
use pacsvault_security::{Authority, Credentials, Role, Signer, pki::Request};
use rustix::fs::{CWD, FileType, Mode, mknodat};
use sha2::{Digest as _, Sha256};

const NOW: WallMillis = WallMillis(1_800_000_000_000);
const IMAGE: &[u8] = include_bytes!("../../../../dicom/tests/cases/form-bare-explicit.dcm");
const NOTE: &[u8] = b"no finding";
const IMAGE_PATH: &str = "data/DICOM/ST000001/SE000001/IM000001";
const NOTE_PATH: &str = "data/OTHER/ST000001/FI000002.TXT";
const MANIFEST: &str = "manifest-sha256.txt";
const TAGS: &str = "tagmanifest-sha256.txt";
const CONTENTS: &str = "contents.jsonl";

/// Content with a receipt of `by`, of a write from long before the signer's certificate.
fn item(by: &Authority, key: ObjectKey, content: &[u8]) -> Result<Item> {
    let made = by.certify(&Request { role: Role::Gateway, name: "main", hosts: &[], now: NOW, days: 90 })?;
    let signer = Signer::new(&Credentials::from_pem(by.certificate_pem(), &made.certificate_pem, &made.key_pem, NOW)?)?;
    let (version, time, size_bytes) = (VersionNumber(1), WallMillis(NOW.0 / 2), content.len() as u64);
    let receipt = Receipt {
        cluster: by.cluster(),
        key: key.clone(),
        version,
        write_id: WriteId([1; 16]),
        size_bytes,
        digest: Digest::of(content),
        profile: "standard".parse()?,
        profile_version: 1,
        code: "2+1".parse()?,
        durability_target: "1 node".parse()?,
        durability: Vec::new(),
        degraded: true,
        stripes: Vec::new(),
        layout: LayoutVersion(1),
        term: Term(1),
        index: LogIndex(1),
        time,
        coordinator: "main".to_owned(),
        signed: Some(NOW),
    };
    let (digest, receipt) = (receipt.digest, signer.seal(receipt.encode()).encode());
    let (media_type, attributes, correction) = ("text/plain".to_owned(), Vec::new(), Vec::new());
    Ok(Item { key, version, time, media_type, size_bytes, digest, receipt, attributes, correction })
}

fn image_key() -> Result<ObjectKey> {
    Ok(pacsvault_dicom::read(IMAGE, IMAGE.len() as u64)?.key(&"main".parse()?))
}

/// A medium of the image, stored as `key`, and a note.
fn write(dir: &Path, by: &Authority, key: ObjectKey) -> Result<()> {
    let label = Label { name: "one".to_owned(), cluster: by.cluster(), tenant: key.tenant.clone(), time: NOW };
    let mut writer = Writer::begin(dir, label, by.certificate_pem(), u64::MAX)?;
    let note = format!("main/{}/@/note.txt", key.collection()).parse()?;
    for (key, content) in [(key, IMAGE), (note, NOTE)] {
        let item = item(by, key, content)?;
        let mut adding = writer.add(&item)?;
        adding.write(content)?;
        adding.finish()?;
    }
    writer.finish()?;
    Ok(())
}

/// All that an import checks.
fn checked(dir: &Path, by: &Authority) -> Result<Medium, Error> {
    let medium = Medium::open(dir)?;
    medium.check_own()?;
    medium.entries().iter().try_for_each(|entry| medium.check(entry, &[by.certificate_pem().to_owned()]))?;
    medium.entries().iter().try_for_each(|entry| medium.check_header(entry))?;
    Ok(medium)
}

/// Somebody with a medium, and with all that is public.
struct Attacker {
    dir: PathBuf,
    outside: PathBuf,
}

impl Attacker {
    fn edit(&self, path: &str, change: impl FnOnce(String) -> String) -> Result<()> {
        Ok(fs::write(self.dir.join(path), change(fs::read_to_string(self.dir.join(path))?))?)
    }

    /// Replaces a text in a file, and makes all digests fit.
    fn rewrite(&self, path: &str, from: &str, to: &str) -> Result<()> {
        self.edit(path, |text| text.replace(from, to))?;
        self.reseal()
    }

    /// Adds a path to a manifest.
    fn list(&self, manifest: &str, path: &str) -> Result<()> {
        self.edit(manifest, |text| format!("{text}{}  {path}\n", "0".repeat(64)))?;
        self.reseal()
    }

    fn reseal(&self) -> Result<()> {
        let anew = |line: &str| match fs::read(self.dir.join(&line[66..])) {
            Ok(bytes) => format!("{}{}\n", Digest(Sha256::digest(bytes).into()), &line[64..]),
            Err(_) => format!("{line}\n"),
        };
        [MANIFEST, TAGS].into_iter().try_for_each(|name| self.edit(name, |text| text.lines().map(anew).collect()))
    }

    /// Moves a file or folder out, unchanged, and has `put` make something in its place.
    fn swap(&self, path: &str, put: impl FnOnce(&Path, &Path) -> std::io::Result<()>) -> Result<()> {
        fs::rename(self.dir.join(path), &self.outside)?;
        Ok(put(&self.outside, &self.dir.join(path))?)
    }

    fn link(&self, path: &str) -> Result<()> {
        self.swap(path, |to, at| symlink(to, at))
    }

    fn grow(&self, path: &str) -> Result<()> {
        Ok(File::options().write(true).open(self.dir.join(path))?.set_len(1 << 36)?)
    }

    fn forge_note(&self) -> Result<()> {
        fs::write(self.dir.join(NOTE_PATH), b"a fracture")?;
        self.rewrite(CONTENTS, &Digest::of(NOTE).to_string(), &Digest::of(b"a fracture").to_string())
    }
}

fn scene(by: &Authority) -> Result<(tempfile::TempDir, Attacker)> {
    let top = tempfile::tempdir()?;
    let attacker = Attacker { dir: top.path().join("medium"), outside: top.path().join("outside") };
    write(&attacker.dir, by, image_key()?)?;
    Ok((top, attacker))
}

type Attack = fn(&Attacker) -> Result<()>;

const ATTACKS: &[(&str, Flaw, Attack)] = &[
    ("an absolute path", Flaw::Path, |it| it.list(MANIFEST, "/etc/passwd")),
    ("a path upwards", Flaw::Path, |it| it.list(MANIFEST, "data/../../outside")),
    ("the same among the tags", Flaw::Path, |it| it.list(TAGS, "../outside")),
    ("the same in the contents", Flaw::Path, |it| it.rewrite(CONTENTS, NOTE_PATH, "data/OTHER/../../../outside")),
    ("the same encoded", Flaw::Path, |it| it.list(MANIFEST, "data/%2e%2e%2foutside")),
    ("the same for Windows", Flaw::Path, |it| it.list(MANIFEST, "data/..\\outside")),
    ("a path that steers a terminal", Flaw::Path, |it| it.list(MANIFEST, "data/\u{1b}[2J\u{202e}")),
    ("a file that does", Flaw::Path, |it| Ok(fs::write(it.dir.join("data/a\nerror: \u{1b}[2J"), "")?)),
    ("a label that does", Flaw::Malformed, |it| it.rewrite("bag-info.txt", ": one", ": \u{1b}[2J")),
    ("a link to the same bytes", Flaw::Special, |it| it.link(IMAGE_PATH)),
    ("a link as a parent", Flaw::Special, |it| it.link("data/DICOM")),
    ("a link as a manifest", Flaw::Special, |it| it.link(MANIFEST)),
    ("a hard link", Flaw::Special, |it| it.swap(NOTE_PATH, |to, at| fs::hard_link(to, at))),
    ("a pipe", Flaw::Special, |it| it.swap(TAGS, |_, at| Ok(mknodat(CWD, at, FileType::Fifo, Mode::RWXU, 0)?))),
    ("a link to a device", Flaw::Special, |it| it.swap(CONTENTS, |_, at| symlink("/dev/zero", at))),
    ("a file in no manifest", Flaw::Unlisted, |it| Ok(fs::write(it.dir.join("data/AUTORUN.INF"), "")?)),
    ("a folder in none", Flaw::Unlisted, |it| Ok(fs::create_dir(it.dir.join("data/MORE"))?)),
    ("a list of things to fetch", Flaw::Unlisted, |it| {
        fs::write(it.dir.join("fetch.txt"), "http://localhost/ - data/X\n")?;
        it.list(TAGS, "fetch.txt")
    }),
    ("a file that is gone", Flaw::Missing, |it| Ok(fs::remove_file(it.dir.join(IMAGE_PATH))?)),
    ("a path twice", Flaw::Twice, |it| it.list(MANIFEST, IMAGE_PATH)),
    ("a path in another case", Flaw::Twice, |it| it.list(MANIFEST, &IMAGE_PATH.to_lowercase())),
    ("an entry twice", Flaw::Twice, |it| it.edit(CONTENTS, |text| text.repeat(2)).and_then(|()| it.reseal())),
    ("a huge manifest", Flaw::TooLarge, |it| it.grow(MANIFEST)),
    ("a huge line", Flaw::TooLarge, |it| it.edit(CONTENTS, |text| " ".repeat(1 << 20) + &text)),
    ("too many files", Flaw::TooLarge, |it| {
        it.edit(MANIFEST, |_| (0..FILES_MAX + 99).map(|number| format!("{number:064}  data/{number}\n")).collect())
    }),
    ("a huge size", Flaw::TooLarge, |it| it.rewrite(CONTENTS, ":10,", &format!(":{},", u64::MAX))),
    ("a huge file", Flaw::Size, |it| it.grow(NOTE_PATH)),
    ("a huge receipt", Flaw::Size, |it| it.grow("receipts/OTHER/ST000001/FI000002.TXT.receipt")),
    ("another Payload-Oxum", Flaw::Size, |it| it.rewrite("bag-info.txt", "Oxum: ", "Oxum: 1")),
    ("another version of BagIt", Flaw::Malformed, |it| it.rewrite("bagit.txt", "1.0", "0.97")),
    ("a type that may be deleted", Flaw::Malformed, |it| {
        it.rewrite(CONTENTS, "text/plain", "application/vnd.pacsvault.scratch")
    }),
    ("another tenant", Flaw::Unlisted, |it| it.rewrite("bag-info.txt", "Tenant: main", "Tenant: other")),
    ("rot", Flaw::Digest, |it| it.edit(NOTE_PATH, |text| text.to_uppercase())),
    ("rot in a list", Flaw::Digest, |it| it.edit(CONTENTS, |text| text.replace("note.txt", "nota.txt"))),
    ("rot in the guide", Flaw::Digest, |it| it.edit("README.txt", |text| text.to_uppercase())),
    ("other content in the manifest", Flaw::Digest, |it| it.rewrite(NOTE_PATH, "no ", "a  ")),
    ("other content in all lists", Flaw::Receipt, Attacker::forge_note),
    ("another key in all lists", Flaw::Receipt, |it| it.rewrite(CONTENTS, "note.txt", "report.txt")),
    ("a forger's receipts and CA", Flaw::Receipt, |it| {
        fs::remove_dir_all(&it.dir)?;
        write(&it.dir, &Authority::draw(NOW)?, image_key()?)
    }),
];

#[test]
fn no_hostile_medium_passes() -> Result<()> {
    let ours = Authority::draw(NOW)?;
    for (what, expected, attack) in ATTACKS {
        let (_top, attacker) = scene(&ours)?;
        attack(&attacker)?;
        let error = checked(&attacker.dir, &ours).expect_err(what);
        assert!(matches!(&error, Error::Refused { flaw, .. } if flaw == expected), "{what}: {error}");
        assert!(error.to_string().bytes().all(|byte| (b' '..=b'~').contains(&byte)), "{what}: {error:?}");
    }
    Ok(())
}

#[test]
fn a_signed_file_whose_header_names_another_study_is_refused() -> Result<()> {
    let (ours, top, key) = (Authority::draw(NOW)?, tempfile::tempdir()?, image_key()?);
    write(top.path(), &ours, key.to_string().replacen(&format!("/{}/", key.collection()), "/1.2.999/", 1).parse()?)?;
    assert!(matches!(checked(top.path(), &ours), Err(Error::Refused { flaw: Flaw::OtherImage, .. })));
    Ok(())
}

#[test]
fn what_is_swapped_after_the_check_is_not_read() -> Result<()> {
    let ours = Authority::draw(NOW)?;
    let swaps: [Attack; 3] = [|it| it.link(NOTE_PATH), |it| it.link("data"), Attacker::forge_note];
    for swap in swaps {
        let (top, attacker) = scene(&ours)?;
        let medium = checked(&attacker.dir, &ours)?;
        let (study, note) = (&medium.studies()[0].uid, &medium.entries()[1]);
        let copied = medium.copy_study(study, &top.path().join("before"))?;
        assert_eq!([fs::read(&copied[0].path)?, fs::read(&copied[1].path)?], [IMAGE, NOTE]);
        swap(&attacker)?;
        assert!(!medium.content(note).is_ok_and(|mut content| content.read_to_end(&mut Vec::new()).is_ok()));
        assert!(matches!(medium.describe(note), Err(Error::Refused { .. })));
        assert!(matches!(medium.copy_study(study, &top.path().join("after")), Err(Error::Refused { .. })));
    }
    Ok(())
}

#[test]
fn a_medium_that_was_rewritten_as_a_whole_is_found_by_the_register_each_time() -> Result<()> {
    let ours = Authority::draw(NOW)?;
    let (_top, attacker) = scene(&ours)?;
    let records =
        |last: &v1::JobReport| [v1::JobReportRecord { last: Some(last.clone()), ..v1::JobReportRecord::default() }];
    let true_one = checked(&attacker.dir, &ours)?;
    let mut last = register::good(&true_one, 0);
    attacker.rewrite("README.txt", "Store it securely", "Pass it on")?;
    let rewritten = checked(&attacker.dir, &ours)?;
    for _ in 0..2 {
        last = register::failed(&last, &register::knows(&records(&last), &rewritten).expect_err("found"));
    }
    assert!(register::knows(&records(&last), &true_one)? && !register::knows(&[], &true_one)?);
    Ok(())
}

/// Not a test of its own: what the dying processes run.
#[test]
fn child() -> Result<()> {
    env::var_os("MEDIUM").map_or(Ok(()), |dir| write(Path::new(&dir), &Authority::draw(NOW)?, image_key()?))
}

#[test]
fn a_crash_leaves_no_medium_or_a_whole_one() -> Result<()> {
    for point in ["media.1", "media.2", "files.2", "files.4"] {
        for passing in 1.. {
            let (top, mut child) = (tempfile::tempdir()?, Command::new(env::current_exe()?));
            child.args(["hostile_media::child", "--exact", "--nocapture"]).env("MEDIUM", top.path());
            let has_died = crash::dies_at(&mut child, &format!("{point}#{passing}")).is_some();
            match Medium::open(top.path()) {
                Err(Error::NoBag) => assert!(has_died),
                opened => {
                    let medium = opened?;
                    medium.check_own()?;
                    medium.entries().iter().try_for_each(|entry| medium.check(entry, &[]))?;
                    assert!(!has_died || point == "files.4", "{point}#{passing}");
                }
            }
            if !has_died {
                assert!(passing > 1, "{point} is never passed");
                break;
            }
        }
        println!("{}{point}", crash::CROSSED);
    }
    Ok(())
}
