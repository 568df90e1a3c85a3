//! The `study generate` command, which writes a synthetic study.

use pacsvault_cli_args::Sample;
use pacsvault_dev::synthetic::{self, Recipe};
use pacsvault_ports::peer::ErrorCode;
use serde_json::json;

use crate::{
    context::Context,
    failure::Failure,
    output::{counted, path_text, size_text},
};

/// A synthetic study.
pub fn run(context: &Context, args: Sample) -> Result<(), Failure> {
    if args.slices == 0 && args.frames == 0 {
        return Err(Failure::usage("cannot generate an empty study; set --slices or --frames to at least 1"));
    }
    let recipe = Recipe { seed: args.seed, slices: args.slices, frames: args.frames };
    let bar = context.out.bytes_bar(u64::from(args.slices + args.frames) * (512 << 10));
    let mut bytes = 0;
    let paths = synthetic::write_study(&args.dir, recipe, |written| {
        bytes += written;
        bar.inc(written);
    });
    bar.finish_and_clear();
    let paths = paths
        .map_err(|error| Failure::failed(ErrorCode::FileError, format!("cannot write the generated study: {error}")))?;
    let study = synthetic::study_uid(recipe);
    let value = json!({"study": study, "files": paths.len(), "bytes": bytes, "dir": path_text(&args.dir)});
    context.out.either(&value, || {
        format!(
            "Generated study {study} with {} ({}) in {}.\nTo store it, run: pacsvault study put {2}",
            counted(paths.len(), "file"),
            size_text(bytes),
            path_text(&args.dir)
        )
    });
    Ok(())
}
