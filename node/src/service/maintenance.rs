//! The maintenance service: scans, which stream their progress and then their result, repairs, and the audit trail.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::event::persistence_id;
use cairn_api::v1::maintenance_server::Maintenance;
use cairn_api::v1::stats_request::By;
use cairn_api::v1::{self, Failure, Reason};
use cairn_api::wire::bounded_codec::ServiceMessage;
use cairn_machine::check_size;
use cairn_machine::limits::PERSISTENCE_ID_BYTES_MAX;
use tonic::{Request, Response, Status};

use super::{Framed, author, caller, deadline, respond, respond_with_stream};
use crate::access::Access;
use crate::audit;
use crate::core::Core;
use crate::error::rpc_error;
use crate::maintenance::prune::Prune;
use crate::maintenance::revision::Call;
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
        let (author, request, core) = (author(&self.core, &request), request.into_inner(), Arc::clone(&self.core));
        let opened = async {
            caller.authorize_every(Access::Delete, &request.persistence_id_prefix)?;
            let (prune, permit) = (Prune::new(&core, request.clone())?, core.list_request_permit()?);
            catch_up(&core, deadline).await?;
            let (author, prefix) = ((!request.dry_run).then_some(author?), request.persistence_id_prefix);
            // A prune that is interrupted has deleted some events, so its start has an entry of its own.
            if let Some(author) = &author {
                author.record(&core, "journal prune", &prefix, &format!("started: {}", prune.describe())).await;
            }
            Ok(produce(&self.core, permit, move |sink| async move {
                let progress = Progress::default();
                let scan = async {
                    let pruned = prune.run(&core, &progress).await?;
                    if let Some((author, v1::Usage { events, journals, .. })) = author.as_ref().zip(pruned.deleted.as_ref()) {
                        let detail = format!("ended: deleted {events} event(s) of {journals} journal(s)");
                        author.record(&core, "journal prune", &prefix, &detail).await;
                    }
                    Ok(pruned)
                };
                report(&core, &sink, scan, |result| v1::PruneResponse { progress: Some(progress.get()), result }).await
            }))
        };
        respond_with_stream(&self.core, "Maintenance/Prune", opened.await)
    }

    async fn inspect(&self, request: Request<v1::InspectRequest>) -> Result<Response<v1::InspectResponse>, Status> {
        let call = self.call(&request, Access::Read, &request.get_ref().persistence_id);
        respond(&self.core, "Maintenance/Inspect", async { call?.inspect(request.into_inner()).await }.await)
    }

    async fn repair(&self, request: Request<v1::RepairRequest>) -> Result<Response<v1::RepairResponse>, Status> {
        let call = self.call(&request, Access::Write, &request.get_ref().persistence_id);
        respond(&self.core, "Maintenance/Repair", async { call?.repair(request.into_inner()).await }.await)
    }

    async fn undelete(&self, request: Request<v1::UndeleteRequest>) -> Result<Response<v1::UndeleteResponse>, Status> {
        let call = self.call(&request, Access::Write, &request.get_ref().persistence_id);
        respond(&self.core, "Maintenance/Undelete", async { call?.undelete(request.into_inner()).await }.await)
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> Result<Response<v1::DeleteResponse>, Status> {
        let call = self.call(&request, Access::Delete, &request.get_ref().persistence_id);
        respond(&self.core, "Maintenance/Delete", async { call?.delete(request.into_inner()).await }.await)
    }

    async fn list_audit(&self, request: Request<v1::ListAuditRequest>) -> Result<Response<v1::ListAuditResponse>, Status> {
        let (caller, deadline) = (caller(&self.core, &request), deadline(&self.core, request.metadata()));
        let page = async {
            catch_up(&self.core, deadline).await?;
            audit::list(&self.core, request.into_inner(), &caller.grants()?).await
        };
        respond(&self.core, "Maintenance/ListAudit", page.await)
    }
}

impl MaintenanceService {
    fn call<T>(&self, request: &Request<T>, access: Access, id: &str) -> Result<Call<'_>, Failure> {
        let (core, id) = (&*self.core, persistence_id(id)?);
        caller(core, request).authorize(access, &id)?;
        Ok(Call { core, id, author: author(core, request)?, deadline: deadline(core, request.metadata()) })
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
