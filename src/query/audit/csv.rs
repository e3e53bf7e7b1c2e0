//! Entries as CSV: RFC 4180 with a header, safe to open in a spreadsheet.
//!
//! The guide's seven columns come first. The eighth, `other`, is a JSON object with all remaining fields. Cells that a
//! spreadsheet would run as a formula are escaped ([`tallykeep_primitives::spreadsheet`]).

use std::borrow::Cow;
use std::io;

use chrono::{DateTime, SecondsFormat};
use serde::Deserialize;
use serde_json::value::RawValue;

use tallykeep_primitives::altered::Source;
use tallykeep_primitives::spreadsheet::{self, Cell};

use super::details::Text;

/// The header line of an export.
pub const HEADER: &[u8] = b"id,timestamp,type,action,userId,ip,details,other\r\n";
/// The fields that have their own column.
const COLUMNS: [&str; 7] = ["id", "timestamp", "type", "action", "userId", "ip", "details"];

/// The fields of an entry that have their own column.
#[derive(Deserialize)]
struct Columns<'a> {
    #[serde(borrow)]
    id: Cow<'a, str>,
    timestamp: i64,
    #[serde(borrow, rename = "type")]
    type_: Option<Text<'a>>,
    #[serde(borrow)]
    action: Option<Text<'a>>,
    #[serde(borrow, rename = "userId")]
    user_id: Option<Text<'a>>,
    #[serde(borrow)]
    ip: Option<Text<'a>>,
    #[serde(borrow)]
    details: Option<&'a RawValue>,
}

/// Converts the JSON bodies of entries to CSV rows. With `escape`, a cell that a spreadsheet would run as a formula
/// gets a leading apostrophe.
///
/// # Errors
/// If a body is not an entry's JSON object.
pub fn format_rows<B: AsRef<[u8]>>(bodies: &[B], escape: bool) -> io::Result<Vec<u8>> {
    let mut rows = Vec::new();
    for body in bodies {
        let entry: Columns<'_> = serde_json::from_slice(body.as_ref()).map_err(|error| {
            io::Error::other(format!("cannot convert an entry to CSV: {error}"))
        })?;
        let time = DateTime::from_timestamp_millis(entry.timestamp)
            .ok_or_else(|| io::Error::other("an entry's timestamp is out of range"))?
            .to_rfc3339_opts(SecondsFormat::Millis, true);
        let texts = [&entry.type_, &entry.action, &entry.user_id, &entry.ip]
            .map(|text| Cell::text(text.as_ref().map_or("", |text| &text.0)));
        let other = extra_fields_json(body.as_ref())?;
        let objects = [entry.details.map(RawValue::get), other.as_deref()]
            .map(|json| json.map_or(Cell::text(""), Cell::Json));
        let row = [Cell::text(entry.id), Cell::text(time)].into_iter().chain(texts).chain(objects);
        rows.extend(spreadsheet::format_csv([row], escape));
    }
    Ok(rows)
}

/// Returns a JSON object of the fields that have no column, or whose empty cell would look like a missing field.
/// Returns `None` if there are no such fields.
fn extra_fields_json(body: &[u8]) -> io::Result<Option<String>> {
    let source = Source::new(body);
    let mut other = Vec::new();
    for (name, value) in source.fields()? {
        let Text(column) = serde_json::from_str(name)?;
        let column = COLUMNS.iter().position(|known| *known == column);
        if column.is_none() || matches!(value, "null" | r#""""#) {
            other.push((column.unwrap_or(COLUMNS.len()), format!("{name}:{value}")));
        }
    }
    // Use the order that an import produces, so that the CSV survives a round trip.
    other.sort_by_key(|(column, _)| *column);
    let other: Vec<_> = other.into_iter().map(|(_, member)| member).collect();
    Ok((!other.is_empty()).then(|| format!("{{{}}}", other.join(","))))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn cells(csv: &[u8]) -> Vec<Vec<String>> {
        let mut reader = ::csv::ReaderBuilder::new().has_headers(false).from_reader(csv);
        let records = reader.records().map(|record| record.unwrap());
        records.map(|record| record.iter().map(str::to_owned).collect()).collect()
    }

    #[test]
    fn entries_are_formatted_as_quoted_and_escaped_csv_rows() {
        let bodies = [
            r#"{"id":"abc","timestamp":1634558400000,"type":"wix_request","action":"api_call","userId":"user-123","ip":"192.168.1.1","details":{"endpoint":"/api/wix","n":9007199254740993}}"#,
            r#"{"id":"abd","timestamp":1634558400007,"type":"a,b","action":"say \"hi\"","ip":"","details":{},"more":1.0}"#,
            r#"{"id":"-A1","timestamp":0,"type":"=1+1","action":"'@x","userId":"'fine","details":{}}"#,
        ];
        let rows = String::from_utf8(format_rows(&bodies, true).unwrap()).unwrap();
        assert_eq!(
            rows,
            "abc,2021-10-18T12:00:00.000Z,wix_request,api_call,user-123,192.168.1.1,\
             \"{\"\"endpoint\"\":\"\"/api/wix\"\",\"\"n\"\":9007199254740993}\",\r\n\
             abd,2021-10-18T12:00:00.007Z,\"a,b\",\"say \"\"hi\"\"\",,,\"{}\",\"{\"\"ip\"\":\"\"\"\",\"\"more\"\":1.0}\"\r\n\
             '-A1,1970-01-01T00:00:00.000Z,'=1+1,''@x,'fine,,\"{}\",\r\n"
        );
        assert_eq!(HEADER, b"id,timestamp,type,action,userId,ip,details,other\r\n");
        let plain = String::from_utf8(format_rows(&bodies[2..], false).unwrap()).unwrap();
        assert_eq!(plain, "-A1,1970-01-01T00:00:00.000Z,=1+1,'@x,'fine,,\"{}\",\r\n");
    }

    #[test]
    fn csv_formatting_rejects_an_invalid_entry() {
        assert!(format_rows(&["{}"], true).is_err());
    }

    proptest! {
        #![proptest_config(crate::seeded::config())]

        #[test]
        fn csv_rows_round_trip_through_a_csv_parser(
            texts in prop::collection::vec("('{0,2}[=+@＝－\r\n\t\0'\"a,; é-]){0,5}.{0,4}", 4),
            escape: bool,
        ) {
            let body = serde_json::json!({
                "id": "i", "timestamp": 1, "type": texts[0], "action": texts[1],
                "userId": texts[2], "ip": texts[3], "details": {"a": texts[0]},
            });
            let rows = format_rows(&[body.to_string()], escape).unwrap();
            let read = cells(&rows);
            prop_assert_eq!(read.len(), 1);
            for (cell, text) in read[0][2..6].iter().zip(&texts) {
                prop_assert!(!escape || spreadsheet::needs_no_escaping(cell));
                let read = if escape { spreadsheet::unescape(cell) } else { &cell[..] };
                prop_assert_eq!(read, &text[..]);
            }
            prop_assert_eq!(&read[0][6], &body["details"].to_string());
        }
    }
}
