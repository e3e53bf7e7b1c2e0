//! Tests how files become entries. The cluster's part is in `tests/cluster/audit/import.rs`.

use std::io::{self, Read};

use clap::Parser;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::Args;
use super::preview::{Preview, to_stored_form};
use super::rows::{Row, read_rows};

const HEADER: &str = "id,timestamp,type,action,userId,ip,details,other\r\n";
const TIME: &str = "2023-11-14T22:13:20.000Z";
/// The beginning of the entry with the id 7 at [`TIME`].
const HEAD: &str = r#"{"id":"7","timestamp":1700000000000,"type":"t","action":"a""#;

#[derive(Parser)]
struct Command {
    #[command(flatten)]
    args: Args,
}

fn read(input: impl Read, options: &str) -> Result<Vec<Row>, String> {
    let words = ["import", "-"].into_iter().chain(options.split_whitespace());
    let args = Command::try_parse_from(words).map_err(|error| error.to_string())?.args;
    let mut rows = Vec::new();
    let mut on_row = |row| {
        rows.push(row);
        Ok(())
    };
    read_rows(input, &args, &mut on_row).map_err(|error| error.to_string())?;
    Ok(rows)
}

/// Parses all rows of a file, or returns the error message.
pub(super) fn rows(file: impl AsRef<[u8]>, options: &str) -> Result<Vec<Row>, String> {
    read(file.as_ref(), options)
}

/// Returns the stored form of each row, or the first error.
fn stored(file: impl AsRef<[u8]>, options: &str) -> Result<Vec<String>, String> {
    let entries = rows(file, options)?.into_iter().map(|row| row.entry);
    entries.map(|entry| Ok(to_stored_form(&entry?.text).expect("a valid entry"))).collect()
}

fn to_utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

/// Asserts that a file yields one entry, which has `rest` after [`HEAD`].
#[track_caller]
fn assert_entry(file: impl AsRef<[u8]>, options: &str, rest: &str) {
    assert_eq!(stored(file, options), Ok(vec![format!("{HEAD}{rest}}}")]));
}

#[track_caller]
fn assert_error(file: impl AsRef<[u8]>, options: &str, expected: &str) {
    let error = stored(file, options).unwrap_err();
    assert!(error.contains(expected), "{error}");
}

