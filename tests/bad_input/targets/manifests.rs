//! Fuzzes the decoder of snapshot manifests, which a node receives from its peers.

use std::path::{Component, Path};

use tallykeep_primitives::bounds::SNAPSHOT_FILES_MAX;
use tallykeep_primitives::codec;
use tallykeep_storage::Manifest;

use super::allocation::{VALUE, with_memory_limit};
use super::{Verdict, is_invalid_data};

/// Decodes and validates a snapshot manifest in its wire format. This also covers manifests on
/// disk, which only add a checksum to that format.
pub fn manifest(input: &[u8]) -> Verdict {
    let read = with_memory_limit(input, VALUE, || {
        let manifest = codec::decode::<Manifest>(input)?;
        manifest.validate().map(|()| manifest)
    });
    let manifest = match read {
        Ok(manifest) => manifest,
        Err(error) => {
            assert!(is_invalid_data(&error), "{error:?}");
            return Verdict::Rejected;
        }
    };
    assert!(manifest.files.len() <= SNAPSHOT_FILES_MAX);
    for file in &manifest.files {
        // A name must be a single path component, or the file could be written outside the snapshot's directory.
        let path = Path::new(&file.name);
        let parts: Vec<_> = path.components().collect();
        assert!(matches!(parts[..], [Component::Normal(_)]), "{path:?}");
        assert_eq!(manifest.file(&file.name), Some(file), "each name must identify one file");
        assert!(file.bytes <= manifest.total_bytes());
    }
    let decoded: Manifest =
        codec::decode(&codec::encode(&manifest)).expect("an encoded manifest can be decoded");
    assert_eq!(decoded, manifest);
    Verdict::Accepted
}
