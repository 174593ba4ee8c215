//! The maintenance service: runs a scan, and streams its progress and then its result.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::maintenance_server::Maintenance;
use cairn_api::v1::stats_request::By;
use cairn_api::v1::{self, Failure, Reason};
use cairn_api::wire::bounded_codec::ServiceMessage;
use cairn_machine::check_size;
use cairn_machine::limits::PERSISTENCE_ID_BYTES_MAX;
use tonic::{Request, Response, Status};

use super::{Framed, caller, deadline, respond_with_stream};
use crate::access::Access;
use crate::core::Core;
use crate::error::rpc_error;
use crate::maintenance::prune::Prune;
use crate::maintenance::{Progress, catch_up, stats};
use crate::read::stream::{End, Sink, produce};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct MaintenanceService {
    pub core: Arc<Core>,
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    type StatsStream = Framed<v1::StatsResponse>;
    type PruneStream = Framed<v1::PruneResponse>;

    async fn stats(&self, request: Request<v1::StatsRequest>) -> Result<Response<Self::StatsStream>, Status> {
        let (caller, deadline) = (caller(&self.core, &request), deadline(&self.core, request.metadata()));
        let (v1::StatsRequest { persistence_id_prefix, by, separator }, core) = (request.into_inner(), Arc::clone(&self.core));
        let opened = async {
            check_size("persistence_id_prefix bytes", persistence_id_prefix.len(), PERSISTENCE_ID_BYTES_MAX)?;
            check_size("separator bytes", separator.len(), PERSISTENCE_ID_BYTES_MAX)?;
            let by = By::try_from(by).map_err(|_| Failure::new(Reason::Invalid, "by: this node does not know the value"))?;
            let (visible, permit) = (caller.authorize_prefix(&persistence_id_prefix)?, core.list_request_permit()?);
            catch_up(&core, deadline).await?;
            Ok(produce(&self.core, permit, move |sink| async move {
                let progress = Progress::default();
                let scan = stats::scan(&core, &visible, by, &separator, &progress);
                report(&core, &sink, scan, |result| v1::StatsResponse { progress: Some(progress.get()), result }).await
            }))
        };
        respond_with_stream(&self.core, "Maintenance/Stats", opened.await)
    }

    async fn prune(&self, request: Request<v1::PruneRequest>) -> Result<Response<Self::PruneStream>, Status> {
        let (caller, deadline) = (caller(&self.core, &request), deadline(&self.core, request.metadata()));
        let (request, core) = (request.into_inner(), Arc::clone(&self.core));
        let opened = async {
            caller.authorize_every(Access::Delete, &request.persistence_id_prefix)?;
            let (prune, permit) = (Prune::new(&core, request.clone())?, core.list_request_permit()?);
            catch_up(&core, deadline).await?;
            if !request.dry_run {
                tracing::info!(principal = caller.grants()?.name(), ?request, "started to prune");
            }
            Ok(produce(&self.core, permit, move |sink| async move {
                let progress = Progress::default();
                let scan = prune.run(&core, &progress);
                report(&core, &sink, scan, |result| v1::PruneResponse { progress: Some(progress.get()), result }).await
            }))
        };
        respond_with_stream(&self.core, "Maintenance/Prune", opened.await)
    }
}

async fn report<T, Message: ServiceMessage>(
    core: &Core,
    sink: &Sink<Message>,
    scan: impl Future<Output = Result<T, Failure>>,
    message: impl Fn(Option<T>) -> Message,
) -> Result<(), End> {
    // Concurrent with the scan, which may hold a listing permit while the reader stalls.
    let send_progress = async {
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            if let Err(end) = sink.send(message(None)).await {
                return end;
            }
        }
    };
    let result = tokio::select! {
        biased;
        () = core.stopping.cancelled() => return Err(rpc_error::stopping().into()),
        end = send_progress => return Err(end),
        result = scan => result?,
    };
    sink.send(message(Some(result))).await
}
