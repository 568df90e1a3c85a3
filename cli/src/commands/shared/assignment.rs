//! Reports how images differ from the patient to whom a command assigns them.

use pacsvault_client::curation::assignment::Assignment;
use pacsvault_ports::peer::ErrorCode;

use crate::{failure::Failure, output::eprint_line};

/// Prints the differences. If the command is about to make its change, a contradiction requires `force`.
pub fn check(assignment: &Assignment, is_confirmed: bool, force: bool) -> Result<(), Failure> {
    for difference in &assignment.differences {
        eprint_line(format!("warning: {difference}"));
    }
    if !assignment.is_contradiction || force {
        return Ok(());
    }
    if !is_confirmed {
        eprint_line("warning: the images may show another person, so this change requires --force");
        return Ok(());
    }
    let message = "the images have another name, birth date or sex than the patient";
    Err(Failure::new(ErrorCode::AmbiguousPatient, message)
        .with_hint("check the ID, and add --force if they do show this patient"))
}
