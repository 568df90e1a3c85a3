//! Runs the fuzz target that `PACSVAULT_FUZZ_TARGET` names. Before the run, it writes the seeds of
//! that target to the corpus directory, which is the first argument that is a directory.
#![no_main]

use std::{fs, path::PathBuf, sync::LazyLock};

use libfuzzer_sys::fuzz_target;
use pacsvault_fuzz::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = std::env::var("PACSVAULT_FUZZ_TARGET").unwrap_or_default();
    let target = TARGETS.iter().find(|target| target.name == name);
    target.unwrap_or_else(|| {
        let names: Vec<&str> = TARGETS.iter().map(|target| target.name).collect();
        eprintln!("set PACSVAULT_FUZZ_TARGET to one of: {}", names.join(", "));
        std::process::exit(2);
    })
});

fn write_seeds() {
    let mut arguments = std::env::args_os().skip(1).map(PathBuf::from);
    let Some(corpus) = arguments.find(|path| path.is_dir()) else {
        return;
    };
    for (index, seed) in (TARGET.seeds)().iter().enumerate() {
        let path = corpus.join(format!("{}-seed-{index}", TARGET.name));
        fs::write(path, seed).expect("the corpus directory is writable");
    }
}

fuzz_target!(init: write_seeds(), |input: &[u8]| {
    (TARGET.run)(input);
});
