//! The caller of one RPC, as its handler sees it.

use std::sync::{Arc, OnceLock};

use cairn_api::v1::{Applied, Failure, Retry};
use cairn_machine::{Command, PersistenceId, Skipped};
use cairn_storage::StoreError;
use cairn_storage::store::PositionsPage;
use http::Uri;

use super::gate::{Credentials, Gate};
use super::policy::{Access, Principal, Role};
use super::prefixes::Prefixes;
use super::rules::Need;
use crate::error::rpc_error;

/// Allows everything on a node without access control.
#[derive(Clone)]
pub(crate) struct Caller(Option<Arc<Call>>);

struct Call {
    gate: Arc<Gate>,
    credentials: Credentials,
    uri: Uri,
    need: Need,
    /// The journals that the handler was allowed to use, and that its stream therefore depends on.
    held: OnceLock<(Access, Prefixes)>,
    /// The same for a consumer group, and whether that needs the grant `consume`.
    group: OnceLock<(PersistenceId, bool)>,
}

impl Call {
    /// The principal under the current policy, if that still allows everything that this call was allowed.
    fn principal(&self) -> Result<Arc<Principal>, Failure> {
        let principal = self.gate.authenticate(&self.credentials, self.uri.path())?;
        self.need.check(&principal).map_err(|lack| self.gate.denied(&principal, self.uri.path(), lack, None))?;
        if let Some((access, held)) = self.held.get() {
            held.as_slice().iter().try_for_each(|id| self.check(&principal, *access, id))?;
        }
        if let Some((name, needs_grant)) = self.group.get()
            && !principal.may_consume(name.as_str())
            && (*needs_grant || !principal.prefixes(Access::Read).contains(name.as_str()))
        {
            let lack = format_args!("may not consume this group; in auth.file, {}", principal.consume_remedy(&[name.as_str()]));
            return Err(self.gate.denied(&principal, self.uri.path(), lack, Some(name.as_str())));
        }
        Ok(principal)
    }

    fn check(&self, principal: &Principal, access: Access, id: &str) -> Result<(), Failure> {
        if principal.prefixes(access).contains(id) {
            return Ok(());
        }
        let lack = format_args!("has no `{access}` grant for this persistence id");
        Err(self.gate.denied(principal, self.uri.path(), lack, Some(id)))
    }

    fn hold(&self, access: Access, prefixes: Prefixes) {
        assert!(self.held.set((access, prefixes)).is_ok(), "a call is authorized once");
    }
}

impl Caller {
    pub(super) fn new(gate: Arc<Gate>, credentials: Credentials, uri: Uri, need: Need) -> Self {
        Self(Some(Arc::new(Call { gate, credentials, uri, need, held: OnceLock::new(), group: OnceLock::new() })))
    }

    /// The caller on a node without access control.
    pub(crate) fn unrestricted() -> Self {
        Self(None)
    }

    /// Applies the method's rule under the current policy, just before the handler runs.
    pub(super) fn begin(&self) -> Result<(), Failure> {
        let Some(call) = &self.0 else { return Ok(()) };
        let principal = call.principal()?;
        if call.need == Need::Role(Role::Admin) {
            tracing::info!(principal = principal.name, method = call.uri.path(), "admin call");
        }
        Ok(())
    }

    /// Authorizes a call that is about one journal.
    pub(crate) fn authorize(&self, access: Access, id: &PersistenceId) -> Result<(), Failure> {
        let Some(call) = &self.0 else { return Ok(()) };
        call.check(&*call.principal()?, access, id.as_str())?;
        call.hold(access, Prefixes::new([id.as_str()]));
        Ok(())
    }

    /// Authorizes a command.
    pub(crate) fn authorize_command(&self, command: &Command) -> Result<(), Failure> {
        let Some(call) = &self.0 else { return Ok(()) };
        let principal = call.principal()?;
        Access::check_command(command, |access| call.check(&principal, access, command.persistence_id().as_str()))?;
        call.hold(Access::of_command(command), Prefixes::new([command.persistence_id().as_str()]));
        Ok(())
    }

