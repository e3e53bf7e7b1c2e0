//! Shortens objects that are too long.

use std::borrow::Cow;
use std::cmp::Reverse;

use super::name::{escape_units, units};
use super::{Alteration, Changes, Key, Pointer, Source, cut, json};
use crate::bounds::CUT_BYTES;

/// Cuts the largest members of `object` until it has at most `bytes_max` bytes. Members in `kept` are not cut, and must
/// be short enough. If there are too many members, one cut member, `value`, replaces all others.
///
/// `above` is the position of the object, if it is not the entry itself.
///
/// # Panics
/// If `object` is not a JSON object.
pub(super) fn shorten(
    object: &[u8],
    bytes_max: usize,
    kept: &[&str],
    above: Option<&Pointer<'_>>,
    changes: &mut Changes,
) -> Vec<u8> {
    let source = Source::new(object);
    let members = source.members().expect("an object");
    let mut members: Vec<(Cow<'_, str>, Cow<'_, str>)> = members
        .into_iter()
        .map(|(name, value)| (Key::read(&source, name).text, source.part(value).0))
        .collect();
    let is_kept = |name: &str| kept.contains(&name);

    let mut by_size: Vec<usize> =
        (0..members.len()).filter(|index| !is_kept(&members[*index].0)).collect();
    by_size.sort_by_key(|index| Reverse(members[*index].1.len()));
    let mut bytes = object.len();
    let mut cuts = Vec::new();
    for &index in &by_size {
        let value = &members[index].1;
        // Cutting a short value would make it longer.
        if bytes <= bytes_max || value.len() <= CUT_BYTES {
            break;
        }
        let (short, original) = cut(&text_of(value));
        let short = json(&short);
        if short.len() < value.len() {
            bytes -= value.len() - short.len();
            cuts.push((index, short, original));
        }
    }
    if bytes <= bytes_max {
        for (index, short, original) in cuts {
            changes.add(
                &Pointer::member(above, &members[index].0),
                Alteration::Cut,
                Some(original),
            );
            members[index].1 = short.into();
        }
    } else {
        let (kept, others): (Vec<_>, Vec<_>) =
            members.into_iter().partition(|(name, _)| is_kept(name));
        let (short, original) = cut(&to_json(&others));
        changes.add(&Pointer::member(above, "value"), Alteration::Cut, Some(original));
        members = kept;
        members.push(("value".into(), json(&short).into()));
    }
    to_json(&members).into_bytes()
}

/// The content of a string, or the JSON of any other value.
fn text_of(value: &str) -> Cow<'_, str> {
    match value.starts_with('"') {
        true => escape_units(&units(value), true).0.into(),
        false => Cow::Borrowed(value),
    }
}

fn to_json(members: &[(Cow<'_, str>, Cow<'_, str>)]) -> String {
    let members = members.iter().map(|(name, value)| format!("{}:{value}", json(name)));
    format!("{{{}}}", members.collect::<Vec<_>>().join(","))
}
