//! Shortens objects that are too long.

use std::borrow::Cow;
use std::cmp::Reverse;

use super::name::{escape_utf16, utf16_units};
use super::{Alteration, Changes, Key, Pointer, Source, to_json_string, truncate};
use crate::bounds::CUT_BYTES;

/// Truncates the largest fields of `object` until its size is at most `bytes_max`. Fields in `kept` are not truncated,
/// and must be short enough. If there are too many fields, one truncated field, `value`, replaces all others.
///
/// `parent` points to the object within the entry, and is `None` if the object is the entry itself.
///
/// # Panics
/// If `object` is not a JSON object.
pub(super) fn truncate_fields(
    object: &[u8],
    bytes_max: usize,
    kept: &[&str],
    parent: Option<&Pointer<'_>>,
    changes: &mut Changes,
) -> Vec<u8> {
    let source = Source::new(object);
    let members = source.field_ranges().expect("an object");
    let mut members: Vec<(Cow<'_, str>, Cow<'_, str>)> = members
        .into_iter()
        .map(|(name, value)| (Key::read(&source, name).text, source.decode(value).0))
        .collect();
    let is_kept = |name: &str| kept.contains(&name);

    let mut by_size: Vec<usize> =
        (0..members.len()).filter(|index| !is_kept(&members[*index].0)).collect();
    by_size.sort_by_key(|index| Reverse(members[*index].1.len()));
    let mut bytes = object.len();
    let mut cuts = Vec::new();
    for &index in &by_size {
        let value = &members[index].1;
        // Truncating a short value would make it longer.
        if bytes <= bytes_max || value.len() <= CUT_BYTES {
            break;
        }
        let (short, original) = truncate(&value_text(value));
        let short = to_json_string(&short);
        if short.len() < value.len() {
            bytes -= value.len() - short.len();
            cuts.push((index, short, original));
        }
    }
    if bytes <= bytes_max {
        for (index, short, original) in cuts {
            changes.add(
                &Pointer::field(parent, &members[index].0),
                Alteration::Cut,
                Some(original),
            );
            members[index].1 = short.into();
        }
    } else {
        let (kept, others): (Vec<_>, Vec<_>) =
            members.into_iter().partition(|(name, _)| is_kept(name));
        let (short, original) = truncate(&to_json(&others));
        changes.add(&Pointer::field(parent, "value"), Alteration::Cut, Some(original));
        members = kept;
        members.push(("value".into(), to_json_string(&short).into()));
    }
    to_json(&members).into_bytes()
}

/// Returns the content of a JSON string, or the JSON text of any other value.
fn value_text(value: &str) -> Cow<'_, str> {
    match value.starts_with('"') {
        true => escape_utf16(&utf16_units(value), true).text.into(),
        false => Cow::Borrowed(value),
    }
}

fn to_json(members: &[(Cow<'_, str>, Cow<'_, str>)]) -> String {
    let members = members.iter().map(|(name, value)| format!("{}:{value}", to_json_string(name)));
    format!("{{{}}}", members.collect::<Vec<_>>().join(","))
}