    /// Authorizes a listing or a subscription of the journals that start with `prefix`. Fails if the caller may read none.
    pub(crate) fn authorize_prefix(&self, prefix: &str) -> Result<Visible, Failure> {
        let Some(call) = &self.0 else { return Ok(Visible::all_with(prefix)) };
        let principal = call.principal()?;
        let readable = principal.prefixes(Access::Read);
        let prefixes = readable.within(prefix);
        if prefixes.is_empty() {
            return Err(call.gate.denied(&principal, call.uri.path(), "has no `read` grant within this prefix", Some(prefix)));
        }
        call.hold(Access::Read, prefixes.clone());
        Ok(Visible { prefixes, is_restricted: !readable.contains("") })
    }

    /// Authorizes a call that changes every journal that starts with `prefix`.
    pub(crate) fn authorize_every(&self, access: Access, prefix: &str) -> Result<(), Failure> {
        self.check_every(access, prefix, &format!("has no `{access}` grant for every persistence id with this prefix"))?;
        self.0.iter().for_each(|call| call.hold(access, Prefixes::new([prefix])));
        Ok(())
    }

    /// Authorizes a member of a consumer group, before it learns whether that exists. Without `needs_grant`, `read` on the name is
    /// enough, because a node of release 0.3.0 would refuse a file that has `consume`.
    pub(crate) fn authorize_group(&self, name: &PersistenceId, needs_grant: bool) -> Result<(), Failure> {
        let Some(call) = &self.0 else { return Ok(()) };
        assert!(call.group.set((name.clone(), needs_grant)).is_ok(), "a call is authorized once");
        call.principal().map(drop)
    }

    /// A member must be allowed every event of its group, because no other member gets its share.
    pub(crate) fn authorize_group_events(&self, prefix: &str) -> Result<(), Failure> {
        self.check_every(Access::Read, prefix, "has no `read` grant for every persistence id of this consumer group")?;
        self.0.iter().for_each(|call| call.hold(Access::Read, Prefixes::new([prefix])));
        Ok(())
    }

    fn check_every(&self, access: Access, prefix: &str, lack: &str) -> Result<(), Failure> {
        let Some(call) = &self.0 else { return Ok(()) };
        let principal = call.principal()?;
        if principal.prefixes(access).contains(prefix) {
            return Ok(());
        }
        Err(call.gate.denied(&principal, call.uri.path(), lack, Some(prefix)))
    }

    /// The current grants, for a call that is about many journals. An error must end the call.
    pub(crate) fn grants(&self) -> Result<Grants<'_>, Failure> {
        let Some(call) = &self.0 else { return Ok(Grants(None)) };
        Ok(Grants(Some((call, call.principal().map_err(interrupted)?))))
    }

    /// What a read does with skipped events. Their content needs `admin`, as it does in `Maintenance.Inspect`.
    pub(crate) fn skipped(&self, is_requested: bool) -> Skipped {
        Skipped::new(is_requested, is_requested && self.grants().is_ok_and(|grants| grants.may_administer()))
    }

    /// Resolves once the policy no longer allows this call.
    pub(crate) async fn revoked(&self) -> Failure {
        if let Some(call) = &self.0 {
            let mut policy = call.gate.policy.clone();
            policy.mark_changed();
            while policy.changed().await.is_ok() {
                if let Err(failure) = call.principal() {
                    return failure;
                }
            }
        }
        std::future::pending().await
    }
}

/// Restates a refusal for a stream that is already open. Its commands may have been applied, and the client may have a newer
/// token to reopen it with.
pub(super) fn interrupted(failure: Failure) -> Failure {
    Failure { applied: Applied::Maybe.into(), retry: Retry::Yes.into(), ..failure }
}

/// A caller's grants at one moment.
pub(crate) struct Grants<'a>(Option<(&'a Call, Arc<Principal>)>);

