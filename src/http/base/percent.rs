//! Decodes the percent-encoding of paths and query strings.

use tallykeep_primitives::error::{Code, Error, Result};

/// Decodes `%XX`; `what` names the text in an error.
///
/// # Errors
/// [`Code::InvalidEncoding`] if an escape is broken or the bytes are not UTF-8.
pub(crate) fn percent_decode(text: &str, what: &str) -> Result<String> {
    String::from_utf8(percent_decode_bytes(text, what)?).map_err(|_| badly_encoded(what))
}

/// The same, but the bytes need not be UTF-8.
///
/// # Errors
/// [`Code::InvalidEncoding`] if an escape is broken.
pub(super) fn percent_decode_bytes(text: &str, what: &str) -> Result<Vec<u8>> {
    let broken = || badly_encoded(what);
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&byte, behind)) = rest.split_first() {
        rest = behind;
        if byte != b'%' {
            bytes.push(byte);
            continue;
        }
        let (digits, behind) = rest.split_at_checked(2).ok_or_else(broken)?;
        bytes.extend(hex::decode(digits).map_err(|_| broken())?);
        rest = behind;
    }
    Ok(bytes)
}

fn badly_encoded(what: &str) -> Error {
    Error::new(Code::InvalidEncoding, format!("{what} is not percent-encoded UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_strictly() {
        assert_eq!(percent_decode("wix%3a1%2F2+%C3%A9", "it").unwrap(), "wix:1/2+é");
        for broken in ["%", "%4", "%zz", "%+1", "%FF", "a%C3"] {
            assert_eq!(percent_decode(broken, "it").unwrap_err().code, Code::InvalidEncoding);
        }
    }
}
