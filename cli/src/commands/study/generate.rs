//! The `study generate` command, which writes a synthetic study.

use std::path::Path;

use pacsvault_cli::dev::synthetic::{self, StudySpec};
use pacsvault_cli_args::StudyGenerate;
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Report, count_text, path_text, size_text},
};

pub fn run(context: &Context, args: StudyGenerate) -> Result<(), Failure> {
    if args.slices == 0 && args.frames == 0 {
        return Err(Failure::usage(
            "cannot generate an empty study; set --slices or --frames to at least 1",
        ));
    }
    let spec = StudySpec {
        seed: args.seed,
        slices: args.slices,
        frames: args.frames,
    };
    // The total is an estimate of 512 KiB for each slice or frame.
    let bar = context
        .out
        .bytes_bar(u64::from(args.slices + args.frames) * (512 << 10));
    let mut size_bytes = 0;
    let paths = synthetic::write_study(&args.dir, spec, |written_bytes| {
        size_bytes += written_bytes;
        bar.inc(written_bytes);
    });
    bar.finish_and_clear();
    let paths = paths.map_err(|error| {
        Failure::new(
            ErrorCode::FileError,
            format!("cannot write the generated study: {error}"),
        )
    })?;
    let study = synthetic::study_uid(spec);
    context.out.print(&StudyGenerated {
        study,
        files: paths.len(),
        size_bytes,
        dir: &args.dir,
    });
    Ok(())
}

struct StudyGenerated<'a> {
    study: String,
    files: usize,
    size_bytes: u64,
    dir: &'a Path,
}

impl Report for StudyGenerated<'_> {
    fn json(&self) -> Value {
        json!({"study": self.study, "files": self.files, "bytes": self.size_bytes, "dir": path_text(self.dir)})
    }

    fn text(&self) -> String {
        let dir = path_text(self.dir);
        format!(
            "Generated study {} with {} ({}) in {dir}.\nTo store it, run: pacsvault study put \
             {dir}",
            self.study,
            count_text(self.files, "file"),
            size_text(self.size_bytes)
        )
    }
}
