//! The objects that a request is about.

use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;

use tallykeep_machine::{Field, Namespace, ObjectRef, ShardRef};
use tallykeep_primitives::error::{Error, Result};
use tallykeep_query::Filter;

use super::api::Api;
use super::idempotency::Scope;
use crate::base::error::{self, Problem};
use crate::base::json::Tenants;
use crate::middleware::auth::Restrictions;
use crate::routing::target::Target;

/// Where the objects of a request are: the path names one, or they are in the root's binding.
pub(crate) struct Place {
    pub(crate) namespace: Namespace,
    /// The path's object.
    pub(crate) object: Option<ObjectRef>,
    /// The route's path at the root.
    pub(crate) endpoint: &'static str,
    /// The names and the tenant that the request's token allows.
    pub(crate) restrictions: Restrictions,
}

impl FromRequestParts<Arc<Api>> for Place {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, api: &Arc<Api>) -> Result<Self, Problem> {
        let target = parts.extensions.get::<Target>();
        let found =
            target.and_then(|target| Some((target, target.route()?, target.route()?.class?)));
        let (target, route, class) = found
            .ok_or_else(|| Problem(Error::internal("the route does not declare its objects")))?;
        let (object, binding) = if target.names_object() {
            target.object(&api.bindings).map(|(object, binding)| (Some(object), binding))?
        } else {
            (None, api.bindings.choose(class, target.binding_name()?)?)
        };
        let restrictions = parts.extensions.get().cloned().unwrap_or_default();
        Ok(Self {
            namespace: binding.namespace.clone(),
            object,
            endpoint: route.path,
            restrictions,
        })
    }
}

impl Place {
    /// The limiter of a request: the path's, or the one named `type:identifier`, or by the identifier alone (Guide,
    /// "Naming Strategies").
    pub(crate) fn limiter(&self, type_: Option<&str>, identifier: &str) -> ObjectRef {
        match (&self.object, type_) {
            (Some(object), _) => object.clone(),
            (None, Some(type_)) => self.namespace.object(&format!("{type_}:{identifier}")),
            (None, None) => self.namespace.object(identifier),
        }
    }

    /// The same, if the request's token allows it.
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

    /// Checks that the request's token allows the policy of `type_` for an identifier. Otherwise, with an object in the
    /// path, it could learn the limits of somebody else's customer.
    ///
    /// # Errors
    /// `name_not_allowed`.
    pub(crate) fn check_policy(&self, type_: &str, identifier: &str) -> Result<()> {
        match self.object {
            Some(_) => self.restrictions.check_name(Some(&format!("{type_}:{identifier}"))),
            None => Ok(()),
        }
    }

    /// The shard for new entries: the path's, or that of the day on which the leader stamps them.
    pub(crate) fn shard(&self) -> ShardRef {
        let key = *self.namespace.key();
        match &self.object {
            Some(object) => ShardRef::Object { object: object.clone(), key },
            None => ShardRef::Day { key },
        }
    }

    /// The tenants that new entries may have.
    pub(crate) fn tenants(&self) -> Tenants<'_> {
        self.restrictions.tenant().map_or(Tenants::Any, Tenants::Only)
    }

    /// The entries to read: those of the path's shard, or of all shards. If the request's token is bound to a tenant,
    /// restricts `filter` to that one. So every handler that reads entries goes through here.
    ///
    /// # Errors
    /// `tenant_not_allowed` if the filter asks for another tenant.
    pub(crate) fn entries(self, filter: &mut Filter) -> Result<tallykeep_query::Scope> {
        if let Some(own) = self.restrictions.tenant() {
            filter.is_confined = true;
            let asked = filter.texts.insert(Field::Tenant, [own.to_owned()].into());
            if asked.iter().flatten().any(|tenant| tenant != own) {
                return Err(error::other_tenant(own));
            }
        }
        Ok(match self.object {
            Some(object) => tallykeep_query::Scope::Object(object),
            None => tallykeep_query::Scope::Namespace(self.namespace.id()),
        })
    }

    /// The scope of an `Idempotency-Key`.
    pub(crate) fn scope(&self) -> Scope<'_> {
        match &self.object {
            Some(object) => Scope::Object(object),
            None => Scope::Root(self.namespace.id(), self.endpoint),
        }
    }
}
