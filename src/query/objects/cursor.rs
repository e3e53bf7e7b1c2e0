//! Cursors: where a list of objects, or of an object's storage, continues.

use serde::{Deserialize, Serialize};

use tallykeep_machine::{NamespaceId, ObjectId};
use tallykeep_primitives::codec::Format;
use tallykeep_primitives::error::Result;

use super::super::opaque::{self, bad_cursor, fingerprint};
use crate::bounds::OBJECT_CURSOR_CHARS_MAX;

/// The key after which a list continues.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The fingerprint of the list that the cursor belongs to.
    of: [u8; 8],
    /// The last key that the previous page has read.
    pub(super) last: Vec<u8>,
}

/// Identifies the list that a cursor belongs to.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) enum ListScope<'a> {
    /// The objects of a namespace whose names have this prefix.
    Objects(NamespaceId, &'a str),
    /// The storage of an object.
    Storage(NamespaceId, ObjectId),
}

tallykeep_primitives::records! { Cursor = Format::new("a cursor of objects"); }

impl Cursor {
    pub(super) fn new(of: ListScope<'_>, last: Vec<u8>) -> Self {
        Self { of: fingerprint(&of), last }
    }

    /// Parses a text from [`Self::to_text`].
    ///
    /// # Errors
    /// `bad_cursor` if the text is not a cursor.
    pub fn parse(text: &str) -> Result<Self> {
        opaque::from_text::<Self>(text, OBJECT_CURSOR_CHARS_MAX)
            .ok_or_else(|| bad_cursor("invalid cursor: use one that this list returned"))
    }

    /// Returns the key after which the list continues. Fails if the cursor belongs to a different list.
    pub(super) fn last_key(&self, scope: ListScope<'_>) -> Result<&[u8]> {
        match self.of == fingerprint(&scope) {
            true => Ok(&self.last),
            false => Err(bad_cursor(
                "cursor belongs to a list with a different binding, prefix or object",
            )),
        }
    }

    /// Encodes the cursor as hex text for clients.
    pub fn to_text(&self) -> String {
        opaque::to_text(self)
    }
}
