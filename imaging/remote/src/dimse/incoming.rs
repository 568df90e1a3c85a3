//! Passes each C-STORE sub-operation to the retrieval that requested it.
//!
//! The Move Originator attributes are optional and are not unique across associations, so an
//! instance is assigned by the Study Instance UID in its data set.

use std::{collections::HashSet, io, sync::Arc, time::Duration};

use futures::{StreamExt, future::BoxFuture};
use pacsvault_dicom::{part10::FileMeta, tags};
use pacsvault_dimse::{
    association::{DimseRequest, Service},
    command::{field, status},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot};

use crate::{
    file::{PeekedFile, prepend, with_stall_limit},
    query::is_uid,
    retrieval::{AnnouncedSop, IncomingInstance, Part, Selection},
};

/// An instance whose sender is waiting for a status.
pub(super) struct Delivery {
    pub instance: IncomingInstance,
    pub status: oneshot::Sender<u16>,
}

pub(super) struct Router {
    routes: Mutex<Vec<Route>>,
    timeout: Duration,
    /// The status for an instance that no retrieval has requested.
    unrequested_status: u16,
}

/// A retrieval. Its channel is closed when it ends.
struct Route {
    study_uid: String,
    /// The instances that were requested individually.
    instance_uids: HashSet<String>,
    deliveries: mpsc::Sender<Delivery>,
}

impl Router {
    pub fn new(timeout: Duration, unrequested_status: u16) -> Arc<Self> {
        Arc::new(Self {
            routes: Mutex::default(),
            timeout,
            unrequested_status,
        })
    }

    /// Accepts the instances of `selection` until the returned channel is closed or dropped.
    pub fn subscribe(&self, selection: &Selection) -> mpsc::Receiver<Delivery> {
        let (deliveries, receiver) = mpsc::channel(1);
        let instance_uids = match &selection.part {
            Part::Instances { instance_uids, .. } => instance_uids.iter().cloned().collect(),
            Part::Study | Part::Series { .. } => HashSet::new(),
        };
        self.open_routes().push(Route {
            study_uid: selection.study_uid.clone(),
            instance_uids,
            deliveries,
        });
        receiver
    }

    fn open_routes(&self) -> MutexGuard<'_, Vec<Route>> {
        let mut routes = self.routes.lock();
        routes.retain(|route| !route.deliveries.is_closed());
        routes
    }

    /// Returns the retrieval that requested an instance. An instance with a wrong or missing study
    /// is also assigned if that is unambiguous, so that the sink can record the defect.
    fn route(&self, study_uid: &str, instance_uid: &str) -> Option<mpsc::Sender<Delivery>> {
        let routes = self.open_routes();
        let by_study = routes.iter().find(|route| route.study_uid == study_uid);
        let by_instance = routes
            .iter()
            .find(|route| route.instance_uids.contains(instance_uid));
        let only_route = routes
            .first()
            .filter(|_| routes.len() == 1 && study_uid.is_empty());
        by_study
            .or(by_instance)
            .or(only_route)
            .map(|route| route.deliveries.clone())
    }

    /// Handles a C-STORE request, and returns the status of its response.
    async fn store(&self, request: &mut DimseRequest) -> io::Result<u16> {
        let data = request.data.take();
        let context = request.context()?;
        let sop_class = request.command.0.ascii(tags::AFFECTED_SOP_CLASS_UID);
        let sop_instance = request.command.0.ascii(tags::AFFECTED_SOP_INSTANCE_UID);
        if sop_class != context.sop_class {
            return Ok(status::SOP_CLASS_NOT_SUPPORTED);
        }
        let Some(data) = data.filter(|_| is_uid(&sop_instance)) else {
            return Ok(status::CANNOT_UNDERSTAND);
        };
        let meta = FileMeta::new(&sop_class, &sop_instance, &context.transfer_syntax).encode();
        let data_set = with_stall_limit(data.into_stream().boxed(), self.timeout);
        let file = PeekedFile::read(prepend(meta.into(), data_set)).await?;
        let study_uid = file
            .identity
            .as_ref()
            .map_or("", |identity| identity.study_uid.as_str());
        let Some(route) = self.route(study_uid, &sop_instance) else {
            return Ok(self.unrequested_status);
        };
        let (sender, receiver) = oneshot::channel();
        let delivery = Delivery {
            instance: IncomingInstance {
                announced: Some(AnnouncedSop {
                    sop_class,
                    sop_instance,
                }),
                file: file.into_stream(),
            },
            status: sender,
        };
        // If the retrieval has ended, the delivery is dropped, which also closes `receiver`.
        let _ = route.send(delivery).await;
        Ok(receiver.await.unwrap_or(status::OUT_OF_RESOURCES))
    }
}

impl Service for Router {
    fn serve(self: Arc<Self>, mut request: DimseRequest) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move {
            let code = match request.command.field() {
                field::C_ECHO => status::SUCCESS,
                field::C_STORE => self.store(&mut request).await?,
                _ => status::UNRECOGNIZED_OPERATION,
            };
            request.respond(&request.command.response(code)).await
        })
    }
}
