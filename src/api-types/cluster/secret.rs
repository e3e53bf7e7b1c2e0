//! The secrets of API tokens: `tk_<id>_<64 hexadecimal digits>`.
//!
//! A secret has 256 random bits. It is shown once and never stored; only its SHA-256 is. Passwords need a slow hash,
//! but random secrets do not: guessing one takes 2²⁵⁵ attempts, and every request would pay for the slow hash. The id
//! is not secret.

use std::fmt;
use std::io;

use rand::TryRng;
use rand::rngs::SysRng;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

/// The id of the operator tokens, which are defined in a node's configuration.
pub const OPERATOR: &str = "operator";

/// The prefix of every token, by which secret scanners find leaked ones.
const PREFIX: &str = "tk_";

/// A token in plain text. `Debug` does not show it.
pub struct Secret(String);

impl Secret {
    /// Generates a random token with the given id.
    ///
    /// # Errors
    /// If the system's random number generator fails.
    pub fn generate(id: &str) -> io::Result<Self> {
        let mut bytes = [0; 32];
        SysRng.try_fill_bytes(&mut bytes).map_err(io::Error::other)?;
        Ok(Self(format!("{PREFIX}{id}_{}", hex::encode(bytes))))
    }

    /// Returns the token in plain text.
    pub fn text(&self) -> &str {
        &self.0
    }

    /// Returns the token's SHA-256 hash, which is stored instead of the token.
    pub fn sha256(&self) -> [u8; 32] {
        sha256(&self.0)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// Generates the id of a new token: eight random bytes.
///
/// # Errors
/// If the system's random number generator fails.
pub fn new_token_id() -> io::Result<[u8; 8]> {
    let mut bytes = [0; 8];
    SysRng.try_fill_bytes(&mut bytes).map_err(io::Error::other)?;
    Ok(bytes)
}

/// Returns the SHA-256 hash of a plain-text token.
pub fn sha256(token: &str) -> [u8; 32] {
    Sha256::digest(token.as_bytes()).into()
}

/// Extracts the id from a plain-text token. Returns `None` if the token is malformed.
pub fn parse_token_id(text: &str) -> Option<&str> {
    let (id, _) = text.strip_prefix(PREFIX)?.rsplit_once('_')?;
    Some(id)
}

/// Returns `text` with the random digits of each token replaced by `hidden`. A truncated token is hidden too.
pub fn hide(text: &str) -> String {
    let hide_digits = |part: &str| {
        let (id, digits) = part.split_once('_')?;
        let rest = digits.trim_start_matches(|c: char| c.is_ascii_hexdigit());
        let is_id = id == OPERATOR || hex::decode_to_slice(id, &mut [0; 8]).is_ok();
        (is_id && digits.len() - rest.len() >= 16).then(|| format!("{id}_hidden{rest}"))
    };
    text.split_inclusive(PREFIX).map(|it| hide_digits(it).unwrap_or_else(|| it.into())).collect()
}

/// Compares two hashes in constant time.
pub fn hashes_equal(left: &[u8; 32], right: &[u8; 32]) -> bool {
    left.ct_eq(right).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bounds::TOKEN_BYTES_MAX;

    #[test]
    fn a_generated_secret_contains_its_token_id_and_256_random_bits() {
        let one = Secret::generate("00ff00ff00ff00ff").unwrap();
        let other = Secret::generate("00ff00ff00ff00ff").unwrap();
        assert_ne!(one.text(), other.text());
        assert_eq!(parse_token_id(one.text()), Some("00ff00ff00ff00ff"));
        assert_eq!(one.text().len(), 3 + 16 + 1 + 64);
        assert!(one.text().len() <= TOKEN_BYTES_MAX);
        assert!(hashes_equal(&one.sha256(), &sha256(one.text())));
        assert!(!hashes_equal(&one.sha256(), &other.sha256()));
        assert_eq!(format!("{one:?}"), "Secret");
    }

    #[test]
    fn secrets_are_masked_anywhere_in_a_text() {
        let [stored, operator] =
            ["00ff00ff00ff00ff", OPERATOR].map(|id| Secret::generate(id).unwrap());
        let stored = stored.text();
        let operator = operator.text();
        assert_eq!(
            hide(&format!("{stored}.pin https://{operator}@host {}", &stored[..60])),
            "tk_00ff00ff00ff00ff_hidden.pin https://tk_operator_hidden@host tk_00ff00ff00ff00ff_hidden"
        );
        for plain in ["", "tk_", "tk_operator_2", "gtk_é_0123456789abcdef", "acct_0123456789abcdef"]
        {
            assert_eq!(hide(plain), plain);
        }
    }

    #[test]
    fn parsing_the_id_of_a_malformed_token_returns_none() {
        for text in ["", "tk_", "tk_a", "xx_a_b", "TK_a_b"] {
            assert_eq!(parse_token_id(text), None, "{text}");
        }
        assert_eq!(parse_token_id("tk_operator_00"), Some(OPERATOR));
    }
}
