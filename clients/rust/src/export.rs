//! Exports: all entries that match a filter, as a stream.

use bytes::Bytes;

use crate::error::{Error, ErrorKind, Result};
use crate::filter::{Filter, Order};
use crate::request::Request;
use crate::stream::Stream;

/// How many bytes at the end of an export are checked.
const TAIL_BYTES: usize = 64;
/// Without one of these headers, the end of a body cannot be distinguished from a closed connection.
const FRAMING_HEADERS: [&str; 2] = ["content-length", "transfer-encoding"];

/// The format of an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// `{"entries":[…],"count":n}`.
    Json,
    /// One entry a line.
    Ndjson,
    /// RFC 4180, with a header line.
    Csv {
        /// Whether cells that a spreadsheet would run as formulas get a `'` in front.
        escape: bool,
    },
}

impl Format {
    /// Whether a complete export may end with these bytes.
    fn is_end(self, tail: &[u8]) -> bool {
        match self {
            Self::Json => {
                let count = tail.strip_suffix(b"}").and_then(|rest| {
                    let digits = rest.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
                    (digits > 0).then(|| &rest[..rest.len() - digits])
                });
                count.is_some_and(|rest| rest.ends_with(br#"],"count":"#))
            }
            Self::Csv { .. } => tail.ends_with(b"\r\n"),
            // An export without entries is empty.
            Self::Ndjson => tail.is_empty() || tail.ends_with(b"\n"),
        }
    }
}

impl Request {
    /// `GET /export`, the request of [`Client::export`](crate::Client::export). To export the shard of one
    /// day, use [`Request::to_object`], then [`Client::stream`](crate::Client::stream) and [`Export::new`].
    ///
    /// # Errors
    /// [`ErrorKind::Request`] for an empty list of texts, which a URL cannot express.
    pub fn export(format: Format, filter: &Filter) -> Result<Self> {
        let (name, escape) = match format {
            Format::Json => ("json", None),
            Format::Ndjson => ("ndjson", None),
            Format::Csv { escape: true } => ("csv", None),
            Format::Csv { escape: false } => ("csv", Some("none".to_owned())),
        };
        let number = |number: Option<u64>| number.map(|number| number.to_string());
        let order = match filter.order {
            Order::Desc => "desc",
            Order::Asc => "asc",
        };
        let texts = [
            ("type", &filter.type_),
            ("action", &filter.action),
            ("userId", &filter.user_id),
            ("ip", &filter.ip),
            ("tenant", &filter.tenant),
            ("writtenBy", &filter.written_by),
        ];
        if let Some((name, _)) =
            texts.iter().find(|(_, all)| all.as_ref().is_some_and(Vec::is_empty))
        {
            return Err(Error::new(
                ErrorKind::Request,
                format!("{name}: the list must not be empty"),
            ));
        }
        let texts = texts.into_iter().flat_map(|(name, all)| {
            all.iter().flatten().map(move |text| (name, Some(text.clone())))
        });
        let details =
            (!filter.details.is_empty()).then(|| serde_json::json!(filter.details).to_string());
        Ok(Self::get(["export"])
            .parameters([
                ("format", Some(name.to_owned())),
                ("csvEscape", escape),
                ("startTime", number(filter.start_time_ms)),
                ("endTime", number(filter.end_time_ms)),
                ("contains", filter.contains.clone()),
            ])
            .parameters(texts)
            .parameters([("details", details), ("order", Some(order.to_owned()))]))
    }
}

/// A running export, in chunks of any size.
#[derive(Debug)]
pub struct Export {
    stream: Stream,
    format: Format,
    tail: Vec<u8>,
}

impl Export {
    /// Wraps the streamed response to a [`Request::export`] in this format.
    pub fn new(stream: Stream, format: Format) -> Self {
        Self { stream, format, tail: Vec::new() }
    }

    /// Returns the time, in ms since the Unix epoch, up to which entries may be only in the cluster's archive. See
    /// [`Page::archived_until_ms`](crate::Page::archived_until_ms).
    pub fn archived_until_ms(&self) -> Option<u64> {
        self.stream.header("x-archived-until")?.parse().ok()
    }

    /// Returns the next chunk, or `None` at the end of a complete export.
    ///
    /// # Errors
    /// [`ErrorKind::NoResponse`] if the export was interrupted, or no chunk arrived within the client's `timeout`. The
    /// client does not restart the export, because the rest would come from another snapshot.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        let broke_off = |why: &str| {
            Error::new(ErrorKind::NoResponse, format!("the export was interrupted: {why}"))
        };
        if FRAMING_HEADERS.iter().all(|name| self.stream.header(name).is_none()) {
            return Err(broke_off("it has no length, so truncation cannot be detected"));
        }
        let part = self.stream.next().await;
        match part.map_err(|error| broke_off(&error.to_string()).with_source(error))? {
            Some(part) => {
                self.tail.extend_from_slice(&part[part.len().saturating_sub(TAIL_BYTES)..]);
                self.tail.drain(..self.tail.len().saturating_sub(TAIL_BYTES));
                Ok(Some(part))
            }
            None if self.format.is_end(&self.tail) => Ok(None),
            None => Err(broke_off("unexpected end of data")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_whole_export_is_known_by_its_end() {
        let csv = Format::Csv { escape: true };
        for (format, whole, cut) in [
            (Format::Json, &br#"{"entries":[],"count":0}"#[..], &br#"{"entries":[{"count":0}"#[..]),
            (Format::Json, br#"{}],"count":12345}"#, br#"{}],"count":12345"#),
            (Format::Json, br#"],"count":1}"#, br#"],"count":}"#),
            (csv, b"id,timestamp\r\n", b"id,timestamp\r\na,b"),
            (csv, b"a\r\n", b""),
            (Format::Ndjson, b"{}\n", b"{}\n{}"),
            (Format::Ndjson, b"", b"{"),
        ] {
            assert!(format.is_end(whole), "{whole:?}");
            assert!(!format.is_end(cut), "{cut:?}");
        }
    }

    #[test]
    fn filters_are_sent_by_their_names() {
        let filter = Filter {
            start_time_ms: Some(0),
            type_: Some(vec!["a b&c=é".to_owned()]),
            order: Order::Asc,
            ..Filter::default()
        };
        let request = Request::export(Format::Csv { escape: false }, &filter).unwrap();
        let expected =
            "/export?format=csv&csvEscape=none&startTime=0&type=a%20b%26c%3D%C3%A9&order=asc";
        assert_eq!(request.path(), expected);
        let no_tenants = Filter { tenant: Some(Vec::new()), ..filter };
        assert!(Request::export(Format::Json, &no_tenants).is_err());
    }
}
