//! Fuzzes the parsers of object paths and of the query string of `/export`.

use std::fmt::Write;
use std::sync::LazyLock;

use tallykeep::fuzzing;
use tallykeep_http::bindings::{Bindings, Class};
use tallykeep_primitives::bounds::OBJECT_NAME_BYTES_MAX;
use tallykeep_query::{Filter, Order};

use super::allocation::{TEXT, with_memory_limit};
use super::{Verdict, assert_client_error};

static BINDINGS: LazyLock<Bindings> = LazyLock::new(|| Bindings::default_for("script"));

/// Resolves a path such as `/do/{binding}/name/{name}/check`. Invalid UTF-8 never reaches the router, so it is skipped.
pub fn object(path: &[u8]) -> Verdict {
    let Ok(text) = std::str::from_utf8(path) else { return Verdict::Rejected };
    // The first call builds the route table. Make that call here, so that its allocations do not
    // count towards the memory limit below.
    let _ = fuzzing::resolve_object("/", &BINDINGS, Class::RateLimiter);
    let found = with_memory_limit(path, TEXT, || {
        fuzzing::resolve_object(text, &BINDINGS, Class::RateLimiter)
    });
    let object = match found {
        Ok(object) => object,
        Err(error) => return assert_client_error(&error, path),
    };
    let binding =
        BINDINGS.default_binding(Class::RateLimiter).expect("there is a default limiter binding");
    assert_eq!(object.namespace, binding.namespace.id());
    if let Some(name) = &object.name {
        assert!(name.len() <= OBJECT_NAME_BYTES_MAX);
        assert_eq!(object, binding.namespace.object(name));
        let rebuilt = format!("/do/RATE_LIMITER/name/{}/check", percent_encoded(name));
        if !name.is_empty() {
            assert_eq!(object_at(&rebuilt).as_ref(), Some(&object));
        }
    }
    // Addressing the object by id must resolve to the same object.
    let by_id =
        object_at(&format!("/do/RATE_LIMITER/id/{}/check", binding.namespace.format_id(object.id)));
    assert_eq!(by_id.map(|by_id| (by_id.id, by_id.name)), Some((object.id, None)));
    Verdict::Accepted
}

fn object_at(path: &str) -> Option<tallykeep_machine::ObjectRef> {
    fuzzing::resolve_object(path, &BINDINGS, Class::RateLimiter).ok()
}

/// Parses the query string of `/export`, and asserts that a valid one survives a round trip.
pub fn parameters(text: &[u8]) -> Verdict {
    let Ok(string) = std::str::from_utf8(text) else { return Verdict::Rejected };
    let (format, filter) =
        match with_memory_limit(text, TEXT, || fuzzing::parse_export_query(string)) {
            Ok(read) => read,
            Err(error) => return assert_client_error(&error, text),
        };
    super::assert_within_bounds(&filter);

    // Destructure without `..`, so that adding a field to `Filter` causes a compile error until
    // this round-trip check covers it.
    let Filter {
        start_ms,
        end_ms,
        texts: _,
        prefixes: _,
        excluded_texts: _,
        excluded_details: _,
        details: _,
        contains,
        ignores_case,
        matches_whole_ids: _,
        mentioned: _,
        is_confined: _,
        order,
    } = &filter;
    let mut rebuilt = match format.as_str() {
        "Json" => "format=json",
        "Ndjson" => "format=ndjson",
        "Csv { escape: true, bom: false }" => "format=csv",
        "Csv { escape: false, bom: false }" => "format=csv&csvEscape=none",
        "Csv { escape: true, bom: true }" => "format=csv&csvBom=true",
        "Csv { escape: false, bom: true }" => "format=csv&csvEscape=none&csvBom=true",
        other => panic!("a format that is not documented: {other}"),
    }
    .to_owned();
    for (comparison, field, texts) in filter.list_comparisons() {
        let name = comparison.format_name(field);
        for value in texts {
            write!(rebuilt, "&{name}={}", percent_encoded(value))
                .expect("writing to a String cannot fail");
        }
    }
    for (name, value) in [("startTime", start_ms), ("endTime", end_ms)] {
        if let Some(value) = value {
            write!(rebuilt, "&{name}={value}").expect("writing to a String cannot fail");
        }
    }
    if let Some(text) = contains {
        write!(rebuilt, "&ignoreCase={ignores_case}&contains={}", percent_encoded(text))
            .expect("writing to a String cannot fail");
    }
    rebuilt += match order {
        Order::Asc => "&order=asc",
        Order::Desc => "&order=desc",
    };
    let expected = super::bodies::check_and_remove_details(&filter);
    assert_eq!(fuzzing::parse_export_query(&rebuilt), Ok((format, expected)));
    Verdict::Accepted
}

/// Encodes every byte of `text` as `%XX`.
fn percent_encoded(text: &str) -> String {
    text.bytes().fold(String::new(), |mut encoded, byte| {
        write!(encoded, "%{byte:02X}").expect("writing to a String cannot fail");
        encoded
    })
}
