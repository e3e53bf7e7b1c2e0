//! `GET /grants?month=`: each grant's credits in a calendar month.

use serde::Serialize;

use tallykeep_api_types::{MonthGrant, MonthGrants};
use tallykeep_machine::View;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_primitives::month::Month;
use tallykeep_primitives::spreadsheet::Cell;
use tallykeep_primitives::time::format_seconds;
use tallykeep_query::SnapshotSource;
use tallykeep_query::limits::accounts::AccountFilter;
use tallykeep_query::limits::grants::AccountGrant;
use tallykeep_query::limits::months::{self, MonthStatus};
use tallykeep_query::limits::usage::Cursor;

use super::listing::{self, Listing};
use crate::context::api::ClientApi;

pub(super) struct MonthReader {
    api: ClientApi,
    filter: AccountFilter,
    month: Month,
    /// It is determined before any row is read, so a row that is marked as final is final.
    is_provisional: bool,
}

impl MonthReader {
    pub(super) async fn open(api: ClientApi, filter: AccountFilter, month: Month) -> Result<Self> {
        let cluster = &api.cluster;
        let status =
            cluster.read(|view| months::find_status(view, month, cluster.now_ms())).await?;
        check_status(month, status)?;
        Ok(Self { api, filter, month, is_provisional: status == MonthStatus::Provisional })
    }
}

impl Listing for MonthReader {
    type Item = MonthGrant;

    const COLUMNS: &str = MonthGrant::COLUMNS;

    async fn read_page(
        &self,
        limit: usize,
        cursor: Option<Cursor>,
    ) -> Result<(Vec<MonthGrant>, Option<Cursor>)> {
        let from = listing::to_account_position(cursor)?;
        let (filter, month) = (self.filter.clone(), self.month);
        let read = move |source: &dyn SnapshotSource, now_ms| {
            let snapshot = source.full_snapshot().map_err(Error::read_failed)?;
            let view: &dyn View = &*snapshot;
            // The month can expire during a download.
            check_status(
                month,
                months::find_status(view, month, now_ms).map_err(Error::read_failed)?,
            )?;
            months::page(view, month, &filter, limit, from).map_err(Error::read_failed)
        };
        let (grants, next) = self.api.run_inspection(read).await?;
        let grants =
            grants.into_iter().map(|(AccountGrant { type_, identifier, grant }, credits)| {
                MonthGrant {
                    month,
                    r#type: type_,
                    identifier,
                    limit: grant.limit,
                    id: grant.id,
                    credits,
                    created_time: grant.created_time,
                    expires_time: grant.expires_time,
                    provisional: self.is_provisional,
                }
            });
        Ok((grants.collect(), next.map(Cursor::Open)))
    }

    fn to_page(&self, grants: Vec<MonthGrant>, cursor: Option<String>) -> impl Serialize {
        MonthGrants { month: self.month, provisional: self.is_provisional, grants, cursor }
    }

    fn to_row(grant: &MonthGrant) -> Vec<Cell<'_>> {
        grant.to_row()
    }
}

/// Rejects a month whose figures would be incomplete.
fn check_status(month: Month, status: MonthStatus) -> Result<()> {
    let message = match status {
        MonthStatus::Provisional | MonthStatus::Final => return Ok(()),
        MonthStatus::Future => format!("{month} has not begun in UTC"),
        MonthStatus::Expired => {
            format!("{month} is no longer kept, because it has passed the usage retention")
        }
        MonthStatus::Unrecorded(since_ms) => format!(
            "{month} began before the cluster's switch to 0.6 at {}, and credits had been granted by then. The first month with \
             figures is {}",
            format_seconds(since_ms),
            Month::containing(Month::containing(since_ms - 1).end_ms()),
        ),
    };
    Err(Error::new(Code::MonthUnavailable, message))
}
