//! Cursors: where a list of objects, or of an object's storage, continues.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use tallykeep_machine::{NamespaceId, ObjectId};
use tallykeep_primitives::codec::{self, Format};
use tallykeep_primitives::error::{Code, Error, Result};

use super::super::opaque;
use crate::bounds::OBJECT_CURSOR_CHARS_MAX;

/// The key after which a list continues.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// A hash of what the list contains.
    of: [u8; 8],
    /// The last key that the previous page has read.
    pub(super) last: Vec<u8>,
}

/// What a list contains.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) enum Of<'a> {
    /// The objects of a namespace whose names have this prefix.
    Objects(NamespaceId, &'a str),
    /// The storage of an object.
    Storage(NamespaceId, ObjectId),
}

tallykeep_primitives::records! { Cursor = Format::new("a cursor of objects"); }

impl Cursor {
    pub(super) fn new(of: Of<'_>, last: Vec<u8>) -> Self {
        Self { of: fingerprint(of), last }
    }

    /// Parses a text from [`Self::to_text`].
    ///
    /// # Errors
    /// `bad_cursor` if the text is not a cursor.
    pub fn parse(text: &str) -> Result<Self> {
        opaque::from_text::<Self>(text, OBJECT_CURSOR_CHARS_MAX)
            .ok_or_else(|| bad("invalid cursor: use one that this list returned"))
    }

    /// The key after which the list continues, if the cursor belongs to this list.
    pub(super) fn last(&self, of: Of<'_>) -> Result<&[u8]> {
        match self.of == fingerprint(of) {
            true => Ok(&self.last),
            false => {
                Err(bad("cursor belongs to a list with a different binding, prefix or object"))
            }
        }
    }

    /// The cursor's text: hexadecimal digits.
    pub fn to_text(&self) -> String {
        opaque::to_text(self)
    }
}

fn fingerprint(of: Of<'_>) -> [u8; 8] {
    *Sha256::digest(codec::encode_as(1, &of)).first_chunk().expect("a digest has 32 bytes")
}

fn bad(message: &str) -> Error {
    Error::new(Code::BadCursor, message)
}
