//! Parses a CSV export: RFC 4180 with seven fixed columns, and an optional eighth column for all other fields.

use std::io::{self, BufRead};

use csv::{ReaderBuilder, StringRecord, Terminator};
use serde_json::value::RawValue;

use tallykeep_primitives::altered::{Source, decode_latin1};
use tallykeep_primitives::codec::invalid_data;
use tallykeep_primitives::spreadsheet;

use super::rows::{Entry, Row, RowCallback, parse_timestamp_ms};
use crate::csv_options::CsvEscape;

/// The column names, in order. The last column is optional.
const COLUMNS: [&str; 8] =
    ["id", "timestamp", "type", "action", "userId", "ip", "details", "other"];

/// Calls `on_row` for every row of a CSV export. A row's number is the line on which the row starts.
///
/// # Errors
/// If the header does not match [`COLUMNS`], or the text is not CSV.
pub(super) fn read_rows(
    mut input: impl BufRead,
    escape: CsvEscape,
    on_row: RowCallback<'_>,
) -> io::Result<()> {
    // Spreadsheets write semicolons where a comma is the decimal separator.
    let delimiter = if input.fill_buf()?.starts_with(b"id;") { b';' } else { b',' };
    // Rows end with LF, and the CR is trimmed here. Otherwise the reader would report the line of the CR before a row.
    let mut reader = ReaderBuilder::new()
        .delimiter(delimiter)
        .terminator(Terminator::Any(b'\n'))
        .flexible(true)
        .from_reader(input);
    let header = reader.byte_headers()?;
    let columns = header.len().clamp(COLUMNS.len() - 1, COLUMNS.len());
    let names = COLUMNS[..columns].iter().map(|name| name.as_bytes());
    if header.iter().map(<[u8]>::trim_ascii_end).ne(names) {
        return Err(invalid_data(format!("the first line must be {}", COLUMNS.join(","))));
    }
    let mut record = csv::ByteRecord::new();
    while reader.read_byte_record(&mut record)? {
        if record.len() == 1 && record[0].trim_ascii().is_empty() {
            continue;
        }
        let number = record.position().map_or(0, csv::Position::line);
        // Text that is not UTF-8 is Latin-1, as spreadsheets write it.
        let cells = StringRecord::from_byte_record(record.clone())
            .unwrap_or_else(|_| record.iter().map(decode_latin1).collect());
        on_row(Row { number, entry: parse_entry(&cells, columns, escape) })?;
    }
    Ok(())
}

