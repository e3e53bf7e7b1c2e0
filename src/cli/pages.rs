//! The options of commands that print their results page by page.

/// Pagination options.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Pages {
    /// Maximum number of results to show.
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) max: u64,
    /// Show all results.
    #[arg(long, conflicts_with = "max")]
    pub(crate) all: bool,
    /// Continue from the cursor that an earlier run with the same filters printed.
    #[arg(long)]
    pub(crate) cursor: Option<String>,
}
