//! Formats certificates as human-readable text.

use std::fs;
use std::path::{Path, PathBuf};

use chrono::DateTime;

use tallykeep_cli::{Error, write_error};
use tallykeep_tls::Certificate;

use super::DAY_MS;
use crate::setup::setting_error;

/// Describes the certificates in a file, or in all `.crt` files of a directory.
pub(super) fn describe_all(path: &Path, now_ms: u64) -> Result<String, Error> {
    let mut text = String::new();
    for file in certificate_files(path)? {
        for certificate in Certificate::load(&file).map_err(setting_error)? {
            text += &describe(&file, &certificate, now_ms);
        }
    }
    Ok(text)
}

fn certificate_files(path: &Path) -> Result<Vec<PathBuf>, Error> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = Vec::new();
    for entry in fs::read_dir(path).map_err(write_error(path))? {
        let file = entry.map_err(write_error(path))?.path();
        if file.extension().is_some_and(|extension| extension == "crt") {
            files.push(file);
        }
    }
    files.sort();
    Ok(files)
}

fn describe(file: &Path, certificate: &Certificate, now_ms: u64) -> String {
    let Certificate { subject, issuer, serial, not_before_ms, not_after_ms, .. } = certificate;
    let left = match not_after_ms.checked_sub(now_ms) {
        Some(left_ms) => format!("{} days left", left_ms / DAY_MS),
        None => "EXPIRED".to_owned(),
    };
    let names = match (certificate.is_ca, certificate.names.join(", ")) {
        (true, names) if names.is_empty() => "(a CA)".to_owned(),
        (_, names) => names,
    };
    format!(
        "{}\n  subject  {subject}\n  issuer   {issuer}\n  names    {names}\n  valid    {} to {}, {left}\n  serial   {serial}\n",
        file.display(),
        format_date(*not_before_ms),
        format_date(*not_after_ms),
    )
}

fn format_date(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(DateTime::from_timestamp_millis);
    time.map_or_else(|| "?".to_owned(), |time| time.format("%Y-%m-%d").to_string())
}
