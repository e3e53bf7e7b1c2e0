//! The bodies of `/query`, `/count` and `/feed`.

use std::num::NonZeroU64;
use std::time::Duration;

use tallykeep_api_types as api;
use tallykeep_api_types::parse_strict;
use tallykeep_primitives::altered::Source;
use tallykeep_primitives::bounds::QUERY_LIMIT_DEFAULT;
use tallykeep_primitives::error::Result;
use tallykeep_query::audit::feed::{Cursor, Start};
use tallykeep_query::{DetailsPath, Filter, GroupBy, Grouping, Order};

use super::filter::build_read_filter;

/// The parsed body of a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryBody {
    /// The validated filter, which also specifies the order.
    pub filter: Filter,
    /// Maximum number of entries: 0 to [`QUERY_LIMIT_MAX`](tallykeep_primitives::bounds::QUERY_LIMIT_MAX).
    pub limit: usize,
    /// The position to resume from, for [`tallykeep_query::Cursor::parse`].
    pub cursor: Option<String>,
}

/// Parses the body of `/query`. Strings in filters are escaped and truncated like those of a logged entry, so that they
/// match the stored form.
///
/// # Errors
/// Any error of [`parse_strict`], because a misspelt filter would otherwise return everything; `invalid_field` for an
/// invalid filter, or a time range that ends before it starts.
pub fn parse_query_body(body: &[u8]) -> Result<QueryBody> {
    let source = Source::new(body);
    let query: api::Query<'_> = parse_strict(source.text().as_bytes())?;
    let order = match query.order {
        None | Some(api::Order::Desc) => Order::Desc,
        Some(api::Order::Asc) => Order::Asc,
    };
    let filter = Filter { order, ..build_read_filter(&source, query.read_filter())? };
    let limit = query.limit.map_or(QUERY_LIMIT_DEFAULT, |limit| limit.get() as usize);
    Ok(QueryBody { filter, limit, cursor: query.cursor })
}

/// The parsed body of a `/count` request.
pub(crate) struct CountBody {
    /// The validated filter.
    pub filter: Filter,
    pub grouping: Grouping,
    /// The position to resume from, for [`tallykeep_query::Cursor::parse`].
    pub cursor: Option<String>,
}

/// Parses the body of `/count`.
///
/// # Errors
/// See [`parse_query_body`].
pub(crate) fn parse_count_body(body: &[u8]) -> Result<CountBody> {
    let source = Source::new(body);
    let count: api::Count<'_> = parse_strict(source.text().as_bytes())?;
    let grouping = Grouping {
        interval_ms: count.interval_ms.and_then(|ms| NonZeroU64::new(ms.get())),
        by: count.by.as_deref().map(GroupBy::parse).transpose()?,
        sum: count.sum.as_deref().map(DetailsPath::parse).transpose()?,
    };
    Ok(CountBody {
        filter: build_read_filter(&source, count.read_filter())?,
        grouping,
        cursor: count.cursor,
    })
}

/// The parsed body of a request for a feed.
#[derive(Clone)]
pub(crate) struct FeedBody {
    /// The validated filter, in ascending order.
    pub filter: Filter,
    /// Maximum number of entries; at least 1.
    pub limit: usize,
    pub start: Start,
    /// How long to wait if there is no entry.
    pub wait: Duration,
}

/// Parses the body of `/feed`.
///
/// # Errors
/// Any error of [`parse_query_body`], or `bad_cursor`.
pub(crate) fn parse_feed_body(body: &[u8]) -> Result<FeedBody> {
    let source = Source::new(body);
    let feed: api::Feed<'_> = parse_strict(source.text().as_bytes())?;
    Ok(FeedBody {
        filter: Filter { order: Order::Asc, ..build_read_filter(&source, feed.read_filter())? },
        limit: feed.limit.map_or(QUERY_LIMIT_DEFAULT, |limit| limit.get() as usize),
        start: match (&feed.cursor, feed.start) {
            (Some(text), _) => Start::At(Cursor::parse(text)?),
            (None, Some(api::FeedStart::Now)) => Start::Now,
            (None, None | Some(api::FeedStart::Oldest)) => Start::Oldest,
        },
        wait: Duration::from_millis(feed.wait_ms.map_or(0, |ms| ms.get())),
    })
}

