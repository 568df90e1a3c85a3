//! Queues studies for the evaluation of their retention rules after a change in their content.

use pacsvault_model::{
    catalog::{Error, View},
    ids::ObjectScope,
    wire::{encode_framed, v1},
};

use crate::{
    context::CommandContext,
    overlay::Overlay,
    tables::{Table, read_message},
};

/// Returns whether `study` has a pending evaluation that could extend its retention.
pub(crate) fn may_extend(view: &dyn View, study: &ObjectScope) -> Result<bool, Error> {
    Ok(
        read_message::<v1::DueRecord>(view, &Table::PendingEvaluation.scope_key(study))?
            .is_some_and(|pending| pending.may_extend),
    )
}

/// Queues a study for evaluation after it has lost a version, because it may now belong to a
/// different patient. Unlike `on_version_added`, this function does not protect the study until the
/// evaluation.
pub(crate) fn on_version_removed(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
    scope: &ObjectScope,
) -> Result<(), Error> {
    if scope.study().is_some() {
        let pending = v1::DueRecord {
            index: context.index.0,
            may_extend: may_extend(overlay, scope)?,
            is_recheck: false,
        };
        overlay.put(
            Table::PendingEvaluation.scope_key(scope),
            encode_framed(&pending),
        );
    }
    Ok(())
}
