//! Decodes the percent-encoding of paths and query strings.

use tallykeep_primitives::error::{Code, Error, Result};

/// Decodes `%XX` escapes. `label` names the text in errors.
///
/// # Errors
/// [`Code::InvalidParameter`] if an escape is malformed or the result is not UTF-8.
pub(crate) fn percent_decode(text: &str, label: &str) -> Result<String> {
    String::from_utf8(percent_decode_bytes(text, label)?).map_err(|_| encoding_error(label))
}

/// Decodes `%XX` escapes into bytes, which need not be UTF-8. `label` names the text in errors.
///
/// # Errors
/// [`Code::InvalidParameter`] if an escape is malformed.
pub(super) fn percent_decode_bytes(text: &str, label: &str) -> Result<Vec<u8>> {
    let broken = || encoding_error(label);
    let mut parts = text.split('%').map(str::as_bytes);
    let mut bytes = parts.next().unwrap_or_default().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2).ok_or_else(broken)?;
        bytes.extend(hex::decode(digits).map_err(|_| broken())?);
        bytes.extend_from_slice(rest);
    }
    Ok(bytes)
}

fn encoding_error(label: &str) -> Error {
    Error::new(Code::InvalidParameter, format!("{label} is not percent-encoded UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percent_decoding_rejects_malformed_escapes_and_invalid_utf8() {
        assert_eq!(percent_decode("wix%3a1%2F2+%C3%A9", "it").unwrap(), "wix:1/2+é");
        for broken in ["%", "%4", "%zz", "%+1", "%FF", "a%C3"] {
            assert_eq!(percent_decode(broken, "it").unwrap_err().code, Code::InvalidParameter);
        }
    }
}