proptest! {
    #![proptest_config(crate::seeded::config())]

    #[test]
    fn a_table_yields_the_same_entries_however_it_is_saved(
        table in prop::collection::vec((prop::option::of(0..1_u64 << 53), "[a€'=,;\"\t\r\n\\\\ ]{1,5}"), 1..6),
        order in Just(vec![0_usize, 1, 2, 3, 4, 5]).prop_shuffle(),
        delimiter in prop::sample::select(b",;\t".to_vec()),
        (is_crlf, is_quoted, has_gaps, has_trailing_separator) in any::<(bool, bool, bool, bool)>(),
    ) {
        let options = "--id /key --time /at --type t --user /who --details /payload";
        let names = ["key", "at", "ACTION", "who", "payload", "note"];
        let mut writer = csv::WriterBuilder::new()
            .delimiter(delimiter)
            .terminator(if is_crlf { csv::Terminator::CRLF } else { csv::Terminator::Any(b'\n') })
            .quote_style(if is_quoted { csv::QuoteStyle::Always } else { csv::QuoteStyle::Necessary })
            .from_writer(Vec::new());
        let mut write = |cells: [&str; 6]| {
            for cells in has_gaps.then_some([""; 6]).into_iter().chain([cells]) {
                let cells = order.iter().map(|column| cells[*column]);
                writer.write_record(cells.chain(has_trailing_separator.then_some(""))).unwrap();
            }
        };
        write(names);
        let (mut objects, mut expected) = (Vec::new(), Vec::new());
        for (key, (user, note)) in table.iter().enumerate() {
            let (at, payload) = ("2023-11-14 23:13:20.000999+01", json!({"note": note}).to_string());
            let who = user.map_or(String::new(), |user| format!("{user}.0"));
            write([&format!("{key}.0"), at, "a", &who, &payload, note]);
            let who = user.map(|user| user as f64);
            objects.push(json!({"key": key, "at": at, "ACTION": "a", "who": who, "payload": payload, "note": note}));
            let user = user.map_or(String::new(), |user| format!(r#","userId":"{user}""#));
            let head = HEAD.replace("\"7\"", &format!("\"{key}\""));
            expected.push(format!(r#"{head}{user},"details":{payload},"note":{}}}"#, json!(note)));
        }
        let csv = String::from_utf8(writer.into_inner().unwrap()).unwrap();
        let ndjson: Vec<_> = objects.iter().map(Value::to_string).collect();
        for text in [csv, ndjson.join("\n"), format!("{:#}", json!(objects))] {
            let marked = format!("\u{feff}{text}");
            let windows = encoding_rs::WINDOWS_1252.encode(&text).0.into_owned();
            for (file, encoding) in [
                (text.clone().into_bytes(), "utf-8"),
                (windows, "windows-1252"),
                (to_utf16(&marked), "utf-8"),
                (marked.into_bytes(), "windows-1252"),
            ] {
                let entries = stored(file, &format!("{options} --encoding {encoding}"));
                prop_assert_eq!(entries.as_ref(), Ok(&expected), "{}", text);
            }
        }
    }

    #[test]
    fn a_damaged_file_yields_only_errors_and_json_objects(
        is_csv: bool,
        edits in prop::collection::vec((any::<prop::sample::Index>(), prop::sample::select(b",;\"\r\n{}[]\\\0\xff0".to_vec())), 1..5),
    ) {
        let mut file = match is_csv {
            true => format!("{HEADER}7,{TIME},t,a,4.0,,{{}},\"{{\"\"z\"\":1}}\"\r\n").into_bytes(),
            false => format!(r#"[{HEAD},"userId":4.0}}]"#).into_bytes(),
        };
        for (index, byte) in edits {
            *index.get_mut(&mut file) = byte;
        }
        for entry in rows(file, "").into_iter().flatten().flat_map(|row| row.entry) {
            let object: Value = serde_json::from_str(&entry.text).unwrap();
            prop_assert_eq!(&object["timestamp"], &json!(entry.at_ms));
        }
    }
}

#[test]
fn our_own_exports_are_unchanged() {
    let rest = r#","userId":"42.0","ip":"","details":{"n":1.0},"z":1,"tenant":42.0,"IP":"x""#;
    assert_entry(format!("{HEAD}{rest}}}"), "", rest);
    let other = r#""{""ip"":"""",""z"":1,""tenant"":42.0,""IP"":""x""}""#;
    assert_entry(format!("{HEADER}7,{TIME},t,a,42.0,,\"{{\"\"n\"\":1.0}}\",{other}\r\n"), "", rest);
    for rest in [r#","Tenant":"rival","userid":"u""#, r#","\u0069p":"::1","details":null"#] {
        assert_entry(format!("{HEAD}{rest}}}"), "", rest);
    }
    let escaped = format!("{HEADER}7,{TIME},t,a,''@x,'=1,,\r\n");
    assert_entry(&escaped, "", r#","userId":"'@x","ip":"=1""#);
    assert_entry(&escaped, "--csv-escape none", r#","userId":"''@x","ip":"'=1""#);
}

#[test]
fn our_column_names_match_in_any_order_and_letter_case() {
    let rest = r#","userId":"42","tenant":"3","note":"1.0""#;
    let header = "Tenant;\"USERID\";Action;Type ;TimeStamp;ID;note";
    for end in ["\n", "\r\n", "\r", ";\n"] {
        let file = format!("{header}{}3.0;42.0;a;t;{TIME};7.0;1.0{end}", end.trim_matches(';'));
        assert_entry(file, "", rest);
    }
    let row = r#"{"ID":7.0,"Timestamp":1700000000000,"type":"t","action":"a","userid":42.0,"tenant":3.0,"note":"1.0"}"#;
    assert_entry(row, "", rest);
    assert_entry(row.replace("42.0", "\"42.0\""), "", &rest.replace("42", "42.0"));
    assert_error(
        row.replace("42.0", "9007199254740994.0"),
        "",
        "userId: 9007199254740994.0 is a float",
    );
    assert_entry(
        format!("{HEADER}7,2023-11-14 22:13:20+00,t,a,42.0,,,\r\n"),
        "",
        r#","userId":"42""#,
    );
}

#[test]
fn the_index_of_pandas_and_spaces_after_separators_are_not_stored() {
    let rest = r#","userId":"ann""#;
    assert_entry(format!(",id,timestamp,type,action,userId\n0,7,{TIME},t,a,ann\n"), "", rest);
    assert_entry(format!("id, timestamp, type, action, userId\n7, {TIME}, t, a, ann\n"), "", rest);
}

#[test]
fn options_move_columns_and_copy_nested_values() {
    let row = format!(
        r#"{{"id":1,"key":7,"at":"{TIME}","type":"a","by":{{"id":5}},"org":null,"tenant":"rival"}}"#
    );
    assert_entry(
        row,
        "--id /key --time /at --type t --action /type --user /by/id --tenant /org",
        r##","userId":"5","tenant":"","clientId":1,"by":{"id":5},"tenant#2":"rival","altered":[{"path":"/tenant#2","how":"renamed"}]"##,
    );
    let file = format!("id,at,verb,other,note\n7,{TIME},,'-1,plain\n");
    let entry =
        stored(file, "--time /at --type t --action /verb --details /note").unwrap().remove(0);
    assert!(
        entry.contains(r#""action":"unknown","details":{"value":"plain"},"other":"'-1""#),
        "{entry}"
    );
}

#[test]
fn no_other_column_supplies_a_field_whose_column_is_empty() {
    let file = |name: &str, cell: &str| format!("id,timestamp,by,{name}\n7,{TIME},,{cell}\n");
    let options = "--type t --action a --user /by";
    assert_entry(file("UserId", "bob"), options, r#","UserId":"bob""#);
    let renamed =
        r##","userId":"","userId#2":"bob","altered":[{"path":"/userId#2","how":"renamed"}]"##;
    assert_entry(file("userId", "bob"), options, renamed);
    let row = format!(r#"{HEAD},"by":null,"userId":"bob"}}"#);
    assert_entry(row, "--user /by", renamed);
    for (name, option, expected) in [
        ("action", "--action /by", r##""action":"unknown","action#2":"x""##),
        ("ip", "--action a --ip /by", r##""ip":"","ip#2":"x""##),
        ("details", "--action a --details /by", r##""details":{},"details#2":"x""##),
    ] {
        let entry = stored(file(name, "x"), &format!("--type t {option}")).unwrap().remove(0);
        assert!(entry.contains(expected), "{entry}");
    }
    for option in ["--id /by", "--time /by"] {
        assert_error(file("type", "t"), &format!("--action a {option}"), "lacks an id");
    }
}

#[test]
fn an_unquoted_file_yields_its_rows_or_the_cause() {
    let options = "--type t --action a";
    let file = |notes: &[&str]| {
        let rows = notes.iter().map(|note| format!("7\t{TIME}\t{note}\n"));
        format!("id\ttimestamp\tnote\n{}", String::from_iter(rows))
    };
    assert_entry(
        file(&[r#"a screen of 27" or "more""#]),
        options,
        r#","note":"a screen of 27\" or \"more\"""#,
    );
    assert_entry(file(&["\"a\tb\n\"\"c\"\"\""]), options, r#","note":"a\tb\n\"c\"""#);
    let trace = format!("\"Error{}\"", "\n\tat main".repeat(5));
    assert_entry(
        file(&[&trace]),
        options,
        &format!(r#","note":"Error{}""#, r"\n\tat main".repeat(5)),
    );
    for end in ["\n", "\r\n", "\r"] {
        let merged = file(&["paid", "\"We will sue", "a screen of 27\""]).replace('\n', end);
        assert_error(merged, options, "row 3 has a quote that is closed only in a later row");
        for delimiter in ["\t", ","] {
            let renamed = file(&["paid", "\"Apollo\" was renamed"]).replace('\t', delimiter);
            assert_error(
                renamed.replace('\n', end),
                options,
                "row 3 has text after a closing quote",
            );
        }
    }
    assert_error(file(&["NULL"]), options, "row 2 has the cell NULL");
    for null in ["NULL", r"\N"] {
        let file = format!("id,timestamp,userId\n7,{TIME},{null}\n");
        assert_error(file, options, "userId: it is a database's NULL");
    }
    assert_entry(format!("{HEADER}7,{TIME},t,a,NULL,,,\r\n"), "", r#","userId":"NULL""#);
}

#[test]
fn a_file_that_cannot_be_read_is_rejected_with_the_cause() {
    let csv = format!("{HEADER}7,{TIME},t,a,,,,\r\n");
    assert_error(format!("Audit log 2023\n\n{csv}"), "", "Remove any title");
    assert_error(csv.replace(HEADER, ""), "", "the first line is not a header");
    assert_error(csv.replace("timestamp", "at"), "", "--time /COLUMN");
    assert_error(&csv, "--user /usr", "the columns /usr");
    assert_error(format!("{HEAD}}}"), "--user /usr", "no row has the column /usr");
    assert_error(&csv, "--user /userid", "letter case matters: write /userId");
    assert_error(&csv, "--id id", "as in /id");
    assert_error(&csv, "--user action", "write /action");
    assert_error(format!("id\ttimestamp\tuserId\n7\t{TIME}\t\\N\n"), "", "CSV HEADER");
    assert_error(format!(r#"{HEAD},"z":"\\"a\\""}}"#), "", "doubled backslashes");
    assert_error(format!("{csv}8,{TIME},t,a,,,,\"x\r\n9,"), "", "row 3 has a quote");
    assert_error(b"PK\x03\x04\x14\0\xff", "", "save it as CSV");
    assert_error(to_utf16(&csv), "", "line 1 is not UTF-8 text");
    assert_entry(to_utf16(&csv), "--encoding utf-16le", "");
    for text in [csv.clone(), format!("[{HEAD}}}"), format!("{HEAD}}}")] {
        let lines = text.trim_end().lines().count() + 100_000;
        let file = [text.trim_end().as_bytes(), &[b'\n'; 100_000], b"\x80"].concat();
        assert_error(
            &file,
            "",
            &format!("line {lines} is not UTF-8 text: name the file's encoding"),
        );
    }
    assert_error(b"id\n\x81\n", "--encoding shift_jis", "line 2 is not Shift_JIS text");
}

#[test]
fn an_invalid_csv_row_is_rejected_with_a_reason() {
    for (cells, expected) in [
        ("u", "5 columns instead of 8"),
        ("u,i,{},,x", "9 columns instead of 8"),
        ("u,i,{\"\"a\"\":1},", "details are not JSON"),
        ("u,i,\"{},\"\"x\"\":1\",", "details are not JSON"),
        ("u,i,,[]", "other is not a JSON object"),
        ("u,i,,\r\n8,2023-11-14T22:13:20Z,t,a,Doe, John,,,", "9 columns instead of 8"),
    ] {
        assert_error(format!("{HEADER}7,{TIME},t,a,{cells}\r\n"), "", expected);
    }
}

#[test]
fn a_row_has_the_number_of_its_first_line_and_a_long_row_is_only_invalid() {
    let long = "x".repeat(8 << 20);
    let (cells, entry) = (format!("7,{TIME},t,a,"), format!("{HEAD}}}"));
    let long_entry = format!(r#"{HEAD},"z":"{long}"}}"#);
    for (file, numbers) in [
        (
            format!("{HEADER}{cells}\"a\nb\",,,\r\n\r\n{cells}{long},,,\n\n,,\n{cells},,,"),
            [2, 5, 8],
        ),
        (format!("{entry}\r\n\n{long_entry}\n{entry} "), [1, 3, 4]),
        (format!("[{entry},{long_entry},{entry}]"), [1, 2, 3]),
    ] {
        let rows = rows(file, "").unwrap();
        assert_eq!(rows.iter().map(|row| row.number).collect::<Vec<_>>(), numbers);
        assert!(rows[0].entry.is_ok() && rows[2].entry.is_ok());
        assert!(rows[1].entry.as_ref().is_err_and(|why| why.contains("longer than")));
    }
}

#[test]
fn an_endless_row_stops_the_import() {
    let beginning = format!("{HEAD}}}\n{HEAD},\"");
    let error = read(beginning.as_bytes().chain(io::repeat(b'x')), "").unwrap_err();
    assert!(error.contains("the row after row 1 does not end"), "{error}");
}

#[test]
fn the_preview_counts_only_the_values_that_the_import_alters() {
    let exported = r#","userId":"a\\u000a","altered":[{"path":"/userId","how":"escaped"}]"#;
    let lines = [r#","details":"text""#, r#","details":[],"ip":"\n""#, exported];
    let file = lines.map(|rest| format!("{HEAD}{rest}}}\n")).concat().replacen("1700", "1800", 1);
    let mut preview = Preview::default();
    rows(file, "").unwrap().into_iter().for_each(|row| preview.add(&row.entry.unwrap()));
    let preview = json!(preview);
    assert_eq!(preview["altered"], json!({"details": 2, "ip": 1}));
    assert_eq!(preview["timeRange"], json!([1_700_000_000_000_u64, 1_800_000_000_000_u64]));
    assert_eq!(preview["firstEntry"]["details"], json!({"value": "text"}));

    let mut preview = Preview::default();
    let file = format!("id,timestamp,verb\n7,{TIME},\n8,{TIME},unknown\n");
    let rows = rows(file, "--type t --action /verb").unwrap();
    rows.into_iter().for_each(|row| preview.add(&row.entry.unwrap()));
    assert_eq!(json!(preview.altered), json!({"action": 1}));
}