impl Grants<'_> {
    #[inline]
    pub(crate) fn check(&self, access: Access, id: &PersistenceId) -> Result<(), Failure> {
        self.0.as_ref().map_or(Ok(()), |(call, principal)| call.check(principal, access, id.as_str()))
    }

    /// Checks that the caller may change what the offsets of a source convert to, which concerns every reader.
    pub(crate) fn check_sources(&self) -> Result<(), Failure> {
        match &self.0 {
            Some((call, principal)) if !principal.prefixes(Access::Import).contains("") => {
                let lack = "has no `import` grant for every persistence id, which source offsets need";
                Err(call.gate.denied(principal, call.uri.path(), lack, None))
            }
            _ => Ok(()),
        }
    }

    /// The principal's name, unless the caller is anonymous.
    pub(crate) fn name(&self) -> Option<&str> {
        self.0.as_ref().filter(|(_, principal)| !principal.is_anonymous()).map(|(_, principal)| principal.name.as_str())
    }

    /// The prefixes that the caller may read, unless it may read every journal.
    pub(crate) fn readable(&self) -> Option<&[String]> {
        let prefixes = self.0.as_ref()?.1.prefixes(Access::Read);
        (!prefixes.contains("")).then(|| prefixes.as_slice())
    }

    /// Whether a response may show metrics.
    pub(crate) fn may_monitor(&self) -> bool {
        self.0.as_ref().is_none_or(|(_, principal)| principal.has_role(Role::Monitor))
    }

    pub(crate) fn may_administer(&self) -> bool {
        self.0.as_ref().is_none_or(|(_, principal)| principal.has_role(Role::Admin))
    }

    /// Whether a listing may show this consumer group, without a role.
    pub(crate) fn may_know_group(&self, name: &str) -> bool {
        self.may_see(name) || self.0.as_ref().is_some_and(|(_, principal)| principal.may_consume(name))
    }

    /// Whether a response may show this id. Unlike a failed check, `false` is not a denial.
    pub(crate) fn may_see(&self, id: &str) -> bool {
        self.0.as_ref().is_none_or(|(_, principal)| principal.prefixes(Access::Read).contains(id))
    }
}

/// The journals that a listing or a subscription shows: those that it asks for and its caller may read.
pub(crate) struct Visible {
    prefixes: Prefixes,
    /// Whether there are journals that the caller may not read.
    is_restricted: bool,
}

impl Visible {
    /// Every journal that starts with `prefix`.
    pub(crate) fn all_with(prefix: &str) -> Self {
        Self { prefixes: Prefixes::new([prefix]), is_restricted: false }
    }

    /// For a caller that gets only positions.
    pub(crate) fn none() -> Self {
        Self { prefixes: Prefixes::default(), is_restricted: true }
    }

    pub(crate) fn is_restricted(&self) -> bool {
        self.is_restricted
    }

    /// Disjoint, in ascending order.
    pub(crate) fn prefixes(&self) -> Arc<[String]> {
        self.prefixes.shared()
    }

    /// The part that starts with `prefix`, which may be empty.
    pub(crate) fn within(&self, prefix: &str) -> Self {
        Self { prefixes: self.prefixes.within(prefix), is_restricted: self.is_restricted }
    }

    /// The prefix to read a shard with. Pass each page to [`Self::filter`].
    pub(crate) fn common_prefix(&self) -> &str {
        self.prefixes.common()
    }

    pub(crate) fn contains(&self, id: &PersistenceId) -> bool {
        self.prefixes.contains(id.as_str())
    }

    pub(crate) fn filter(&self, mut page: PositionsPage) -> PositionsPage {
        if self.is_restricted {
            page.is_cut &= page.events.last().is_some_and(|last| self.contains(&last.persistence_id));
            page.events.retain(|found| self.contains(&found.persistence_id));
        }
        page
    }

    /// Maps an error of a read across journals. A description of damage may name any of them.
    pub(crate) fn failure(&self, error: &StoreError) -> Failure {
        match error {
            StoreError::Corrupt { .. } if self.is_restricted => rpc_error::hidden_corruption(),
            error => rpc_error::from_store_error(error),
        }
    }
}