#[cfg(test)]
mod tests {
    use tallykeep_machine::Field;
    use tallykeep_primitives::bounds::TIME_MS_MAX;

    use super::*;

    #[test]
    fn a_query_body_is_parsed_with_defaults_for_missing_fields() {
        let defaults = parse_query_body(b"{}").unwrap();
        assert_eq!(defaults, QueryBody { filter: Filter::default(), limit: 100, cursor: None });
        let nulls = br#"{"limit":null,"cursor":null,"order":null}"#;
        assert_eq!(parse_query_body(nulls).unwrap(), defaults);
        let body = br#"{"startTime":0,"endTime":253402300799999,"type":"wix","action":"a",
            "userId":"","ip":"::1","limit":10000,"cursor":"c","order":"asc"}"#;
        let filter = Filter {
            start_ms: Some(0),
            end_ms: Some(TIME_MS_MAX),
            order: Order::Asc,
            ..Filter::default()
        };
        let filter = filter.with(Field::Type, "wix").with(Field::Action, "a");
        let filter = filter.with(Field::UserId, "").with(Field::Ip, "::1");
        let cursor = Some("c".to_owned());
        assert_eq!(parse_query_body(body).unwrap(), QueryBody { filter, limit: 10_000, cursor });
        assert_eq!(parse_query_body(br#"{"limit":0}"#).unwrap().limit, 0);
    }

    /// A field value may be escaped or truncated when its entry is stored. A query must find the
    /// entry by either the original or the stored value.
    #[test]
    fn query_filter_values_are_escaped_and_truncated_to_match_the_stored_values() {
        let long = format!("{{\"userId\":\"{}\"}}", "m".repeat(600));
        let cases: [(&[u8], &str); 6] = [
            (br#"{"userId":"mallory\n"}"#, r"mallory\u000a"),
            (br#"{"userId":"a\\b\ud83d"}"#, r"a\\b\ud83d"),
            (br#"{"userId":"a\\b\\ud83d"}"#, r"a\b\ud83d"),
            (br#"{"userId":[ 1.0 ]}"#, "1.0"),
            (b"{\"userId\":\"M\xfcller\"}", "Müller"),
            (long.as_bytes(), &format!("{}...sha256:{LONG_USER_ID_SHA256}", "m".repeat(256))),
        ];
        for (body, stored) in cases {
            let expected = Filter::default().with(Field::UserId, stored);
            assert_eq!(parse_query_body(body).unwrap().filter, expected);
            let again = serde_json::json!({"userId": stored}).to_string();
            assert_eq!(parse_query_body(again.as_bytes()).unwrap().filter, expected);
        }
    }

    const LONG_USER_ID_SHA256: &str =
        "b8cbf3e197a5c4d4b02af5eb94ba90a90230a486a692876a2753380043660c75";

    #[test]
    fn invalid_queries_are_rejected_with_a_reason() {
        let cases = [
            ("", "malformed_json", "empty"),
            ("[]", "malformed_json", "does not begin"),
            (r#"{"typ":"wix"}"#, "invalid_field", "\"typ\""),
            (r#"{"startTime":2,"endTime":1}"#, "invalid_field", "startTime 2 is after endTime 1"),
            (r#"{"startTime":-1}"#, "invalid_field", "startTime: invalid value"),
            (r#"{"endTime":253402300800000}"#, "invalid_field", "from 0 to 253402300799999"),
            (r#"{"endTime":"1"}"#, "invalid_field", "endTime: invalid type: string"),
            (
                r#"{"limit":10001}"#,
                "invalid_field",
                "limit: invalid value: integer `10001`, expected an integer from 0 to 10000",
            ),
            (r#"{"limit":1.0}"#, "invalid_field", "limit"),
            (
                r#"{"order":"newest"}"#,
                "invalid_field",
                "order: unknown value `newest`, expected `desc` or `asc`",
            ),
            (r#"{"type":1}"#, "invalid_field", "type: expected a string"),
            (r#"{"ip":"1","ip":"1"}"#, "invalid_field", "duplicate field `ip`"),
        ];
        for (body, code, part) in cases {
            let error = parse_query_body(body.as_bytes()).unwrap_err();
            assert_eq!(error.code.as_str(), code, "{body}");
            assert!(error.message.contains(part), "{body}: {error}");
        }
    }
}
