//! `GET /reservations`: shows support what a customer's reservations hold.

use uuid::Uuid;

use tallykeep_api_types as api;
use tallykeep_machine::limits::reservation::{ReservationRecord, ReservedCounts};
use tallykeep_machine::{Reservation, ReservationState};
use tallykeep_primitives::bounds::QUERY_LIMIT_DEFAULT;
use tallykeep_primitives::error::Error;
use tallykeep_primitives::limit::OnExpiry;
use tallykeep_query::SnapshotSource;
use tallykeep_query::limits::reservations;

use super::listing::invalid_cursor;
use crate::base::error::HttpResult;
use crate::base::parameters::ReservationsParameters;
use crate::base::response::json_response;
use crate::context::api::ClientApi;
use crate::context::scope::ObjectScope;

/// `GET /reservations`: lists an identifier's open reservations, in the limiters that the token allows.
pub(crate) async fn list(
    api: ClientApi,
    scope: ObjectScope,
    query: ReservationsParameters,
) -> HttpResult {
    let identifier = String::from(query.identifier);
    let type_ = query.r#type.map(String::from);
    // An empty list would claim that this identifier holds nothing.
    if type_.is_some() {
        scope.allowed_limiter(type_.as_deref(), &identifier)?;
    }
    let limit = query.limit.map_or(QUERY_LIMIT_DEFAULT, |limit| limit.get() as usize);
    let before = match query.cursor {
        Some(cursor) => Uuid::try_parse(&cursor).map_err(|_| invalid_cursor())?,
        None => Uuid::max(),
    };

    let clock = api.cluster.progress().borrow().clock;
    let steady_ms = api.cluster.steady_ms();
    let is_selected = move |part: &ReservedCounts| {
        part.identifier == identifier
            && part.object.namespace == scope.namespace.id()
            && (type_.is_none() || part.find_type() == type_)
            && scope.restrictions.check_name(part.object.name.as_deref()).is_ok()
    };
    let select = move |id: [u8; 16], record: &ReservationRecord| {
        let Some(open) = &record.open else { return Vec::new() };
        let Reservation { state, expires_ms } = record.status(steady_ms, &clock);
        if state == ReservationState::Expired && open.on_expiry == OnExpiry::Release {
            return Vec::new();
        }
        let describe = |part: &ReservedCounts| api::OpenReservation {
            reservation: Uuid::from_bytes(id).to_string(),
            r#type: part.find_type(),
            reserved: part.list_reserved_costs(),
            created_time: part.created_ms,
            expires_time: expires_ms,
            on_expiry: open.on_expiry,
        };
        open.parts.iter().filter(|part| is_selected(part)).map(describe).collect()
    };
    let scan = move |source: &dyn SnapshotSource, _| {
        let snapshot = source.full_snapshot().map_err(Error::read_failed)?;
        reservations::page(&*snapshot, before.into_bytes(), limit, select)
            .map_err(Error::read_failed)
    };
    let (reservations, next) = api.run_inspection(scan).await?;
    let cursor = next.map(|id| Uuid::from_bytes(id).simple().to_string());
    Ok(json_response(&api::OpenReservations { reservations, cursor }))
}
