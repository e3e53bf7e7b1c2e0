//! Lists that are read page by page.

use serde::Deserialize;

use tallykeep_client::{Client, Request, Response};

use crate::Error;

/// Pagination options.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Pages {
    /// Maximum number of results to show.
    #[arg(long, alias = "limit", value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) max: u64,
    /// Show all results.
    #[arg(long, conflicts_with = "max")]
    pub(crate) all: bool,
    /// Continue from the cursor that an earlier run with the same filters printed.
    #[arg(long)]
    pub(crate) cursor: Option<String>,
}

/// Fetches the pages of a list whose request takes the query parameter `cursor`.
pub(crate) struct Pager {
    first: Request,
    next: Option<Request>,
}

#[derive(Deserialize)]
struct Page {
    cursor: Option<String>,
}

impl Pager {
    pub(crate) fn new(first: Request) -> Self {
        Self { next: Some(first.clone()), first }
    }

    /// Returns the next page, or `None` after the last one.
    pub(crate) async fn fetch(&mut self, client: &Client) -> Result<Option<Response>, Error> {
        let Some(request) = &self.next else { return Ok(None) };
        let response = client.call(request).await?;
        let Page { cursor } = response.json()?;
        self.next = cursor.map(|cursor| self.first.clone().parameter("cursor", cursor));
        Ok(Some(response))
    }
}
