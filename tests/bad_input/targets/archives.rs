//! A backup's file, which may come from anywhere.

use std::io;

use tallykeep_api_types::cluster::backup::{File, Reader, write};

use super::allocation::{VALUE, bounded};
use super::{Verdict, is_invalid_data};

/// The whole archive: writing an accepted archive again returns the same bytes.
pub fn archive(input: &[u8]) -> Verdict {
    let mut bodies: Vec<Vec<u8>> = Vec::new();
    let read = bounded(input, VALUE, || {
        let reader = Reader::open(input)?;
        let contents = reader.contents().clone();
        reader.read_all(|_, offset, piece| {
            if offset == 0 {
                bodies.push(Vec::new());
            }
            bodies.last_mut().expect("begun").extend_from_slice(piece);
            Ok(())
        })?;
        Ok::<_, io::Error>(contents)
    });
    let contents = match read {
        Ok(contents) => contents,
        Err(error) => {
            let is_other_format = error.kind() == io::ErrorKind::Unsupported;
            assert!(is_other_format || is_invalid_data(&error), "{error:?}");
            return Verdict::Refused;
        }
    };
    let mut again = Vec::new();
    let mut bodies = bodies.iter();
    // `read_all` passes on nothing for an empty file.
    let open = |file: &File| {
        let body = if file.bytes > 0 { bodies.next().map(Vec::as_slice) } else { None };
        Ok(body.unwrap_or_default())
    };
    write(&contents, open, &mut again).expect("it was read");
    assert_eq!(again, input);
    assert_eq!(contents.archive_bytes(), input.len() as u64);
    Verdict::Taken
}
