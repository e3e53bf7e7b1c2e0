//! Why a node's data cannot be trusted.

use std::fmt;

use crate::corruption::Corruption;

/// Why a node's data cannot be trusted, with one sentence that says what was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// The data is corrupt. See [`Corruption`].
    Damaged(String),
    /// The files are intact, but their history is not the cluster's.
    Diverged(String),
}

impl Finding {
    /// One word for logs.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Damaged(_) => "damaged",
            Self::Diverged(_) => "diverged",
        }
    }

    /// What was found.
    pub fn what(&self) -> &str {
        let (Self::Damaged(what) | Self::Diverged(what)) = self;
        what
    }

    /// One sentence for clients and operators.
    pub fn describe(&self) -> String {
        match self {
            Self::Damaged(what) => format!("this node's data is damaged: {what}"),
            Self::Diverged(what) => {
                format!("this node's data has diverged from the cluster's: {what}")
            }
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.what())
    }
}

impl From<&Corruption> for Finding {
    fn from(corruption: &Corruption) -> Self {
        Self::Damaged(corruption.to_string())
    }
}
