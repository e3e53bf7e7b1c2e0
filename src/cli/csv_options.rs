//! The option `--csv-escape`.

/// The escaping of CSV cells that a spreadsheet could execute as formulas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum CsvEscape {
    /// Cells that a spreadsheet could execute are prefixed with an apostrophe.
    ApostropheV1,
    /// Values are unchanged, as programs need them, and as in exports from Durable Objects.
    None,
}

/// The options of every command that writes CSV.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct CsvOptions {
    /// How to escape CSV cells that a spreadsheet could execute as formulas.
    #[arg(long, value_enum, default_value = "apostrophe-v1")]
    csv_escape: CsvEscape,
}

impl CsvOptions {
    /// Returns true unless the values must stay unchanged.
    pub fn escapes_formulas(self) -> bool {
        self.csv_escape != CsvEscape::None
    }
}