/// Converts the cells of a row to an entry. `columns` is the number of columns in the file.
fn parse_entry(cells: &StringRecord, columns: usize, escape: CsvEscape) -> Result<Entry, String> {
    if cells.len() != columns {
        return Err(format!(
            "it has {} columns instead of {columns}: a cell with commas must be in quotes",
            cells.len()
        ));
    }
    let [id, time, kind, action, user_id, ip, details, other] =
        std::array::from_fn(|column| cells.get(column).unwrap_or_default());
    let quoted = |text| serde_json::to_string(text).expect("a string serializes to JSON");
    let text = |cell| match escape {
        CsvEscape::ApostropheV1 => quoted(spreadsheet::unescape(cell)),
        CsvEscape::None => quoted(cell),
    };
    let details = match details.trim_end_matches('\r') {
        "" => None,
        details => {
            let read = serde_json::from_str::<&RawValue>(details);
            Some(read.map_err(|error| format!("its details are not JSON: {error}"))?.to_string())
        }
    };
    let other = Source::new(match other.trim_end_matches('\r') {
        "" => b"{}",
        other => other.as_bytes(),
    });
    let wrong = |error| format!("its column other is not a JSON object: {error}");
    let mut other: Vec<_> = other.fields().map_err(wrong)?.collect();
    let values = [
        Some(text(id)),
        Some(parse_timestamp_ms(time)?.to_string()),
        Some(text(kind)),
        Some(text(action)),
        (!user_id.is_empty()).then(|| text(user_id)),
        (!ip.is_empty()).then(|| text(ip)),
        details,
    ];
    let mut fields = Vec::new();
    for (name, value) in COLUMNS.map(quoted).into_iter().zip(values) {
        // An empty or null field is stored in `other`. Move it back to the position of its column.
        let value = value.or_else(|| {
            let index = other.iter().position(|(known, _)| *known == name)?;
            Some(other.remove(index).1.to_owned())
        });
        fields.extend(value.map(|value| format!("{name}:{value}")));
    }
    fields.extend(other.iter().map(|(name, value)| format!("{name}:{value}")));
    Entry::parse(format!("{{{}}}", fields.join(",")).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::super::rows::tests::rows;
    use super::super::rows::{Format, Row};

    const HEADER: &str = "id,timestamp,type,action,userId,ip,details\r\n";

    #[test]
    fn csv_rows_are_converted_back_to_their_original_entries() {
        let text = format!(
            "{HEADER}a,2021-10-18T12:00:00.007Z,\"a,\n\"\"b\",'=1,''@x,,\"{{\"\"n\"\":1.0}}\"\r\n\
             b,1970-01-01T00:00:00Z,t,a,,::1,\r\n\r\nc,1970-01-01T00:00:00Z,t,a,,,\"{{}}\"\n"
        );
        let (format, rows) = rows(&text).unwrap();
        assert_eq!(format, Format::Csv);
        let text = |row: &Row| String::from_utf8(row.entry.clone().unwrap().text).unwrap();
        let texts: Vec<_> = rows.iter().map(text).collect();
        assert_eq!(
            texts,
            [
                r#"{"id":"a","timestamp":1634558400007,"type":"a,\n\"b","action":"=1","userId":"'@x","details":{"n":1.0}}"#,
                r#"{"id":"b","timestamp":0,"type":"t","action":"a","ip":"::1"}"#,
                r#"{"id":"c","timestamp":0,"type":"t","action":"a","details":{}}"#,
            ]
        );
        assert_eq!(rows.iter().map(|row| row.number).collect::<Vec<_>>(), [2, 4, 6]);
    }

    #[test]
    fn csv_import_reads_extra_fields_from_the_eighth_column() {
        let row = |other: &str| {
            let header = HEADER.trim_end();
            let other = other.replace('"', "\"\"");
            let text =
                format!("{header},other\r\na,1970-01-01T00:00:00Z,t,a,,,{{}},\"{other}\"\r\n");
            rows(&text)
                .unwrap()
                .1
                .remove(0)
                .entry
                .map(|entry| String::from_utf8(entry.text).unwrap())
        };
        assert_eq!(
            row(r#"{"ip":"","z":[1.0]}"#).unwrap(),
            r#"{"id":"a","timestamp":0,"type":"t","action":"a","ip":"","details":{},"z":[1.0]}"#
        );
        assert!(row("[]").unwrap_err().contains("not a JSON object"));
    }

    #[test]
    fn csv_import_accepts_semicolons_and_a_byte_order_mark() {
        let header = HEADER.replace(',', ";");
        let text = format!("\u{feff}{header}a;2021-10-18T12:00:00Z;t;a;M\u{fc}ller;;\"{{}}\"\r\n");
        let (_, rows) = rows(&text).unwrap();
        let entry = String::from_utf8(rows[0].entry.clone().unwrap().text).unwrap();
        assert!(entry.contains("\"userId\":\"M\u{fc}ller\",\"details\":{}"), "{entry}");
    }

    #[test]
    fn an_invalid_csv_row_is_rejected_with_a_reason() {
        for (row, expected) in [
            ("a,2021-10-18T12:00:00Z,t,a,u", "columns instead of 7"),
            ("a,2021-10-18T12:00:00Z,t,a,u,i,{\"\"a\"\":1,\"\"b\"\":2}", "columns instead of 7"),
            ("a,2021-10-18T12:00:00Z,t,a,u,i,{\"\"a\"\":1}", "not JSON"),
            ("a,2021-10-18T12:00:00Z,t,a,u,i,\"{},\"\"x\"\":1\"", "not JSON"),
            ("a,1634558400007,t,a,u,i,\"{}\"", "timestamp"),
            ("a,2021-10-18T12:00:00.0001Z,t,a,u,i,\"{}\"", "timestamp"),
            ("a,1969-10-18T12:00:00Z,t,a,u,i,\"{}\"", "timestamp"),
        ] {
            let (_, rows) = rows(&format!("{HEADER}{row}\r\n")).unwrap();
            let error = rows[0].entry.clone().unwrap_err();
            assert!(error.contains(expected), "{row}: {error}");
        }
        assert!(rows("id,time\r\n").unwrap_err().contains("the first line must be id,timestamp"));
    }
}
