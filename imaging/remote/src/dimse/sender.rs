//! C-STORE as a service class user (`SPEC: PS3.4 Annex B`).

use std::{collections::BTreeSet, sync::Arc};

use pacsvault_dicom::{
    tags,
    transfer_syntax::{IMPLICIT_LITTLE, has_native_pixel_data},
};
use pacsvault_dimse::{
    command::{Command, field, status},
    connect::CONTEXTS_MAX,
};

use super::{
    contexts::Contexts,
    pool::Pool,
    session::{Session, response_status},
};
use crate::{
    error::{RemoteError, Status},
    file::{Format, OutgoingFile, Stored, prepend},
    implicit_vr::to_implicit_vr,
};

const OPERATION: &str = "C-STORE";

pub(crate) struct DimseSender {
    pool: Arc<Pool>,
    /// The formats to propose, in order of priority.
    formats: Vec<Format>,
    /// The association between two requests. A request that is interrupted does not return it.
    session: Option<Session>,
}

impl DimseSender {
    pub(super) fn new(pool: Arc<Pool>, formats: BTreeSet<Format>) -> Self {
        Self {
            pool,
            formats: formats.into_iter().filter(Format::is_valid).collect(),
            session: None,
        }
    }

    pub async fn send(&mut self, file: OutgoingFile) -> Result<Stored, RemoteError> {
        let OutgoingFile {
            format,
            instance_uid,
            mut data_set,
            prefix,
        } = file;
        let session = self.take_session(&format).await?;
        let Format {
            sop_class,
            transfer_syntax,
        } = format;
        let mut context = session.find_context(&sop_class, &[&transfer_syntax]);
        // Every receiver must support this transfer syntax (`SPEC: PS3.5 §10.1`).
        if context.is_none() && has_native_pixel_data(&transfer_syntax) {
            context = session.find_context(&sop_class, &[IMPLICIT_LITTLE]);
            data_set = to_implicit_vr(prepend(prefix, data_set));
        }
        let Some((context_id, _)) = context else {
            self.session = Some(session);
            return Err(RemoteError::Unsupported {
                operation: OPERATION,
                feature: format!("SOP Class {sop_class} in transfer syntax {transfer_syntax}"),
            });
        };
        let command = |message_id| {
            Command::request(field::C_STORE, message_id)
                .with_medium_priority()
                .with_text(tags::AFFECTED_SOP_CLASS_UID, &sop_class)
                .with_text(tags::AFFECTED_SOP_INSTANCE_UID, &instance_uid)
        };
        let response = session
            .association()
            .request(context_id, command, Some(data_set), self.pool.timeout)
            .await;
        let response = response.map_err(|error| RemoteError::interrupted(OPERATION, error))?;
        self.session = Some(session);
        match response_status(&response.command) {
            status::SUCCESS => Ok(Stored { warning: None }),
            // These are the warning statuses (`SPEC: PS3.7 Annex C`).
            code @ (0x0001 | 0x0107 | 0x0116 | 0xb000..=0xbfff) => Ok(Stored {
                warning: Some(code),
            }),
            code => Err(RemoteError::Status {
                operation: OPERATION,
                status: Status::Dimse(code),
            }),
        }
    }

    pub async fn release(&mut self) {
        if let Some(session) = self.session.take() {
            session.release().await;
        }
    }

    /// Returns an association on which `format` was proposed.
    async fn take_session(&mut self, format: &Format) -> Result<Session, RemoteError> {
        let usable = self.session.take_if(|session| {
            session.association().is_open()
                && session
                    .contexts
                    .contains(&format.sop_class, &format.transfer_syntax)
        });
        if let Some(session) = usable {
            return Ok(session);
        }
        self.release().await;
        self.formats.retain(|other| other != format);
        self.formats.insert(0, format.clone());
        self.formats.truncate(CONTEXTS_MAX);
        self.pool.acquire(Contexts::for_store(&self.formats)).await
    }
}
