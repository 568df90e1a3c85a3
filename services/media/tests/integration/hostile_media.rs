//! Tests that readers reject media that are tampered with, corrupt or incomplete.

use std::{
    env,
    fs::{self, File},
    io::Read,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Result;
use pacsvault_media::{Defect, Error, FILES_MAX, Form, Item, Label, Medium, Writer, inventory};
use pacsvault_model::{
    ids::{Digest, LayoutVersion, LogIndex, ObjectKey, Term, VersionNumber, WallMillis, WriteId},
    receipt::Receipt,
    wire::v1,
};
use pacsvault_ports::crash;
use pacsvault_security::{Authority, Credentials, Role, Signer, pki::CertificateRequest};
use rustix::fs::{CWD, FileType, Mode, mknodat};
use sha2::{Digest as _, Sha256};

const NOW: WallMillis = WallMillis(1_800_000_000_000);
const IMAGE: &[u8] = include_bytes!("../../../../dicom/tests/cases/form-bare-explicit.dcm");
const NOTE: &[u8] = b"no finding";
const IMAGE_PATH: &str = "data/DICOM/ST000001/SE000001/IM000001";
const NOTE_PATH: &str = "data/OTHER/ST000001/FI000002.TXT";
const MANIFEST: &str = "manifest-sha256.txt";
const TAG_MANIFEST: &str = "tagmanifest-sha256.txt";
const CONTENTS: &str = "contents.jsonl";

/// Returns an item whose receipt is signed under `authority`. The write is dated long before the
/// signer's certificate was issued.
fn signed_item(authority: &Authority, key: ObjectKey, content: &[u8]) -> Result<Item> {
    let issued = authority.certify(&CertificateRequest {
        role: Role::Gateway,
        name: "main",
        hosts: &[],
        now: NOW,
        days: 90,
    })?;
    let signer = Signer::new(&Credentials::from_pem(
        authority.certificate_pem(),
        &issued.certificate_pem,
        &issued.key_pem,
        NOW,
    )?)?;
    let version = VersionNumber(1);
    let time = WallMillis(NOW.0 / 2);
    let size_bytes = content.len() as u64;
    let receipt = Receipt {
        cluster: authority.cluster(),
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
        signing_time: Some(NOW),
        single_provider: None,
    };
    let digest = receipt.digest;
    let receipt = signer.sign_receipt(receipt.encode()).encode();
    let media_type = "text/plain".to_owned();
    let attributes = Vec::new();
    Ok(Item {
        key,
        version,
        time,
        media_type,
        size_bytes,
        digest,
        receipt,
        attributes,
        form: Form::Unchanged,
    })
}

fn image_key() -> Result<ObjectKey> {
    let header = pacsvault_dicom::read(IMAGE, IMAGE.len() as u64)?;
    Ok(ObjectKey::for_instance(&"main".parse()?, &header))
}

/// Writes a medium that contains the test image under `key`, and a text document.
fn write_medium(dir: &Path, authority: &Authority, key: ObjectKey) -> Result<()> {
    let label = Label {
        name: "one".to_owned(),
        cluster: authority.cluster(),
        tenant: key.tenant.clone(),
        time: NOW,
    };
    let mut writer = Writer::begin(dir, label, authority.certificate_pem(), u64::MAX)?;
    let note = format!("main/{}/@/note.txt", key.collection()).parse()?;
    for (key, content) in [(key, IMAGE), (note, NOTE)] {
        let item = signed_item(authority, key, content)?;
        let mut item_writer = writer.add(&item)?;
        item_writer.write(content)?;
        item_writer.finish()?;
    }
    writer.finish()?;
    Ok(())
}

/// Opens a medium and runs all checks that an import performs.
fn open_and_verify(dir: &Path, authority: &Authority) -> Result<Medium, Error> {
    let medium = Medium::open(dir)?;
    medium.verify_metadata()?;
    medium.entries().iter().try_for_each(|entry| {
        medium.verify_entry(entry, &[authority.certificate_pem().to_owned()])
    })?;
    medium
        .entries()
        .iter()
        .try_for_each(|entry| medium.verify_header(entry))?;
    Ok(medium)
}

/// An attacker who can modify a medium, but has no private keys.
struct Attacker {
    dir: PathBuf,
    outside: PathBuf,
}

impl Attacker {
    fn edit(&self, path: &str, change: impl FnOnce(String) -> String) -> Result<()> {
        Ok(fs::write(
            self.dir.join(path),
            change(fs::read_to_string(self.dir.join(path))?),
        )?)
    }

    /// Replaces text in a file, and updates all digests to match.
    fn rewrite(&self, path: &str, from: &str, to: &str) -> Result<()> {
        self.edit(path, |text| text.replace(from, to))?;
        self.update_manifests()
    }

    /// Adds a path to a manifest.
    fn add_to_manifest(&self, manifest: &str, path: &str) -> Result<()> {
        self.edit(manifest, |text| {
            format!("{text}{}  {path}\n", "0".repeat(64))
        })?;
        self.update_manifests()
    }

    fn update_manifests(&self) -> Result<()> {
        let rehash = |line: &str| match fs::read(self.dir.join(&line[66..])) {
            Ok(bytes) => format!("{}{}\n", Digest(Sha256::digest(bytes).into()), &line[64..]),
            Err(_) => format!("{line}\n"),
        };
        [MANIFEST, TAG_MANIFEST]
            .into_iter()
            .try_for_each(|name| self.edit(name, |text| text.lines().map(rehash).collect()))
    }

    /// Moves a file or directory out of the medium, and calls `create_replacement` with its new and
    /// its original path.
    fn swap(
        &self,
        path: &str,
        create_replacement: impl FnOnce(&Path, &Path) -> std::io::Result<()>,
    ) -> Result<()> {
        fs::rename(self.dir.join(path), &self.outside)?;
        Ok(create_replacement(&self.outside, &self.dir.join(path))?)
    }

    fn replace_with_symlink(&self, path: &str) -> Result<()> {
        self.swap(path, |target, link| symlink(target, link))
    }

    /// Extends a file to 64 GiB without allocating disk space.
    fn grow(&self, path: &str) -> Result<()> {
        Ok(File::options()
            .write(true)
            .open(self.dir.join(path))?
            .set_len(1 << 36)?)
    }

    fn forge_note(&self) -> Result<()> {
        fs::write(self.dir.join(NOTE_PATH), b"a fracture")?;
        self.rewrite(
            CONTENTS,
            &Digest::of(NOTE).to_string(),
            &Digest::of(b"a fracture").to_string(),
        )
    }
}

fn set_up_attack(authority: &Authority) -> Result<(tempfile::TempDir, Attacker)> {
    let temp_dir = tempfile::tempdir()?;
    let attacker = Attacker {
        dir: temp_dir.path().join("medium"),
        outside: temp_dir.path().join("outside"),
    };
    write_medium(&attacker.dir, authority, image_key()?)?;
    Ok((temp_dir, attacker))
}

type Attack = fn(&Attacker) -> Result<()>;

const ATTACKS: &[(&str, Defect, Attack)] = &[
    ("an absolute path", Defect::UnsafePath, |attacker| {
        attacker.add_to_manifest(MANIFEST, "/etc/passwd")
    }),
    (
        "a parent directory traversal",
        Defect::UnsafePath,
        |attacker| attacker.add_to_manifest(MANIFEST, "data/../../outside"),
    ),
    (
        "a traversal in the tag manifest",
        Defect::UnsafePath,
        |attacker| attacker.add_to_manifest(TAG_MANIFEST, "../outside"),
    ),
    (
        "a traversal in the contents list",
        Defect::UnsafePath,
        |attacker| attacker.rewrite(CONTENTS, NOTE_PATH, "data/OTHER/../../../outside"),
    ),
    (
        "a percent-encoded traversal",
        Defect::UnsafePath,
        |attacker| attacker.add_to_manifest(MANIFEST, "data/%2e%2e%2foutside"),
    ),
    (
        "a traversal with a backslash",
        Defect::UnsafePath,
        |attacker| attacker.add_to_manifest(MANIFEST, "data/..\\outside"),
    ),
    (
        "terminal escapes in a path",
        Defect::UnsafePath,
        |attacker| attacker.add_to_manifest(MANIFEST, "data/\u{1b}[2J\u{202e}"),
    ),
    (
        "terminal escapes in a file name",
        Defect::UnsafePath,
        |attacker| {
            Ok(fs::write(
                attacker.dir.join("data/a\nerror: \u{1b}[2J"),
                "",
            )?)
        },
    ),
    (
        "terminal escapes in the label",
        Defect::Malformed,
        |attacker| attacker.rewrite("bag-info.txt", ": one", ": \u{1b}[2J"),
    ),
    (
        "a link to the same bytes",
        Defect::SpecialFile,
        |attacker| attacker.replace_with_symlink(IMAGE_PATH),
    ),
    ("a link as a parent", Defect::SpecialFile, |attacker| {
        attacker.replace_with_symlink("data/DICOM")
    }),
    ("a link as a manifest", Defect::SpecialFile, |attacker| {
        attacker.replace_with_symlink(MANIFEST)
    }),
    ("a hard link", Defect::SpecialFile, |attacker| {
        attacker.swap(NOTE_PATH, |target, link| fs::hard_link(target, link))
    }),
    ("a pipe", Defect::SpecialFile, |attacker| {
        attacker.swap(TAG_MANIFEST, |_, link| {
            Ok(mknodat(CWD, link, FileType::Fifo, Mode::RWXU, 0)?)
        })
    }),
    ("a link to a device", Defect::SpecialFile, |attacker| {
        attacker.swap(CONTENTS, |_, link| symlink("/dev/zero", link))
    }),
    ("a file in no manifest", Defect::Unlisted, |attacker| {
        Ok(fs::write(attacker.dir.join("data/AUTORUN.INF"), "")?)
    }),
    ("a directory in no manifest", Defect::Unlisted, |attacker| {
        Ok(fs::create_dir(attacker.dir.join("data/MORE"))?)
    }),
    ("a BagIt fetch file", Defect::Unlisted, |attacker| {
        fs::write(
            attacker.dir.join("fetch.txt"),
            "http://localhost/ - data/X\n",
        )?;
        attacker.add_to_manifest(TAG_MANIFEST, "fetch.txt")
    }),
    ("a missing file", Defect::Missing, |attacker| {
        Ok(fs::remove_file(attacker.dir.join(IMAGE_PATH))?)
    }),
    ("a duplicate path", Defect::Duplicate, |attacker| {
        attacker.add_to_manifest(MANIFEST, IMAGE_PATH)
    }),
    (
        "a duplicate path in lower case",
        Defect::Duplicate,
        |attacker| attacker.add_to_manifest(MANIFEST, &IMAGE_PATH.to_lowercase()),
    ),
    ("a duplicate entry", Defect::Duplicate, |attacker| {
        attacker
            .edit(CONTENTS, |text| text.repeat(2))
            .and_then(|()| attacker.update_manifests())
    }),
    ("a huge manifest", Defect::TooLarge, |attacker| {
        attacker.grow(MANIFEST)
    }),
    ("a huge line", Defect::TooLarge, |attacker| {
        attacker.edit(CONTENTS, |text| " ".repeat(1 << 20) + &text)
    }),
    ("too many files", Defect::TooLarge, |attacker| {
        attacker.edit(MANIFEST, |_| {
            (0..FILES_MAX + 99)
                .map(|number| format!("{number:064}  data/{number}\n"))
                .collect()
        })
    }),
    ("a huge size", Defect::TooLarge, |attacker| {
        attacker.rewrite(CONTENTS, ":10,", &format!(":{},", u64::MAX))
    }),
    ("a huge file", Defect::SizeMismatch, |attacker| {
        attacker.grow(NOTE_PATH)
    }),
    ("a huge receipt", Defect::SizeMismatch, |attacker| {
        attacker.grow("receipts/OTHER/ST000001/FI000002.TXT.receipt")
    }),
    ("another Payload-Oxum", Defect::SizeMismatch, |attacker| {
        attacker.rewrite("bag-info.txt", "Oxum: ", "Oxum: 1")
    }),
    ("another version of BagIt", Defect::Malformed, |attacker| {
        attacker.rewrite("bagit.txt", "1.0", "0.97")
    }),
    ("a disposable media type", Defect::Malformed, |attacker| {
        attacker.rewrite(CONTENTS, "text/plain", "application/vnd.pacsvault.scratch")
    }),
    ("another tenant", Defect::Unlisted, |attacker| {
        attacker.rewrite("bag-info.txt", "Tenant: main", "Tenant: other")
    }),
    ("a corrupt object", Defect::DigestMismatch, |attacker| {
        attacker.edit(NOTE_PATH, |text| text.to_uppercase())
    }),
    (
        "a corrupt contents list",
        Defect::DigestMismatch,
        |attacker| attacker.edit(CONTENTS, |text| text.replace("note.txt", "nota.txt")),
    ),
    ("a corrupt README", Defect::DigestMismatch, |attacker| {
        attacker.edit("README.txt", |text| text.to_uppercase())
    }),
    (
        "modified content with updated manifests",
        Defect::DigestMismatch,
        |attacker| attacker.rewrite(NOTE_PATH, "no ", "a  "),
    ),
    (
        "modified content with updated manifests and contents list",
        Defect::InvalidReceipt,
        Attacker::forge_note,
    ),
    (
        "a modified key with updated manifests",
        Defect::InvalidReceipt,
        |attacker| attacker.rewrite(CONTENTS, "note.txt", "report.txt"),
    ),
    (
        "a forger's receipts and CA",
        Defect::InvalidReceipt,
        |attacker| {
            fs::remove_dir_all(&attacker.dir)?;
            write_medium(&attacker.dir, &Authority::generate(NOW)?, image_key()?)
        },
    ),
];

#[test]
fn every_attack_is_rejected_with_the_expected_defect() -> Result<()> {
    let authority = Authority::generate(NOW)?;
    for (description, expected, attack) in ATTACKS {
        let (_temp_dir, attacker) = set_up_attack(&authority)?;
        attack(&attacker)?;
        let error = open_and_verify(&attacker.dir, &authority).expect_err(description);
        assert!(
            matches!(&error, Error::InvalidFile { defect, .. } if defect == expected),
            "{description}: {error}"
        );
        assert!(
            error
                .to_string()
                .bytes()
                .all(|byte| (b' '..=b'~').contains(&byte)),
            "{description}: {error:?}"
        );
    }
    Ok(())
}

#[test]
fn signed_file_with_header_of_another_study_is_rejected() -> Result<()> {
    let authority = Authority::generate(NOW)?;
    let temp_dir = tempfile::tempdir()?;
    let key = image_key()?;
    write_medium(
        temp_dir.path(),
        &authority,
        key.to_string()
            .replacen(&format!("/{}/", key.collection()), "/1.2.999/", 1)
            .parse()?,
    )?;
    assert!(matches!(
        open_and_verify(temp_dir.path(), &authority),
        Err(Error::InvalidFile {
            defect: Defect::HeaderMismatch,
            ..
        })
    ));
    Ok(())
}

#[test]
fn file_replaced_after_verification_is_rejected() -> Result<()> {
    let authority = Authority::generate(NOW)?;
    let swaps: [Attack; 3] = [
        |attacker| attacker.replace_with_symlink(NOTE_PATH),
        |attacker| attacker.replace_with_symlink("data"),
        Attacker::forge_note,
    ];
    for swap in swaps {
        let (temp_dir, attacker) = set_up_attack(&authority)?;
        let medium = open_and_verify(&attacker.dir, &authority)?;
        let study = &medium.studies()[0].uid;
        let note = &medium.entries()[1];
        let copied = medium.copy_study(study, &temp_dir.path().join("before"))?;
        assert_eq!(
            [fs::read(&copied[0].path)?, fs::read(&copied[1].path)?],
            [IMAGE, NOTE]
        );
        swap(&attacker)?;
        assert!(
            !medium
                .open_content(note)
                .is_ok_and(|mut content| content.read_to_end(&mut Vec::new()).is_ok())
        );
        assert!(matches!(
            medium.describe(note),
            Err(Error::InvalidFile { .. })
        ));
        assert!(matches!(
            medium.copy_study(study, &temp_dir.path().join("after")),
            Err(Error::InvalidFile { .. })
        ));
    }
    Ok(())
}

#[test]
fn inventory_detects_rewritten_medium_on_every_verification() -> Result<()> {
    let authority = Authority::generate(NOW)?;
    let (_temp_dir, attacker) = set_up_attack(&authority)?;
    let records = |last: &v1::JobReport| {
        [v1::JobReportRecord {
            last: Some(last.clone()),
            ..v1::JobReportRecord::default()
        }]
    };
    let original = open_and_verify(&attacker.dir, &authority)?;
    let mut last = inventory::success_report(&original, 0);
    attacker.rewrite("README.txt", "Store it securely", "Pass it on")?;
    let rewritten = open_and_verify(&attacker.dir, &authority)?;
    for _ in 0..2 {
        last = inventory::failure_report(
            &last,
            &inventory::contains(&records(&last), &rewritten).expect_err("the fingerprint differs"),
        );
    }
    assert!(
        inventory::contains(&records(&last), &original)? && !inventory::contains(&[], &original)?
    );
    Ok(())
}

/// The entry point of the child processes of the crash test. It does nothing unless `MEDIUM` is
/// set.
#[test]
fn child() -> Result<()> {
    env::var_os("MEDIUM").map_or(Ok(()), |dir| {
        write_medium(Path::new(&dir), &Authority::generate(NOW)?, image_key()?)
    })
}

#[test]
fn crash_leaves_either_no_medium_or_a_complete_one() -> Result<()> {
    for point in ["media.1", "media.2", "files.2", "files.4"] {
        for occurrence in 1.. {
            let temp_dir = tempfile::tempdir()?;
            let mut child = Command::new(env::current_exe()?);
            child
                .args(["hostile_media::child", "--exact", "--nocapture"])
                .env("MEDIUM", temp_dir.path());
            let crashed =
                crash::run_until_crash(&mut child, &format!("{point}#{occurrence}")).is_some();
            match Medium::open(temp_dir.path()) {
                Err(Error::NotABag) => assert!(crashed),
                opened => {
                    let medium = opened?;
                    medium.verify_metadata()?;
                    medium
                        .entries()
                        .iter()
                        .try_for_each(|entry| medium.verify_entry(entry, &[]))?;
                    assert!(!crashed || point == "files.4", "{point}#{occurrence}");
                }
            }
            if !crashed {
                assert!(occurrence > 1, "{point} is never reached");
                break;
            }
        }
        println!("{}{point}", crash::CROSSED);
    }
    Ok(())
}
