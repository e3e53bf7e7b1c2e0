//! The filter that selects the requests which `/admin/tail` streams to a client.

use std::ops::RangeInclusive;

use tallykeep_api_types::TailedRequest;
use tallykeep_primitives::error::Result;

use crate::base::parameters::{TailParameters, invalid_parameter};

/// The conditions that a request must match to be sent to a tail client.
pub(super) struct Filter {
    pub(super) binding: Option<String>,
    name: Option<String>,
    endpoint: Option<String>,
    statuses: Vec<RangeInclusive<u16>>,
    /// Whether only the checks that a soft limit would have denied are sent.
    would_deny: bool,
    /// The fraction of the matching events that is sent, evenly spread.
    sample_rate: f64,
    /// An accumulator that grows by `sample_rate` with each matching event. Each time it reaches 1, an event is sent.
    sample_credit: f64,
}

impl Filter {
    /// Checks the parameters, and creates their filter.
    pub(super) fn new(query: TailParameters) -> Result<Self> {
        let TailParameters { binding, name, endpoint, status, would_deny, sample } = query;
        let statuses = match status {
            None => Vec::new(),
            Some(list) => list.split(',').map(parse_status).collect::<Result<_>>()?,
        };
        if !(sample > 0.0 && sample <= 1.0) {
            return Err(invalid_parameter("sample must be a number above 0, and at most 1"));
        }
        Ok(Self {
            binding,
            name,
            endpoint,
            statuses,
            would_deny,
            sample_rate: sample,
            sample_credit: 0.0,
        })
    }

    /// Returns true if an event matches the filter and is included in the sample.
    pub(super) fn accepts(&mut self, event: &TailedRequest) -> bool {
        let is = |expected: &Option<String>, text: Option<&str>| {
            expected.as_deref().is_none_or(|expected| Some(expected) == text)
        };
        is(&self.binding, event.binding.as_deref())
            // Clients send their checks and entries in batches.
            && (is(&self.endpoint, Some(&event.endpoint)) || is(&self.endpoint, event.endpoint.strip_suffix("/batch")))
            && self.name.as_deref().is_none_or(|pattern| {
                event.name.as_deref().is_some_and(|name| matches_glob(pattern, name))
            })
            && (self.statuses.is_empty()
                || self.statuses.iter().any(|status| status.contains(&event.status)))
            && (event.would_deny || !self.would_deny)
            && self.should_sample_next()
    }

    fn should_sample_next(&mut self) -> bool {
        self.sample_credit += self.sample_rate;
        let is_due = self.sample_credit >= 1.0;
        if is_due {
            self.sample_credit -= 1.0;
        }
        is_due
    }
}

/// Parses a status such as `429`, or a class of statuses such as `4xx`.
fn parse_status(text: &str) -> Result<RangeInclusive<u16>> {
    let status = match *text.as_bytes() {
        [class @ b'1'..=b'5', b'x', b'x'] => {
            let first = u16::from(class - b'0') * 100;
            Some(first..=first + 99)
        }
        [b'1'..=b'5', b'0'..=b'9', b'0'..=b'9'] => text.parse().ok().map(|code| code..=code),
        _ => None,
    };
    status.ok_or_else(|| {
        invalid_parameter("status must be a list of codes or classes, such as 429 or 4xx")
    })
}

/// Returns true if `text` matches `pattern`, in which `*` matches any sequence of characters.
fn matches_glob(pattern: &str, text: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == text };
    let Some(mut text) = text.strip_prefix(first) else { return false };
    let mut pieces: Vec<&str> = rest.split('*').collect();
    let last = pieces.pop().unwrap_or_default();
    for piece in pieces {
        match text.find(piece) {
            Some(at) => text = &text[at + piece.len()..],
            None => return false,
        }
    }
    text.ends_with(last)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::parameters::parse_query;

    fn parse(query: &str) -> Result<Filter> {
        Filter::new(parse_query(query)?)
    }

    fn event(binding: &str, name: Option<&str>, status: u16) -> TailedRequest {
        TailedRequest {
            time: 1,
            node: 1,
            method: "POST".into(),
            endpoint: "/check".into(),
            binding: Some(binding.into()),
            class: None,
            name: name.map(str::to_owned),
            id: None,
            identifier: None,
            status,
            would_deny: false,
            reason: None,
            code: None,
            duration_ms: 0.1,
            request_id: "r".into(),
        }
    }

    #[test]
    fn a_star_in_a_glob_matches_any_substring() {
        for (pattern, text, expected) in [
            ("wix:*", "wix:u", true),
            ("wix:*", "wix:", true),
            ("wix:*", "gamma:wix:", false),
            ("*", "", true),
            ("", "", true),
            ("", "a", false),
            ("a*b*c", "abc", true),
            ("a*b*c", "a b b c", true),
            ("a*b*c", "ac", false),
            ("a*a", "a", false),
            ("*é*", "日é本", true),
            ("*:1", "::1", true),
        ] {
            assert_eq!(matches_glob(pattern, text), expected, "{pattern} {text}");
        }
    }

    #[test]
    fn a_tail_filter_requires_all_its_conditions_to_match() {
        let matches = |query: &str, event: &TailedRequest| parse(query).unwrap().accepts(event);
        let denied = event("B", Some("wix:u"), 429);
        for (query, expected) in [
            ("", true),
            ("binding=B&name=wix:*&status=429&endpoint=/check", true),
            ("status=200,4xx", true),
            ("status=200,5xx", false),
            ("binding=C", false),
            ("name=gamma*", false),
            ("endpoint=/log", false),
            ("wouldDeny=true", false),
        ] {
            assert_eq!(matches(query, &denied), expected, "{query}");
        }
        let trial = TailedRequest { would_deny: true, ..event("B", None, 200) };
        assert!(matches("wouldDeny=true", &trial) && matches("", &trial));
        assert!(!matches("name=*", &event("B", None, 200)), "an unnamed object matches no pattern");
        for query in [
            "status=abc",
            "status=600",
            "status=9xx",
            "status=",
            "status=200,",
            "status=%2B99",
            "sample=0",
            "sample=1.1",
            "sample=x",
            "sample=NaN",
            "bind=B",
        ] {
            assert_eq!(parse(query).err().unwrap().code.as_str(), "invalid_parameter", "{query}");
        }
    }

    #[test]
    fn tail_sampling_selects_requests_at_even_intervals() {
        let mut filter = parse("sample=0.25").unwrap();
        let event = event("B", None, 200);
        let sampled: Vec<bool> = (0..12).map(|_| filter.accepts(&event)).collect();
        assert_eq!(sampled.iter().filter(|sampled| **sampled).count(), 3);
        assert!(sampled.chunks(4).all(|four| four.iter().filter(|sampled| **sampled).count() == 1));
    }
}
