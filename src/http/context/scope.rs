//! Resolves the objects that a request addresses.

use std::sync::Arc;

use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::request::Parts;

use tallykeep_api_types::AttachedEntry;
use tallykeep_machine::{Field, IdempotencyKey, Namespace, NewEntry, ObjectRef, ShardRef};
use tallykeep_primitives::bounded::Name;
use tallykeep_primitives::error::{Error, Result};
use tallykeep_query::Filter;

use super::api::Api;
use super::idempotency::{KeyHeader, Scope};
use crate::base::body::Payload;
use crate::base::error::{self, Problem};
use crate::base::json::{self, TenantRule};
use crate::bindings::Class;
use crate::middleware::auth::Restrictions;
use crate::routing::target::Target;

/// The objects that a request addresses: the object named in the path or, if the path names none, all objects of a
/// binding.
pub(crate) struct ObjectScope {
    pub(crate) namespace: Namespace,
    /// The object named in the path, if any.
    pub(crate) object: Option<ObjectRef>,
    /// The route's path without an object prefix, such as `/check`.
    pub(crate) endpoint: &'static str,
    /// The names and the tenant that the request's token allows.
    pub(crate) restrictions: Restrictions,
    /// The cluster's command version, as far as this node knows.
    pub(crate) version: u8,
    api: Arc<Api>,
}

impl FromRequestParts<Arc<Api>> for ObjectScope {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, api: &Arc<Api>) -> Result<Self, Problem> {
        let target = parts.extensions.get::<Target>();
        let found =
            target.and_then(|target| Some((target, target.route()?, target.route()?.class?)));
        let (target, route, class) = found
            .ok_or_else(|| Problem(Error::internal("the route does not declare its objects")))?;
        let (object, binding) = if target.has_object() {
            target.object(&api.bindings).map(|(object, binding)| (Some(object), binding))?
        } else {
            (None, api.bindings.resolve(class, target.binding_name()?)?)
        };
        let restrictions = parts.extensions.get().cloned().unwrap_or_default();
        Ok(Self {
            namespace: binding.namespace.clone(),
            object,
            endpoint: route.path,
            restrictions,
            version: api.cluster.progress().borrow().version,
            api: api.clone(),
        })
    }
}

impl FromRequestParts<Arc<Api>> for Restrictions {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &Arc<Api>) -> Result<Self, Problem> {
        Ok(parts.extensions.get().cloned().unwrap_or_default())
    }
}

/// A write with a body, which an `Idempotency-Key` can make safe to repeat.
pub(crate) struct WriteRequest {
    pub(crate) scope: ObjectScope,
    pub(crate) key: Option<IdempotencyKey>,
    pub(crate) body: Payload,
}

impl FromRequest<Arc<Api>> for WriteRequest {
    type Rejection = Problem;

    async fn from_request(request: Request, api: &Arc<Api>) -> Result<Self, Problem> {
        let (mut parts, body) = request.into_parts();
        let scope = ObjectScope::from_request_parts(&mut parts, api).await?;
        let header = KeyHeader::from_request_parts(&mut parts, api).await?;
        let body: Payload = Payload::from_request(Request::from_parts(parts, body), api).await?;
        let key = header.to_key(|| scope.key_scope(), body.bytes());
        Ok(Self { scope, key, body })
    }
}

impl ObjectScope {
    /// Returns the request's limiter: the object in the path, or else the one named `type:identifier`, or `identifier`
    /// without a type (see "Naming Strategies" in the Durable Objects guide).
    pub(crate) fn limiter(&self, type_: Option<&str>, identifier: &str) -> ObjectRef {
        match (&self.object, type_) {
            (Some(object), _) => object.clone(),
            (None, Some(type_)) => {
                self.namespace.object_from_string([type_, ":", identifier].concat())
            }
            (None, None) => self.namespace.object(identifier),
        }
    }

    /// Returns the request's limiter like [`Self::limiter`], and checks that the request's token allows its name.
    ///
    /// # Errors
    /// `name_not_allowed`.
    pub(crate) fn allowed_limiter(
        &self,
        type_: Option<&str>,
        identifier: &str,
    ) -> Result<ObjectRef> {
        let object = self.limiter(type_, identifier);
        self.restrictions.check_name(object.name.as_deref())?;
        Ok(object)
    }

    /// Checks that the request's token may use the policy of `type_` for `identifier`. Without this check, a client
    /// could name one of its own objects in the path, and read the limits of an identifier that belongs to another
    /// client.
    ///
    /// # Errors
    /// `name_not_allowed`.
    pub(crate) fn authorize_policy(&self, type_: &str, identifier: &str) -> Result<()> {
        match self.object {
            Some(_) => self.restrictions.check_name(Some(&format!("{type_}:{identifier}"))),
            None => Ok(()),
        }
    }

    /// Returns the shard for new entries: the object in the path, or else the shard of the day on which the leader
    /// timestamps them.
    pub(crate) fn shard(&self) -> ShardRef {
        let key = *self.namespace.key();
        match &self.object {
            Some(object) => ShardRef::Object { object: object.clone(), key },
            None => ShardRef::Day { key },
        }
    }

    /// Builds the entry that is attached to the operation `action`, for the daily log of `binding`.
    ///
    /// # Errors
    /// If the binding is unknown, or the request's token may not write to it.
    pub(crate) fn build_entry(
        &self,
        action: &str,
        entry: Option<AttachedEntry>,
        binding: Option<Name>,
    ) -> Result<Option<Box<NewEntry>>> {
        let Some(AttachedEntry(json)) = entry else { return Ok(None) };
        let binding = self.api.bindings.resolve(Class::AuditLogger, binding.as_deref())?;
        self.restrictions.check_may_log(&binding.name)?;
        self.api.guard.record.check_writable(Some(binding.namespace.id()), None)?;
        let entry = json::parse_attached_entry(json.get(), action, self.restrictions.token_id())?;
        Ok(Some(entry.into_command(ShardRef::Day { key: *binding.namespace.key() }).into()))
    }

    /// Returns the tenants that are allowed in new entries.
    pub(crate) fn tenant_rule(&self) -> TenantRule<'_> {
        self.restrictions.tenant().map_or(TenantRule::Any, TenantRule::Only)
    }

    /// Returns the scope of a query: the shard in the path, or all shards. If the request's token is bound to a tenant,
    /// restricts `filter` to that tenant. Every handler that reads entries must therefore call this.
    ///
    /// # Errors
    /// `tenant_not_allowed` if the filter specifies another tenant.
    pub(crate) fn query_scope(self, filter: &mut Filter) -> Result<tallykeep_query::Scope> {
        if let Some(own) = self.restrictions.tenant() {
            filter.is_confined = true;
            let asked = filter.texts.insert(Field::Tenant, [own.to_owned()].into());
            if asked.iter().flatten().any(|tenant| tenant != own) {
                return Err(error::wrong_tenant_error(own));
            }
        }
        Ok(match self.object {
            Some(object) => tallykeep_query::Scope::Object(object),
            None => tallykeep_query::Scope::Namespace(self.namespace.id()),
        })
    }

    /// Returns the scope of the request's `Idempotency-Key`.
    pub(crate) fn key_scope(&self) -> Scope<'_> {
        match &self.object {
            Some(object) => Scope::Object(object),
            None => Scope::Root(self.namespace.id(), self.endpoint),
        }
    }
}
